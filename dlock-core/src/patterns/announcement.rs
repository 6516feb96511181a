//! What scopes write into the store so that other processes can follow their waits. It consists only of labels.
//!
//! - The label of each lock of a scope ends with ` [scope ID]`.
//! - A scope that announces a wait holds the shared lock `dlock-waits/NN`, where `NN` is the end of its id. The label
//!   is `ID WAIT MODE PART/PARTS KEY`. A long key takes several leases. With only 256 such locks, stores that keep the
//!   records of unused locks don't fill up.
//! - A holder without such a label stands for the scope whose id is the beginning of its holder id. A command that is
//!   nested in the job of `dlock run` announces its wait in the name of each holder around it.

use crate::backend::random_id;
use crate::types::label;
use crate::{Clock, HolderId, HolderInfo, Mode, Request};
use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

pub(super) const FOLDER: &str = "dlock-waits/";

/// The most bytes of a key in one label.
const PART_BYTES: usize = 92;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct ScopeId(pub(super) u64);

impl ScopeId {
    /// The first 30 bits are the time, in steps of 16 ms, and the others are random. So an older scope usually has a
    /// smaller id, and wins a deadlock. Any other order, as when the time wraps around, only changes who wins.
    pub(super) fn new(clock: &Clock) -> Self {
        let millis = clock.wall().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let steps = u64::try_from(millis / 16).unwrap_or_default();
        Self((steps << 34 | random_id() >> 30).max(1))
    }

    /// Adds the id to a label, which is shortened if necessary.
    pub(super) fn mark(self, text: &str) -> String {
        let mark = format!(" {}{self}]", label::SCOPE);
        format!("{}{mark}", label::cut(text, Request::MAX_LABEL_BYTES - mark.len()))
    }

    /// Returns the scope of a holder, and its label without the id. A parked lock has left its scope, and only keeps
    /// its label.
    pub(super) fn of(holder: &HolderInfo) -> Option<(Self, &str)> {
        Self::in_label(holder.label.as_ref().filter(|_| !holder.is_parked())?)
    }

    /// The scope that consists of one holder, and of the work that runs under it.
    pub(super) fn under(holder: &HolderId) -> Option<Self> {
        Self::read(holder.as_str().get(..16)?)
    }

    pub(super) fn in_label(text: &str) -> Option<(Self, &str)> {
        let (text, id) = text.strip_suffix(']')?.rsplit_once(label::SCOPE)?;
        Some((Self::read(id)?, text.strip_suffix(' ')?))
    }

    fn read(text: &str) -> Option<Self> {
        u64::from_str_radix(text, 16).ok().map(Self)
    }

    /// The key of the lock with which this scope announces its waits.
    pub(super) fn key(self) -> String {
        format!("{FOLDER}{:02x}", self.0 & 0xff)
    }
}

impl std::fmt::Display for ScopeId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// One wait of a scope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Announcement {
    pub(super) scope: ScopeId,
    pub(super) key: String,
    pub(super) mode: Mode,
    /// The id of the first lease, which is never used again.
    pub(super) id: HolderId,
}

impl Announcement {
    /// The labels of the leases that announce a wait.
    pub(super) fn labels(scope: ScopeId, mut key: &str, mode: Mode) -> Vec<String> {
        let mut parts = Vec::new();
        while !key.is_empty() {
            let part = label::beginning(key, PART_BYTES);
            parts.push(part);
            key = &key[part.len()..];
        }
        let wait = random_id() & 0xffff_ffff;
        let mode = if mode == Mode::Shared { 's' } else { 'x' };
        let label = |(index, part)| format!("{scope} {wait:08x} {mode} {index}/{} {part}", parts.len());
        (1..).zip(&parts).map(label).collect()
    }

    /// Reads the complete announcements among the holders of one lock, in an order that is the same each time.
    pub(super) fn read(holders: &[HolderInfo]) -> Vec<Self> {
        let mut waits: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for holder in holders {
            let words: Vec<_> = holder.label.as_deref().unwrap_or_default().splitn(5, ' ').collect();
            let [scope, wait, mode, position, part] = words[..] else { continue };
            let (Some(scope), Some((index, count))) = (ScopeId::read(scope), position.split_once('/')) else {
                continue;
            };
            waits.entry((scope, wait, mode, count)).or_default().insert(index, (part, &holder.id));
        }
        let complete = waits.into_iter().filter(|((.., count), parts)| count.parse() == Ok(parts.len()));
        complete
            .filter_map(|((scope, _, mode, _), parts)| {
                let id = parts.values().next()?.1.clone();
                let key = parts.values().map(|(part, _)| *part).collect();
                Some(Self { scope, key, mode: if mode == "s" { Mode::Shared } else { Mode::Exclusive }, id })
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holder(label: &str) -> HolderInfo {
        assert!(label.len() <= Request::MAX_LABEL_BYTES, "{label}");
        HolderInfo { label: Some(label.to_owned()), ..HolderInfo::new(HolderId::random()) }
    }

    #[test]
    fn every_key_fits_into_labels_and_counts_only_if_it_is_complete() {
        let scope = ScopeId(0x1ab);
        for key in ["a", " a b [scope 1] ", &"é".repeat(127), &"x".repeat(255)] {
            let mut holders: Vec<_> =
                Announcement::labels(scope, key, Mode::Shared).iter().map(|label| holder(label)).collect();
            holders.reverse();
            let [read] = &Announcement::read(&holders)[..] else { panic!("{holders:?}") };
            assert_eq!((read.scope, read.key.as_str(), read.mode), (scope, key, Mode::Shared));
            assert_eq!(Announcement::read(&holders[1..]), []);
        }
    }

    #[test]
    fn labels_and_keys_keep_their_format() {
        let scope = ScopeId(0x1ab);
        assert_eq!(
            (scope.mark("api-1").as_str(), scope.key().as_str()),
            ("api-1 [scope 00000000000001ab]", "dlock-waits/ab")
        );
        assert_eq!(ScopeId::of(&holder(&scope.mark(&"é".repeat(200)))).unwrap().0, scope);
        let read = Announcement::read(&[holder("00000000000001ab 0000002a x 1/1 account/7")]);
        assert_eq!((read[0].scope, read[0].key.as_str(), read[0].mode), (scope, "account/7", Mode::Exclusive));
    }
}
