//! [`NodeName`]: parses node names and sorts a lock's nodes.

use dlock_core::backend::session::{Queue, QueueEntry};
use dlock_core::{HolderId, LockKey, Mode};
use std::num::NonZeroU32;

/// The parsed name of a lock's node.
///
/// dlock's names follow the same pattern as Curator's: `_c_<guid>-lock-N`. Shared locks have `r-` before `lock-`, and
/// permits have `p<limit>-` (rule Q4). Any other name with a sequence number belongs to a non-dlock client. Such a node
/// is treated as exclusive unless a `FOREIGN` marker in its name indicates another mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeName {
    sequence: i64,
    mode: Mode,
    /// The id of the acquisition. For a non-dlock client, this is the whole name of the node.
    id: HolderId,
}

/// Curator, kazoo and other lock libraries put one of these markers before the sequence number in a node's name. Each
/// marker stands for a lock mode.
const FOREIGN: [(&str, Mode); 5] = [
    ("__lock__", Mode::Exclusive),
    ("__rlock__", Mode::Shared),
    ("__READ__", Mode::Shared),
    ("__WRIT__", Mode::Exclusive),
    ("lock-", Mode::Exclusive),
];

pub(crate) fn folder(root: &str, key: &LockKey) -> String {
    format!("{root}/{}", key.to_segment())
}

/// Returns the name for a new dlock node, without the sequence number.
pub(crate) fn prefix(id: &HolderId, mode: Mode) -> String {
    let mode = match mode {
        Mode::Exclusive => String::new(),
        Mode::Shared => "r-".to_owned(),
        Mode::Permit { limit } => format!("p{limit}-"),
    };
    format!("_c_{}-{mode}lock-", guid(id))
}

/// Builds a lock's queue from its node names.
pub(crate) fn queue(folder: &str, children: &[String]) -> Queue {
    let mut nodes: Vec<_> = children.iter().filter_map(|name| Some((NodeName::read(name)?, name))).collect();
    // Nodes of other clients can have negative numbers (see `is_past_the_counter`), so sort the nodes relative to the
    // first one in the list.
    let base = nodes.first().map_or(0, |(node, _)| node.sequence);
    nodes.sort_by_key(|(node, name)| (distance(node.sequence, base), *name));
    let entries = nodes.into_iter().map(|(node, name)| node.entry(format!("{folder}/{name}")));
    Queue { revision: 0, entries: entries.collect() }
}

/// Whether a node got its number after the folder's counter had reached its end. The counter stays at 2147483647, and
/// nodes that are created at the same time get negative numbers. Such numbers repeat, so they don't show the order of
/// the nodes (rule Q5).
pub(crate) fn is_past_the_counter(path: &str) -> bool {
    let node = path.rsplit_once('/').and_then(|(_, name)| NodeName::read(name));
    node.is_some_and(|node| !(0..i64::from(i32::MAX)).contains(&node.sequence))
}

/// Converts a node's path to a queue entry. Returns `None` if the node's name has no sequence number.
pub(crate) fn entry(path: &str) -> Option<QueueEntry> {
    let (_, name) = path.rsplit_once('/')?;
    Some(NodeName::read(name)?.entry(path.to_owned()))
}

impl NodeName {
    /// Returns `None` if the name has no sequence number.
    fn read(name: &str) -> Option<Self> {
        if let Some(parsed) = parse_dlock_name(name) {
            return Some(parsed);
        }
        let known = FOREIGN.iter().find_map(|(marker, mode)| {
            let sequence = name.rsplit_once(marker)?.1.parse().ok()?;
            Some((*mode, sequence))
        });
        let (mode, sequence) = known.or_else(|| Some((Mode::Exclusive, sequence_behind(name)?)))?;
        Some(Self { sequence, mode, id: HolderId::from_store(name) })
    }

    fn entry(self, path: String) -> QueueEntry {
        QueueEntry { name: path, id: self.id, mode: self.mode, revision: None, metadata: None }
    }
}

/// Parses the trailing sequence number in the name of a non-dlock node. The server pads the number to ten
/// characters, including the minus sign of a negative number. So the hyphen in `x-0000000007` is not a minus sign.
fn sequence_behind(name: &str) -> Option<i64> {
    let digits = name.len() - name.trim_end_matches(|c: char| c.is_ascii_digit()).len();
    // Each digit is one byte, so `split_at` does not split a character.
    let (before, number) = name.split_at(name.len() - digits.min(10));
    let number: i64 = number.parse().ok()?;
    match digits {
        9 if before.ends_with('-') => Some(-number),
        10 if before.ends_with("--") => Some(-number),
        10.. => Some(number),
        _ => None,
    }
}

