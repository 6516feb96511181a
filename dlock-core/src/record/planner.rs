//! Decides what a client does next with a record. [`plan_update`] plans a change, and [`time_to_next_read`] tells a
//! waiter when to read the record again.

use super::{Entry, ExpiryView, Holder, Record, StoreTime};
use crate::types::label;
use crate::types::op_timeout::OP_TIMEOUT;
use crate::{HolderId, Moment, drift};
use std::time::Duration;

/// What to do next when updating a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpdatePlan<T> {
    /// Return this result without writing anything.
    Answer(T),
    /// Read the record from the store, and recompute the change.
    Read,
    /// Write the record.
    Write {
        /// The record to write.
        next: Record,
        /// The waiters to which this write grants the lock.
        granted: Vec<HolderId>,
        /// The result of the change, if the write succeeds.
        answer: T,
    },
}

// Rule R3.
/// Applies `transition` to a copy of the record, and returns what to do next.
///
/// `was_read` is `false` if the record comes from the cache. If `always_write` is `true`, the record is written even if
/// it has not changed. The record then gets a new version, so that an earlier write that is still in flight fails.
pub fn plan_update<T>(
    record: &Record,
    was_read: bool,
    always_write: bool,
    transition: impl FnOnce(&mut Record) -> T,
) -> UpdatePlan<T> {
    let mut next = record.clone();
    let answer = transition(&mut next);
    if next == *record && !always_write {
        // No change is needed. If the record came from the cache, it may be outdated, so read it from the store to be
        // sure (rule E4).
        return if was_read { UpdatePlan::Answer(answer) } else { UpdatePlan::Read };
    }
    let waiters = record.queue.iter().map(|waiter| &waiter.entry.id);
    let granted = waiters.filter(|id| next.holder(id).is_some()).cloned().collect();
    UpdatePlan::Write { next, granted, answer }
}

/// How long a waiter may pause before it reads the record again. `None` if the waiter must update the record now,
/// because its queue entry is gone or another entry has expired.
pub fn time_to_next_read(record: &Record, waiter: &HolderId, view: &ExpiryView) -> Option<Duration> {
    let position = record.queue.iter().position(|other| other.entry.id == *waiter)?;
    let mut updated = record.clone();
    updated.expire_and_grant(view);
    if updated != *record {
        return None;
    }
    // A waiter in front may get the lock and then crash. Its lease ends at the expiry time of its queue entry (rule
    // E6). Consider only the first and the nearest waiter. Otherwise, one waiter with a short TTL would make the
    // whole queue read often.
    let in_front = [record.queue[..position].first(), record.queue[..position].last()];
    let in_front = in_front.into_iter().flatten().map(|other| (&other.entry, other.alive_until));
    let holders = record.holders.iter().map(|holder| (&holder.entry, holder.expires + view.margin));
    let expires_in = |(entry, end): (&Entry, StoreTime)| match view.alive.contains(&entry.id) {
        // If the expiry time can't be compared with the store's clock, wait for the entry's full TTL (rule C2).
        true => entry.ttl() + drift(entry.ttl()) + view.margin,
        false => end.since(view.now.earliest),
    };
    let next = holders.chain(in_front).map(expires_in).min();
    Some(next.map_or(Duration::MAX, |next| next + Duration::from_millis(1)))
}

/// How long after its last refresh a waiter refreshes a queue entry that lasts for `ttl`.
///
/// A holder on a slow link can renew only between two refreshes. So while a renewal is late, the waiter leaves itself
/// only the time for one request (rule E7).
pub(super) fn refresh_interval(record: &Record, view: &ExpiryView, ttl: Duration) -> Duration {
    let is_late = |holder: &Holder| {
        let is_parked = [label::TICKET, label::FINISHED].iter().any(|mark| holder.entry.label.starts_with(mark));
        !is_parked && holder.expires.since(view.now.earliest) < holder.entry.ttl() / 2
    };
    if record.holders.iter().any(is_late) { ttl.saturating_sub(OP_TIMEOUT).max(ttl / 3) } else { ttl / 3 }
}

/// Estimates how fast a queue moves. A polling waiter uses the estimate to read the record soon after it is granted the
/// lock.
#[derive(Debug, Default)]
pub(super) struct QueueSpeed {
    /// When the waiter joined the queue, and its position at that time. The first waiter has position 1.
    start: Option<(Moment, u32)>,
    /// When the waiter first saw its current position, and that position.
    current: Option<(Moment, u32)>,
}

/// The shortest pause between two reads of a waiter.
const SHORTEST_PAUSE: Duration = Duration::from_millis(1);

