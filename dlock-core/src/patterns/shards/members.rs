//! [`Membership`]: how replicas find each other. They hold one shared lock, whose labels say all that a plan needs.
//!
//! - Each replica has a lease with the label `ID COUNT NAME`. The id is random, because replicas may share a name. It
//!   outlasts the lease, so that an outage does not change the plan.
//! - A replica whose work keeps failing has a further lease for each affected block of 256 shards, with the label
//!   `ID failed FIRST DIGITS`. Each hex digit stands for four shards, and its lowest bit for the first of them.

use super::Shards;
use super::plan::Member;
use crate::backend::random_id;
use crate::types::labels_only::labels_only;
use crate::{ErrorKind, Lock, LockGuard, Result};
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};

/// How many shards one label of failures covers.
const BLOCK: usize = 256;

/// This replica's leases on the members' lock.
pub(super) struct Membership {
    pub(super) id: u64,
    lock: Lock,
    label: String,
    /// The leases by their labels.
    leases: BTreeMap<String, LockGuard>,
}

impl Membership {
    pub(super) fn new(shards: &Shards, name: &str) -> Self {
        let op_timeout = shards.election.locks.0.store.settings.op_timeout;
        let mut lock = shards.election.lock.clone().shared().wait_at_most(op_timeout);
        lock.0.key = shards.members_key();
        lock.0.max_hold = None;
        lock.0.is_open_ended = true;
        let id = random_id();
        Self { id, lock, label: member_label(id, shards.count, name), leases: BTreeMap::new() }
    }

    pub(super) fn is_member(&self) -> bool {
        self.leases.get(&self.label).is_some_and(|lease| lease.is_valid())
    }

    pub(super) async fn join(&mut self) -> Result<()> {
        self.hold(self.label.clone()).await
    }

    /// Tells the other replicas which shards this one leaves to them.
    pub(super) async fn announce(&mut self, failed: &BTreeSet<usize>) -> Result<()> {
        let labels = failure_labels(self.id, failed);
        // The new labels come first, so that a shard which is in an old and a new label does not return in between.
        let mut announced = Ok(());
        for label in &labels {
            if announced.is_ok() && !self.leases.get(label).is_some_and(|lease| lease.is_valid()) {
                announced = self.hold(label.clone()).await;
            }
        }
        self.leases.retain(|label, _| *label == self.label || labels.contains(label));
        announced
    }

    async fn hold(&mut self, label: String) -> Result<()> {
        let mut lock = self.lock.clone().label(&label);
        // A request has only one label, so no other call of this client may share it.
        lock.0.owner = random_id() | 1;
        let lease = lock.acquire().await?;
        lease.mark_as_term();
        self.leases.insert(label, lease);
        Ok(())
    }

    /// Reads the members, sorted by their ids. Forgets the own leases that the store no longer has, because their
    /// renewals would show that only later.
    pub(super) async fn read(&mut self) -> Result<Vec<Member>> {
        let client = &self.lock.0.client;
        let store = client.store.clone();
        let key = client.key(&self.lock.0.key)?;
        let read = async move {
            store.check_open()?;
            store.read("inspect", Some(&key), labels_only(store.backend.inspect(&key))).await
        };
        let holders = client.store.calls.call(read).await?.holders;
        self.leases.retain(|_, lease| holders.iter().any(|holder| holder.id == lease.holder()));
        Ok(members(holders.iter().filter_map(|holder| holder.label.as_deref())))
    }

    pub(super) async fn leave(self) -> Result<()> {
        let released = join_all(self.leases.into_values().map(LockGuard::release)).await;
        // A lost membership is harmless, because it protects nothing.
        released
            .into_iter()
            .filter_map(Result::err)
            .find(|error| error.kind() != ErrorKind::LeaseLost)
            .map_or(Ok(()), Err)
    }
}

fn member_label(id: u64, count: usize, name: &str) -> String {
    format!("{id:016x} {count} {name}")
}

fn failure_labels(id: u64, failed: &BTreeSet<usize>) -> Vec<String> {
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

/// Ignores the labels that have another format.
fn members<'a>(labels: impl Iterator<Item = &'a str>) -> Vec<Member> {
    let mut counts = BTreeMap::new();
    let mut failures = BTreeMap::<u64, BTreeSet<usize>>::new();
    for label in labels {
        let Some((id, rest)) = label.split_once(' ') else { continue };
        let Ok(id) = u64::from_str_radix(id, 16) else { continue };
        let (word, rest) = rest.split_once(' ').unwrap_or((rest, ""));
        if word == "failed" {
            failures.entry(id).or_default().extend(failed_shards(rest).unwrap_or_default());
        } else if let Ok(count @ 1..=Shards::MAX_COUNT) = word.parse() {
            counts.insert(id, count);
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
    use crate::Request;

    #[test]
    fn labels_keep_their_format() {
        let failed = BTreeSet::from([0, 3, 9, 257]);
        let labels =
            ["00000000000001ab 300 replica a", "00000000000001ab failed 0 902", "00000000000001ab failed 256 2"];
        assert_eq!(member_label(0x1ab, 300, "replica a"), labels[0]);
        assert_eq!(failure_labels(0x1ab, &failed), labels[1..]);
        assert_eq!(members(labels.into_iter()), [Member { id: 0x1ab, count: 300, failed }]);
    }

    #[test]
    fn failures_of_all_shards_fit_into_labels() {
        let failed = BTreeSet::from_iter(0..Shards::MAX_COUNT);
        let labels = [failure_labels(7, &failed), vec![member_label(7, Shards::MAX_COUNT, "")]].concat();
        assert!(labels.iter().all(|label| label.len() <= Request::MAX_LABEL_BYTES));
        assert_eq!(members(labels.iter().map(String::as_str))[0].failed, failed);
    }

    #[test]
    fn other_labels_are_no_members() {
        let labels =
            ["", "host pid 7 dlock", "1ab", "1ab 0 a", "1ab 4097 a", "1ab failed 0 f", "1ab failed x", "é é é"];
        assert_eq!(members(labels.into_iter()), []);
    }
}
