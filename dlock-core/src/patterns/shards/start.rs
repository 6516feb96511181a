//! [`Start`]: keeps a replica in a crash loop out of the plan (rule H3).
//!
//! A dead member keeps its share for a TTL, so a replica that joined after each crash would soon have most shards. A
//! new replica therefore waits while it may be the successor of dead ones. It finds those by their silence:
//!
//! - A *namesake* is alive once it has renewed its lease.
//! - Names may change at each start. So each replica *marks* its start with a lease, and withdraws the mark when it
//!   sees a later start. Only the latest mark remains, unless replicas have died young.
//!
//! A replica that dies while it waits leaves a mark too, so the next one waits again.

use super::POLL;
use super::labels::{Label, comparable, members};
use super::members::Details;
use crate::types::label;
use crate::{HolderId, HolderInfo, Moment};
use std::collections::BTreeMap;
use std::time::Duration;

/// Replicas that start together see each other's marks. So they poll this often at first, to withdraw the marks soon.
const QUICK_POLL: Duration = Duration::from_millis(250);
const QUICK_FOR: Duration = Duration::from_secs(2);

pub(super) struct Start {
    id: u64,
    count: usize,
    /// In its stored form.
    name: String,
    /// When the replica first read the members, and the leases that it found.
    first_read: Option<(Moment, Vec<HolderId>)>,
    /// The leases among these that may belong to a predecessor.
    suspects: Vec<Suspect>,
    joined_at: Option<Moment>,
    is_marked: bool,
}

struct Suspect {
    lease: HolderId,
    remaining: Option<Duration>,
    is_namesake: bool,
}

impl Start {
    pub(super) fn new(id: u64, count: usize, name: &str) -> Self {
        let name = label::escape(name.to_owned());
        Self { id, count, name, first_read: None, suspects: Vec::new(), joined_at: None, is_marked: true }
    }

    pub(super) fn may_join(&self) -> bool {
        self.joined_at.is_some()
    }

    pub(super) fn is_marked(&self) -> bool {
        self.is_marked
    }

    pub(super) fn needed_details(&self) -> Details {
        if self.suspects.is_empty() { Details::Labels } else { Details::Remaining }
    }

    /// The pause before the next poll.
    pub(super) fn pause(&self, now: Moment) -> Duration {
        let is_early = self.first_read.as_ref().is_some_and(|(began, _)| now.since(*began) < QUICK_FOR);
        if is_early && (self.is_marked || !self.may_join()) { QUICK_POLL } else { POLL }
    }

    /// Takes in a read of the members' lock.
    pub(super) fn observe(&mut self, holders: &[HolderInfo], now: Moment, ttl: Duration) {
        // Silence counts from the second read. The write of this replica's mark comes in between, and may apply a
        // renewal that a dead predecessor has posted.
        self.suspects.retain_mut(|suspect| suspect.stays_silent(holders));
        let (began, earlier) = self.first_read.get_or_insert_with(|| {
            self.suspects = suspects(holders, &self.name);
            (now, holders.iter().map(|holder| holder.id.clone()).collect())
        });
        let has_namesake = self.suspects.iter().any(|suspect| suspect.is_namesake);
        let is_later_start = |holder: &HolderInfo| match Label::of(holder) {
            Some((id, Label::Start { .. })) => id != self.id && !earlier.contains(&holder.id),
            _ => false,
        };
        let has_later_start = holders.iter().any(is_later_start);
        if self.joined_at.is_none() {
            // One mark is no loop: the replacement of a crashed replica joins immediately.
            let may_be_in_loop = has_namesake || self.suspects.len() > 1;
            let is_needed = members(holders).iter().all(|member| member.count < self.count);
            let is_silent = |holder: &HolderInfo| self.suspects.iter().any(|suspect| suspect.lease == holder.id);
            let is_member = |holder: &&HolderInfo| matches!(Label::of(holder), Some((_, Label::Member { .. })));
            // Otherwise, all living replicas could wait for a dead one. A replica in a loop never sees its successor.
            let is_first_alive = has_later_start && holders.iter().filter(is_member).all(is_silent);
            if !may_be_in_loop || is_needed || is_first_alive || now.since(*began) >= ttl {
                self.joined_at = Some(now);
                self.suspects.clear();
            }
        }
        // While the replica waits for a namesake, its mark delays only further namesakes.
        if self.joined_at.is_some() || !has_namesake {
            let is_old = self.joined_at.is_some_and(|joined| now.since(joined) >= ttl);
            self.is_marked = self.is_marked && !is_old && !has_later_start;
        }
    }
}

impl Suspect {
    fn stays_silent(&mut self, holders: &[HolderInfo]) -> bool {
        let Some(holder) = holders.iter().find(|holder| holder.id == self.lease) else { return false };
        let before = std::mem::replace(&mut self.remaining, holder.remaining);
        before.is_none_or(|before| holder.remaining <= Some(before))
    }
}

/// Returns the leases of the namesakes, and the marks of the names that appear only once. A name that appears several
/// times is stable, so its crash loop says nothing about this replica.
fn suspects(holders: &[HolderInfo], own_name: &str) -> Vec<Suspect> {
    let mut leases = Vec::new();
    let mut ids_by_name = BTreeMap::<_, Vec<_>>::new();
    for holder in holders {
        let Some((id, label)) = Label::of(holder) else { continue };
        let Some(name) = label.name().map(comparable) else { continue };
        ids_by_name.entry(name).or_default().push(id);
        leases.push((holder, id, name, matches!(label, Label::Start { .. })));
    }
    let mut suspects = Vec::new();
    for (holder, id, name, is_mark) in leases {
        let is_namesake = name == comparable(own_name);
        if is_namesake || (is_mark && ids_by_name[name].iter().all(|&other| other == id)) {
            suspects.push(Suspect { lease: holder.id.clone(), remaining: None, is_namesake });
        }
    }
    suspects
}
