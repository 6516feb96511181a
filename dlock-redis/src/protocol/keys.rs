//! The names of a lock's keys, and their slots in a cluster.

use redis::{Cmd, RedisWrite};
use std::io::Write;
use std::sync::LazyLock;

pub(crate) const FENCE: &str = "fence";
pub(crate) const COPY: &str = "copy";
/// A key that never exists. A cluster runs no request with a missing key while the slot moves. Without this key, the
/// script could begin in a moving slot, delete a key, and fail halfway.
pub(crate) const ABSENT: &str = "absent";
/// Follows the name of a note. The name of a lock has no tab.
pub(crate) const NOTE: &str = "\tnote";

const SLOTS: u16 = 16_384;

static CRC: crc::Crc<u16> = crc::Crc::<u16>::new(&crc::CRC_16_XMODEM);

/// The keys that a lock has next to its own key, in the order in which `lock.lua` expects them.
pub(crate) fn helpers(keeps_copies: bool) -> &'static [&'static str] {
    const ALL: [&str; 5] = [FENCE, "queue", "waiters", "withdrawn", COPY];
    if keeps_copies { &ALL } else { &ALL[..4] }
}

/// Adds the names of helper keys to a command. The braces keep all keys of a lock in one slot. A name that contains a
/// closing brace may already have its own hash tag. If it has none, a cluster with several shards needs an invented
/// one.
pub(crate) fn write_helpers(command: &mut Cmd, lock: &str, helpers: &[&str], is_sharded: bool) {
    let tag = if is_sharded && !has_one_slot(lock) { invent_tag(lock) } else { String::new() };
    let has_brace = lock.contains('}');
    for helper in helpers {
        // Each call has four such names, so they avoid the cost of formatting.
        let parts = if has_brace { [&tag, lock, "\t\t", helper] } else { ["{", lock, "}\t", helper] };
        let mut name = command.writer_for_next_arg();
        parts.iter().for_each(|part| drop(name.write_all(part.as_bytes())));
    }
}

/// Returns a hash tag, with its braces, whose slot is the slot of `lock`. The tag begins as the lock's name does, so
/// that a permission for a prefix covers it. It ends with a tab and four characters from `@` to `O`.
fn invent_tag(lock: &str) -> String {
    /// The checksum is linear, so adding bits to the last four bytes changes the slot by the slot of these bits. This
    /// table has the smallest such bits for each change.
    static BITS: LazyLock<Vec<[u8; 4]>> = LazyLock::new(|| {
        let mut table = vec![[0; 4]; SLOTS.into()];
        for [high, low] in (0..=u16::MAX).rev().map(u16::to_be_bytes) {
            let bits = [high >> 4, high & 15, low >> 4, low & 15];
            table[usize::from(CRC.checksum(&bits) % SLOTS)] = bits;
        }
        table
    });
    let head = lock.split('}').next().unwrap_or_default();
    let change = slot(&format!("{head}\t@@@@")) ^ slot(lock);
    let end: String = BITS[usize::from(change)].iter().map(|bits| char::from(b'@' | bits)).collect();
    format!("{{{head}\t{end}}}")
}

/// The lock to which a helper key of this kind belongs, or `None` for any other key.
pub(crate) fn lock_of_helper<'a>(key: &'a str, helper: &str) -> Option<&'a str> {
    let head = key.strip_suffix(helper)?;
    match head.strip_suffix("\t\t") {
        // Only an invented tag has a tab.
        Some(tagged) if tagged.contains('\t') => Some(tagged.split_once('}')?.1),
        Some(lock) => Some(lock),
        None => head.strip_prefix('{')?.strip_suffix("}\t"),
    }
}

fn hash_tag(key: &str) -> Option<&str> {
    let (tag, _) = key.split_once('{')?.1.split_once('}')?;
    Some(tag).filter(|tag| !tag.is_empty())
}

/// The cluster slot of a key.
pub(crate) fn slot(key: &str) -> u16 {
    CRC.checksum(hash_tag(key).unwrap_or(key).as_bytes()) % SLOTS
}

/// Whether the keys of this lock are in one slot without an invented tag.
pub(crate) fn has_one_slot(lock: &str) -> bool {
    !lock.contains('}') || hash_tag(lock).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The numbers are what `CLUSTER KEYSLOT` returns.
    #[test]
    fn slots_are_those_of_the_server() {
        for (key, expected) in [("123456789", 12_739), ("foo", 12_182), ("a{foo}b", 12_182), ("{foo}{bar}", 12_182)] {
            assert_eq!(slot(key), expected, "{key}");
        }
    }

    #[test]
    fn a_closing_brace_without_a_hash_tag_spreads_the_keys() {
        for lock in ["a", "a{b", "{", "{a}", "a{b}c", "}{a}", "{{a}}"] {
            assert!(has_one_slot(lock), "{lock}");
        }
        for lock in ["a}b", "}", "{}", "a{}{b}", "}{"] {
            assert!(!has_one_slot(lock), "{lock}");
            let fence = format!("{}{lock}\t\tfence", invent_tag(lock));
            assert_eq!((slot(&fence), lock_of_helper(&fence, FENCE)), (slot(lock), Some(lock)));
        }
    }

    /// These tags are part of the stored format.
    #[test]
    fn invented_tags_never_change() {
        assert_eq!(["a}b", "}", "billing/{}x"].map(invent_tag), ["{a\tBAOA}", "{\t@MNA}", "{billing/{\tAKMF}"]);
    }
}