impl QueueSpeed {
    /// How long the waiter may pause before its next read: half of the time that it probably still has to wait. While
    /// the queue stands still, each pause is longer than the previous one.
    pub(super) fn pause(&mut self, record: &Record, waiter: &HolderId, view: &ExpiryView, now: Moment) -> Duration {
        let index = record.queue.iter().position(|other| other.entry.id == *waiter).unwrap_or_default();
        let position = u32::try_from(index + 1).unwrap_or(u32::MAX);
        let (joined, first_position) = *self.start.get_or_insert((now, position));
        self.current.take_if(|(_, earlier)| *earlier != position);
        let (moved, _) = *self.current.get_or_insert((now, position));
        let average_hold = now.since(joined) / (first_position.saturating_sub(position) + 1);
        // A holder that has had the lock for a long time will probably not release it in the next few milliseconds.
        let current_hold = now.since(moved).max(age_of_newest_lease(record, view));
        (average_hold.max(current_hold).saturating_mul(position) / 2).max(SHORTEST_PAUSE)
    }
}

/// How long a polling waiter sleeps behind a lease of this age, if that is much longer than the `usual` interval. The
/// lock then stays unused for at most an eighth of the time for which it was held.
pub(super) fn pause_behind_long_hold(age: Duration, usual: Duration, longest: Duration) -> Option<Duration> {
    Some(longest.min(age / 8)).filter(|pause| *pause > usual.saturating_mul(2))
}

/// Returns a lower bound for the age of the newest lease. The bound allows for the uncertainty of the store's clock.
pub(super) fn age_of_newest_lease(record: &Record, view: &ExpiryView) -> Duration {
    let granted = record.holders.iter().map(|holder| holder.entry.since).max().unwrap_or(u64::MAX);
    let uncertainty = view.now.latest.since(view.now.earliest);
    Duration::from_micros(view.now.unix_micros.saturating_sub(granted)).saturating_sub(uncertainty)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::AcquireKind;
    use crate::record::transitions::tests::{at, entry};

    #[test]
    fn pause_is_half_of_the_expected_wait() {
        let mut record = Record::default();
        for id in ["a", "b", "c"] {
            record.acquire(entry(id), AcquireKind::Enqueue, &at(100));
        }
        let waiter = entry("c").id;
        let after = |millis| Moment::MIN + Duration::from_millis(millis);
        let mut speed = QueueSpeed::default();
        assert_eq!(speed.pause(&record, &waiter, &at(100), after(0)), SHORTEST_PAUSE);
        // The first hold has taken 40 ms so far, and the waiter has to wait for two holds.
        assert_eq!(speed.pause(&record, &waiter, &at(100), after(40)), Duration::from_millis(40));
        record.remove(&entry("a").id, &at(100));
        assert_eq!(speed.pause(&record, &waiter, &at(100), after(60)), Duration::from_millis(15));
        // The second hold takes longer than the average.
        assert_eq!(speed.pause(&record, &waiter, &at(100), after(260)), Duration::from_millis(100));
        // For a waiter that has just arrived, only the age of the lease counts.
        assert_eq!(QueueSpeed::default().pause(&record, &waiter, &at(108), after(0)), Duration::from_secs(4));
    }

    #[test]
    fn waiter_slows_down_only_behind_a_long_hold_and_only_as_far_as_the_store_declares() {
        let millis = Duration::from_millis;
        let pause = |(age, longest)| pause_behind_long_hold(millis(age), millis(50), millis(longest));
        let pauses = [(800, 800), (2_000, 800), (60_000, 800), (60_000, 63)].map(pause);
        assert_eq!(pauses, [None, Some(millis(250)), Some(millis(800)), None]);
    }

    #[test]
    fn waiter_reads_when_the_entry_of_the_first_waiter_expires() {
        let mut record = Record::default();
        for (id, ttl_ms) in [("holder", 10_000), ("dead", 1_000), ("gives up", 10_000), ("last", 10_000)] {
            record.acquire(Entry { ttl_ms, ..entry(id) }, AcquireKind::Enqueue, &at(100));
        }
        assert_eq!(time_to_next_read(&record, &entry("last").id, &at(100)), Some(Duration::from_millis(1_001)));
    }

    #[test]
    fn waiter_reads_when_the_lease_ends_and_does_not_spin_if_the_end_is_unknown() {
        let [a, b] = ["a", "b"].map(entry);
        let mut record = Record::default();
        record.acquire(a.clone(), AcquireKind::Enqueue, &at(100));
        record.acquire(b.clone(), AcquireKind::Enqueue, &at(100));
        assert_eq!(time_to_next_read(&record, &b.id, &at(103)), Some(Duration::from_millis(7_001)));
        assert_eq!(time_to_next_read(&record, &b.id, &at(111)), None);
        let after_a_jump = ExpiryView { alive: vec![a.id.clone(), b.id.clone()], ..at(500) };
        let ttl = Duration::from_secs(10);
        assert_eq!(time_to_next_read(&record, &b.id, &after_a_jump), Some(ttl + drift(ttl) + Duration::from_millis(1)));
        record.remove(&a.id, &at(103));
        assert_eq!(time_to_next_read(&record, &b.id, &at(103)), None);
    }
}