/// Formats a holder's id as a GUID, as Curator does in its node names.
fn guid(id: &HolderId) -> String {
    let id = id.as_str();
    match (id.get(..8), id.get(8..12), id.get(12..16), id.get(16..20), id.get(20..)) {
        (Some(a), Some(b), Some(c), Some(d), Some(e)) if e.len() == 12 => format!("{a}-{b}-{c}-{d}-{e}"),
        // Unreachable, because dlock's ids always have 32 digits.
        _ => id.to_owned(),
    }
}

/// Parses a node name in dlock's own format.
fn parse_dlock_name(name: &str) -> Option<NodeName> {
    let rest = name.strip_prefix("_c_")?;
    let guid = rest.get(..36)?;
    let rest = rest.get(36..)?.strip_prefix('-')?;
    let id: String = guid.chars().filter(|c| *c != '-').collect();
    if id.len() != 32 || !id.chars().all(|c| c.is_ascii_hexdigit()) {
        return None;
    }
    let (mode, sequence) = rest.split_once("lock-")?;
    let mode = match mode {
        "" => Mode::Exclusive,
        "r-" => Mode::Shared,
        limit => {
            let limit = limit.strip_prefix('p')?.strip_suffix('-')?.parse::<NonZeroU32>().ok()?;
            Mode::Permit { limit }
        }
    };
    Some(NodeName { sequence: sequence.parse().ok()?, mode, id: HolderId::from_store(id) })
}

/// Returns how far `sequence` is ahead of `base`. Sequence numbers are signed 32-bit numbers.
fn distance(sequence: i64, base: i64) -> i64 {
    match (i32::try_from(sequence), i32::try_from(base)) {
        (Ok(sequence), Ok(base)) => sequence.wrapping_sub(base).into(),
        _ => sequence.wrapping_sub(base),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_number_is_read_from_any_name() {
        for (name, sequence) in [
            ("x-0000000007", Some(7)),
            ("x-7205-0000000007", Some(7)),
            ("20240000000012", Some(12)),
            ("x-7205--000000001", Some(-1)),
            ("x--000000001", Some(-1)),
            ("n-999999999", Some(-999_999_999)),
            ("x-7205--2147483648", Some(-2_147_483_648)),
            ("\u{9501}0000000007", Some(7)),
            ("caf\u{e9}", None),
            ("\u{9501}", None),
            ("", None),
            ("12345", None),
            ("config-2024", None),
        ] {
            assert_eq!(NodeName::read(name).map(|node| node.sequence), sequence, "{name}");
        }
    }

    #[test]
    fn our_names_are_read_as_they_were_written() {
        let limit = NonZeroU32::new(7).unwrap();
        for (mode, shape) in
            [(Mode::Exclusive, "-lock-"), (Mode::Shared, "-r-lock-"), (Mode::Permit { limit }, "-p7-lock-")]
        {
            let id = HolderId::random();
            let prefix = prefix(&id, mode);
            assert!(prefix.ends_with(shape), "{prefix}");
            for (digits, sequence) in [("0000000012", 12), ("-000000012", -12), ("-2147483648", -2_147_483_648)] {
                let name = format!("{prefix}{digits}");
                assert_eq!(NodeName::read(&name), Some(NodeName { sequence, mode, id: id.clone() }));
            }
        }
    }

    #[test]
    fn foreign_node_with_a_sequence_number_is_in_the_queue() {
        let guid = "0f8fad5b-d9cb-469f-a165-70867728950e";
        for (name, mode, sequence) in [
            ("2c6f7e7cbd0f4e9f8a4a__lock__0000000003".to_owned(), Mode::Exclusive, 3),
            ("2c6f7e7cbd0f4e9f8a4a__rlock__0000000004".to_owned(), Mode::Shared, 4),
            (format!("_c_{guid}-__READ__0000000005"), Mode::Shared, 5),
            (format!("_c_{guid}-__WRIT__0000000006"), Mode::Exclusive, 6),
            (format!("_c_{guid}-p0-lock-0000000007"), Mode::Exclusive, 7),
            ("lock-0000000008".to_owned(), Mode::Exclusive, 8),
            ("n_0000000009".to_owned(), Mode::Exclusive, 9),
            ("__lock__-000000009".to_owned(), Mode::Exclusive, -9),
        ] {
            let node = NodeName::read(&name).unwrap();
            assert_eq!((node.mode, node.sequence, node.id.as_str()), (mode, sequence, &*name), "{name}");
        }
        for other in ["leases", "locks", "a1", "lock-", "lock-x", ""] {
            assert_eq!(NodeName::read(other), None, "{other}");
        }
    }

    #[test]
    fn nodes_are_ordered_by_sequence_numbers_that_wrap_around() {
        let children = [i32::MIN + 1, i32::MAX, i32::MIN, i32::MAX - 1].map(|number| format!("lock-{number:010}"));
        let order: Vec<_> = queue("/dlock/a", &children).entries.into_iter().map(|entry| entry.name).collect();
        let expected = ["2147483646", "2147483647", "-2147483648", "-2147483647"];
        assert_eq!(order, expected.map(|number| format!("/dlock/a/lock-{number}")));
    }
}
