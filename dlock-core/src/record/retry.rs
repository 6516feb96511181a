//! [`Retries`]: decides whether and when an update writes again. It does no I/O and reads no clock.

use super::Snapshot;
use crate::Moment;
use std::time::Duration;

/// How long conflicting updates are retried without backoff. Under contention, immediate retries succeed more often.
const NO_PAUSE: Duration = Duration::from_millis(20);

/// An update restarts its [`NO_PAUSE`] period whenever the lock gets a new exclusive holder, but only until the update has had this
/// many conflicts. The limit exists because some stores charge for each failed write.
const QUICK_RETRIES: u32 = 16;

/// The maximum pause after a conflict. If the store is slow, the pause can be longer: see `SLOW_PAUSE`.
pub(super) const MAX_PAUSE: Duration = Duration::from_millis(100);

/// On a slow store, the pause after a conflict may exceed `MAX_PAUSE`. The limit is then the duration of the last write times this
/// factor. With shorter pauses, nearly all writes to an overloaded store would conflict, and the holder could not renew its lease in
/// time.
const SLOW_PAUSE: u32 = 4;

/// The longest pause after the store has throttled a write.
const THROTTLED_PAUSE: Duration = Duration::from_millis(250);

/// After this many conflicts, an update shares no further batch. The first conflict may only show that the cache is outdated, as it is at
/// each renewal of a lock with waiters.
const SHARED_ATTEMPTS: u32 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Acquire the lock with this TTL, or refresh a queue entry.
    Acquire(Duration),
    /// Like `Acquire`, for one of many locks.
    BulkAcquire(Duration),
    /// Release one of many locks.
    BulkRelease,
    /// Renew a lease that has this TTL.
    Renew(Duration),
    Release {
        /// Whether other tasks of this client probably want the lock.
        is_still_wanted: bool,
    },
    /// Remove a holder or a waiter.
    Remove,
    /// Cancel an acquire request that may still be in flight. The client writes the record even if it is unchanged, to force a new
    /// version. If the acquire request arrives later, the store refuses it, because the request expects the old version (rule R3).
    Withdraw,
}

impl Purpose {
    pub(super) fn is_bulk(self) -> bool {
        matches!(self, Self::BulkAcquire(_) | Self::BulkRelease)
    }
}

/// What one update has met so far. `V` is the version of a record.
pub(super) struct Retries<V> {
    pub(super) purpose: Purpose,
    begun: Moment,
    /// No attempt begins after this moment.
    last_try: Moment,
    pub(super) answer_by: Moment,
    conflicts: u32,
    was_throttled: bool,
    /// The token of the last exclusive lease, and when this update first saw it.
    last_holder: (u64, Moment),
    /// The version that the last refused write expected, if the store had reported that version.
    refused: Option<Option<V>>,
    /// Whether another client has really changed the record.
    pub(super) others_write: bool,
}

impl<V: Clone + PartialEq> Retries<V> {
    pub(super) fn new(purpose: Purpose, begun: Moment, last_try: Moment, answer_by: Moment) -> Self {
        let (conflicts, was_throttled, refused, others_write) = Default::default();
        Self {
            purpose,
            begun,
            last_try,
            answer_by,
            conflicts,
            was_throttled,
            last_holder: (0, begun),
            refused,
            others_write,
        }
    }

    pub(super) fn is_first_write(&self) -> bool {
        self.conflicts == 0 && !self.was_throttled
    }

    pub(super) fn may_share(&self) -> bool {
        self.conflicts < SHARED_ATTEMPTS
    }

    pub(super) fn is_over(&self, now: Moment) -> bool {
        now >= self.last_try
    }

    /// An attempt begins with this record. `was_read` is `false` if it comes from the cache.
    pub(super) fn begin(&mut self, snapshot: &Snapshot<V>, was_read: bool, now: Moment) {
        self.others_write |= was_read && self.refused.as_ref().is_some_and(|refused| *refused != snapshot.version);
        if snapshot.record.last_exclusive != self.last_holder.0 && self.conflicts < QUICK_RETRIES {
            self.last_holder = (snapshot.record.last_exclusive, now);
        }
    }

