//! The names of a job's further notes.

use crate::LockKey;
use crate::types::note::Note;

/// FNV-1a. The result is stored, so it must never change.
pub(crate) fn stable_hash(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
}

/// The name of a further note of a job, with room for `spare` more bytes. It begins like the job's name, so that the
/// same permissions and the same listings cover both. A hash replaces the end of a name that is too long.
pub(crate) fn name_beside(job: &LockKey, suffix: &str, spare: usize) -> String {
    let name = job.as_str();
    let room = Note::MAX_NAME_BYTES - spare;
    let end = if name.len() + suffix.len() > room {
        format!("~{:016x}{suffix}", stable_hash(name))
    } else {
        suffix.to_owned()
    };
    let kept = (0..=room - end.len()).rev().find_map(|length| name.get(..length));
    format!("{}{end}", kept.unwrap_or_default())
}
