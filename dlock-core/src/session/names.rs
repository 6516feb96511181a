//! [`EntryNames`]: the names of queue entries, for stores whose keys are paths.

use crate::{HolderId, LockKey, Mode};
use std::num::NonZeroU32;

/// The names of queue entries, for stores whose keys are paths.
///
/// Each lock has a folder named `<prefix><segment>/`, where `<segment>` is the escaped lock key. Each acquisition is
/// one key in this folder: `x-<id>` for an exclusive lock, `s-<id>` for a shared lock, `p<limit>-<id>` for a permit.
/// Keys with other names belong to other programs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryNames {
    prefix: String,
    /// Whether lock keys are encoded with [`LockKey::to_plain_text`] instead of [`LockKey::to_segment`].
    is_plain: bool,
}

impl EntryNames {
    /// Generates names for entries under `prefix`, which must end with a slash. A slash in a key becomes `%2F`, so the
    /// folder of the lock `a/b` is `a%2Fb`.
    pub fn new(prefix: String) -> Self {
        Self { prefix, is_plain: false }
    }

    /// Like [`new`](Self::new), for stores that reject `%` in names. A slash in a key becomes `=2f`, so the folder of
    /// the lock `a/b` is `a=2fb`.
    pub fn without_percent_signs(prefix: String) -> Self {
        Self { prefix, is_plain: true }
    }

    fn segment(&self, key: &LockKey) -> String {
        if self.is_plain { key.to_plain_text("") } else { key.to_segment() }
    }

    fn read_segment(&self, segment: &str) -> Option<LockKey> {
        if self.is_plain { LockKey::from_plain_text(segment, "") } else { LockKey::from_segment(segment) }
    }

    /// Returns the folder of a lock, including the trailing slash.
    pub fn folder(&self, key: &LockKey) -> String {
        format!("{}{}/", self.prefix, self.segment(key))
    }

    /// Returns the name of the key that represents an acquisition.
    pub fn entry(&self, key: &LockKey, id: &HolderId, mode: Mode) -> String {
        let folder = self.folder(key);
        match mode {
            Mode::Exclusive => format!("{folder}x-{id}"),
            Mode::Shared => format!("{folder}s-{id}"),
            Mode::Permit { limit } => format!("{folder}p{limit}-{id}"),
        }
    }

    // Rule R3.
    /// Returns the name of a session's marker key. The session rewrites this key whenever it cancels an acquisition.
    /// This key can't belong to a lock, because the name of a lock's folder never begins with a dot.
    pub fn mark(&self, session: &str) -> String {
        format!("{}.withdrawn/{session}", self.prefix)
    }

    /// Returns the key of a note. It begins like the folder of a lock, so the permissions for a prefix cover both.
    /// `suffix` must begin with text that no escaped lock key contains.
    pub fn note(&self, name: &LockKey, suffix: &str) -> String {
        format!("{}{}{suffix}", self.prefix, self.segment(name))
    }

    /// Reads the name from the key of a [`note`](Self::note). `None` for any other key.
    pub fn read_note(&self, key: &str, suffix: &str) -> Option<LockKey> {
        self.read_segment(key.strip_prefix(&self.prefix)?.strip_suffix(suffix)?)
    }

    /// Converts a prefix of lock keys into the prefix of their entries in the store. `None` if no lock key can begin
    /// with `prefix`.
    pub fn entry_prefix(&self, prefix: &str) -> Option<String> {
        let segment = if prefix.is_empty() { String::new() } else { self.segment(&LockKey::new(prefix).ok()?) };
        Some(format!("{}{segment}", self.prefix))
    }

    /// Splits a store key into the key of its lock and the name of the entry. `None` if the key does not belong to a
    /// lock.
    pub fn read<'a>(&self, key: &'a str) -> Option<(LockKey, &'a str)> {
        let (segment, name) = key.strip_prefix(&self.prefix)?.split_once('/')?;
        Some((self.read_segment(segment)?, name))
    }

    /// Reads the holder id and the mode from the name of an entry. `None` if another program created the entry, or if
    /// the entry belongs to a lock in a subfolder.
    pub fn read_entry(name: &str) -> Option<(HolderId, Mode)> {
        // A name with a slash, such as `x-a/x-1`, belongs to a lock in a subfolder.
        let (mode, id) = name.split_once('-').filter(|(_, id)| !id.is_empty() && !id.contains('/'))?;
        let mode = match mode {
            "x" => Mode::Exclusive,
            "s" => Mode::Shared,
            _ => Mode::Permit { limit: mode.strip_prefix('p')?.parse::<NonZeroU32>().ok()? },
        };
        Some((HolderId::from_store(id), mode))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(key: &str) -> LockKey {
        LockKey::new(key).unwrap()
    }

    #[test]
    fn entry_name_has_the_mode_and_the_holder() {
        let id = HolderId::random();
        let limit = NonZeroU32::new(12).unwrap();
        for names in [EntryNames::new("dlock/".into()), EntryNames::without_percent_signs("dlock/".into())] {
            for mode in [Mode::Exclusive, Mode::Shared, Mode::Permit { limit }] {
                let entry = names.entry(&key("a/b"), &id, mode);
                let (lock, name) = names.read(&entry).unwrap();
                assert_eq!((lock, EntryNames::read_entry(name)), (key("a/b"), Some((id.clone(), mode))));
            }
        }
        for foreign in ["694d81417acd4754", "p0-1", "p-1", "x", "x-", "y-1", "", "x-a/x-1", "s-a/s-1"] {
            assert_eq!(EntryNames::read_entry(foreign), None, "{foreign}");
        }
    }

    #[test]
    fn marks_and_stray_keys_belong_to_no_lock() {
        let names = EntryNames::new("dlock/".into());
        for other in [names.mark("ff"), "dlock/stray".into(), "dlock/a%2f/x-1".into(), "elsewhere/a/x-1".into()] {
            assert_eq!(names.read(&other), None, "{other}");
        }
        assert_eq!(names.entry_prefix("a/").as_deref(), Some("dlock/a%2F"));
        let names = EntryNames::without_percent_signs("dlock/".into());
        assert_eq!(
            (names.folder(&key("a b")), names.entry_prefix("a/")),
            ("dlock/a=20b/".into(), Some("dlock/a=2f".into()))
        );
        assert_eq!((names.entry_prefix("").as_deref(), names.entry_prefix("a\n")), (Some("dlock/"), None));
    }
}
