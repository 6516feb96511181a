//! The labels of the leases on the members' lock.
//!
//! - Each replica has a lease with the label `ID COUNT NAME`. The id is random, because replicas may share a name. It
//!   outlasts the lease, so that an outage does not change the plan.
//! - A replica whose work keeps failing has a further lease for each affected block of 256 shards, with the label
//!   `ID failed FIRST DIGITS`. Each hex digit stands for four shards, and its lowest bit for the first of them.
//! - A replica that has just [started](super::start) has a lease with the label `ID starts NAME`. The plan ignores it.
//! - A replica that has left, and takes long to finish its batches, has a lease with the label `ID leaves NAME`. Only
//!   operators read it.

use super::Shards;
use super::plan::Member;
use crate::HolderInfo;
use crate::types::label;
use std::collections::{BTreeMap, BTreeSet};

/// How many shards one label of failures covers.
const BLOCK: usize = 256;

/// No kind of label cuts off this many bytes of a name.
const KEPT_BYTES: usize = 96;

/// What a label says about its replica. A name is in its stored form.
pub(super) enum Label<'a> {
    Member { count: usize, name: &'a str },
    Failed(Vec<usize>),
    Start { name: &'a str },
    Leaves { name: &'a str },
}

impl<'a> Label<'a> {
    /// Returns the replica's id too, or `None` if the label has another format.
    pub(super) fn of(holder: &'a HolderInfo) -> Option<(u64, Self)> {
        let (id, rest) = holder.label.as_deref()?.split_once(' ')?;
        let (word, rest) = rest.split_once(' ').unwrap_or((rest, ""));
        let label = match (word, word.parse()) {
            ("failed", _) => Self::Failed(failed_shards(rest)?),
            ("starts", _) => Self::Start { name: rest },
            ("leaves", _) => Self::Leaves { name: rest },
            (_, Ok(count @ 1..=Shards::MAX_COUNT)) => Self::Member { count, name: rest },
            _ => return None,
        };
        Some((u64::from_str_radix(id, 16).ok()?, label))
    }

    /// The name of a replica that is in the plan, or wants to be.
    pub(super) fn name(&self) -> Option<&'a str> {
        match *self {
            Self::Member { name, .. } | Self::Start { name } => Some(name),
            Self::Failed(_) | Self::Leaves { .. } => None,
        }
    }
}

/// Returns the part of a stored name that is the same in all labels of a replica and of its shards.
pub(super) fn comparable(name: &str) -> &str {
    // A name that looks like a mark is escaped only at the beginning of a label.
    label::beginning(name.trim_start_matches('\\'), KEPT_BYTES)
}

pub(super) fn member_label(id: u64, count: usize, name: &str) -> String {
    format!("{id:016x} {count} {name}")
}

pub(super) fn start_label(id: u64, name: &str) -> String {
    format!("{id:016x} starts {name}")
}

pub(super) fn leave_label(id: u64, name: &str) -> String {
    format!("{id:016x} leaves {name}")
}

pub(super) fn failure_labels(id: u64, failed: &BTreeSet<usize>) -> Vec<String> {
    let mut blocks = BTreeMap::new();
    for shard in failed {
        blocks.entry(shard / BLOCK * BLOCK).or_insert([0_u8; BLOCK / 4])[shard % BLOCK / 4] |= 1 << (shard % 4);
    }
    let label = |(first, digits): (usize, [u8; BLOCK / 4])| {
        let digits: String = digits.iter().filter_map(|&digit| char::from_digit(digit.into(), 16)).collect();
        format!("{id:016x} failed {first} {}", digits.trim_end_matches('0'))
    };
    blocks.into_iter().map(label).collect()
}

/// Returns the members, sorted by their ids.
pub(super) fn members(holders: &[HolderInfo]) -> Vec<Member> {
    let mut counts = BTreeMap::new();
    let mut failures = BTreeMap::<u64, BTreeSet<usize>>::new();
    for (id, label) in holders.iter().filter_map(Label::of) {
        match label {
            Label::Member { count, .. } => drop(counts.insert(id, count)),
            Label::Failed(shards) => failures.entry(id).or_default().extend(shards),
            Label::Start { .. } | Label::Leaves { .. } => {}
        }
    }
    counts
        .into_iter()
        .map(|(id, count)| Member { id, count, failed: failures.remove(&id).unwrap_or_default() })
        .collect()
}

fn failed_shards(text: &str) -> Option<Vec<usize>> {
    let (first, digits) = text.split_once(' ')?;
    let first = usize::from(first.parse::<u16>().ok()?);
    let mut shards = Vec::new();
    for (index, digit) in digits.chars().enumerate() {
        let digit = digit.to_digit(16)?;
        shards.extend((0..4).filter(|bit| digit >> bit & 1 == 1).map(|bit| first + index * 4 + bit));
    }
    Some(shards)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{HolderId, Request};

    fn holders(labels: &[impl AsRef<str>]) -> Vec<HolderInfo> {
        let holder = |label: &str| HolderInfo { label: Some(label.to_owned()), ..HolderInfo::new(HolderId::random()) };
        labels.iter().map(|label| holder(label.as_ref())).collect()
    }

    #[test]
    fn labels_keep_their_format() {
        let failed = BTreeSet::from([0, 3, 9, 257]);
        let labels = [
            "00000000000001ab 300 replica a",
            "00000000000001ab starts replica a",
            "00000000000001ab failed 0 902",
            "00000000000001ab failed 256 2",
        ];
        assert_eq!([member_label(0x1ab, 300, "replica a"), start_label(0x1ab, "replica a")], labels[..2]);
        assert_eq!(failure_labels(0x1ab, &failed), labels[2..]);
        assert_eq!(members(&holders(&labels)), [Member { id: 0x1ab, count: 300, failed }]);
    }

    #[test]
    fn failures_of_all_shards_fit_into_labels() {
        let failed = BTreeSet::from_iter(0..Shards::MAX_COUNT);
        let labels = [failure_labels(7, &failed), vec![member_label(7, Shards::MAX_COUNT, "")]].concat();
        assert!(labels.iter().all(|label| label.len() <= Request::MAX_LABEL_BYTES));
        assert_eq!(members(&holders(&labels))[0].failed, failed);
    }

    #[test]
    fn other_labels_are_no_members() {
        let labels =
            ["", "host pid 7 dlock", "1ab", "1ab 0 a", "1ab 4097 a", "1ab failed 0 f", "1ab failed x", "é é é"];
        assert_eq!(members(&holders(&labels)), []);
        assert_eq!(members(&holders(&["1ab starts 8", "1ab leaves 8"])), []);
    }

    #[test]
    fn name_is_recognized_in_each_label() {
        let long = |beginning: &str| format!("{beginning}{}", "é".repeat(55));
        for name in [String::new(), r"\a".to_owned(), long(""), long("a"), long("[ticket] "), long("a [scope 1]")] {
            let stored = |label: String| label::cut(&label::escape(label), Request::MAX_LABEL_BYTES);
            for holder in holders(&[stored(member_label(7, 4_096, &name)), stored(start_label(7, &name))]) {
                let found = Label::of(&holder).unwrap().1.name().unwrap();
                assert_eq!(comparable(found), comparable(&stored(name.clone())));
            }
        }
    }
}