    /// The write that was sent at `sent` has met a conflict. Returns the longest pause before the next attempt, if it needs one.
    pub(super) fn conflict(
        &mut self,
        expected: Option<V>,
        was_read: bool,
        sent: Moment,
        now: Moment,
    ) -> Option<Duration> {
        self.conflicts += 1;
        self.refused = was_read.then_some(expected);
        // Renewals and releases retry immediately, so that they usually win against competing updates (rule E7).
        let may_pause = !matches!(self.purpose, Purpose::Renew(_) | Purpose::Release { .. } | Purpose::BulkRelease);
        // Measure from the last hand-over. A recent hand-over shows that holders can still write, so this client need not pause.
        let elapsed = now.since(self.last_holder.1);
        let longest = MAX_PAUSE.max(now.since(sent) * SLOW_PAUSE);
        // Leave time for several more attempts.
        (may_pause && was_read && elapsed >= NO_PAUSE).then(|| elapsed.min(longest).min(self.answer_by.since(now) / 4))
    }

    /// The store has throttled a write. Returns the pause, at most `backoff`, and whether the record is still worth a write after it.
    /// Returns `None` early enough for the caller to get the store's error instead of a timeout.
    pub(super) fn throttled(&mut self, backoff: Duration, now: Moment) -> Option<(Duration, bool)> {
        self.was_throttled = true;
        let pause = backoff.min(THROTTLED_PAUSE);
        // Another client may change the record during a long pause. A conflict is expensive if the store takes one write per second.
        let is_current = pause < THROTTLED_PAUSE / 2;
        (now + pause < self.begun + self.answer_by.since(self.begun) * 3 / 4).then_some((pause, is_current))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Record;

    fn at(millis: u64) -> Moment {
        Moment::MIN + Duration::from_millis(millis)
    }

    fn held_with(token: u64) -> Snapshot<u64> {
        Snapshot::new(Some((token, Record { last_exclusive: token, ..Record::default() })), None)
    }

    /// Returns the pause in milliseconds after an attempt of one millisecond at `millis`, while the holder has this token.
    fn pause(retries: &mut Retries<u64>, token: u64, millis: u64) -> Option<u128> {
        retries.begin(&held_with(token), true, at(millis));
        retries.conflict(Some(token), true, at(millis), at(millis + 1)).map(|pause| pause.as_millis())
    }

    #[test]
    fn only_an_acquire_request_pauses_and_only_while_the_lock_stands_still() {
        let mut acquire = Retries::new(Purpose::Acquire(Duration::MAX), at(0), at(4_000), at(5_000));
        let pauses =
            [(1, 0), (1, 29), (2, 60), (2, 999), (2, 4_959)].map(|(token, millis)| pause(&mut acquire, token, millis));
        assert_eq!(pauses, [None, Some(30), None, Some(100), Some(10)]);
        assert!(acquire.others_write && acquire.is_over(at(4_000)) && !acquire.may_share());
        let mut renewal = Retries::new(Purpose::Renew(Duration::MAX), at(0), at(5_000), at(5_000));
        assert_eq!([0, 999].map(|millis| pause(&mut renewal, 1, millis)), [None, None]);
        assert!(!renewal.others_write, "the version has not changed");
    }

    #[test]
    fn throttled_update_stops_before_its_time_limit() {
        let mut retries = Retries::<u64>::new(Purpose::Remove, at(0), at(4_000), at(4_000));
        let millis = Duration::from_millis;
        assert_eq!(retries.throttled(millis(10), at(0)), Some((millis(10), true)));
        assert_eq!(retries.throttled(millis(900), at(2_000)), Some((THROTTLED_PAUSE, false)));
        assert_eq!((retries.throttled(millis(900), at(2_800)), retries.is_first_write()), (None, false));
    }
}
