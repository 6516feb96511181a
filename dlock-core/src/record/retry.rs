//! [`Retries`]: decides whether and when an update writes again. It does no I/O and reads no clock.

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
pub(super) enum ChangeKind {
    /// Acquire the lock with this TTL, or refresh a queue entry.
    Acquire(Duration),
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

impl ChangeKind {
    /// The TTL that the update writes. `None` if it only removes an entry.
    pub(super) fn ttl(self) -> Option<Duration> {
        match self {
            Self::Acquire(ttl) | Self::Renew(ttl) => Some(ttl),
            Self::Release { .. } | Self::Remove | Self::Withdraw => None,
        }
    }
}

/// What an attempt knows of the record that it changes.
#[derive(Clone)]
pub(super) struct Basis<V> {
    pub(super) version: Option<V>,
    pub(super) last_exclusive: u64,
    /// `false` if the record comes from the cache.
    pub(super) was_read: bool,
    /// Just before the client computed the expiry times and sent the write.
    pub(super) sent: Moment,
}

/// What one update has met so far. `V` is the version of a record.
pub(super) struct Retries<V> {
    purpose: ChangeKind,
    begun: Moment,
    /// No attempt begins after this moment.
    last_try: Moment,
    answer_by: Moment,
    conflicts: u32,
    pub(super) was_throttled: bool,
    /// The token of the last exclusive lease, and when this update first saw it.
    last_holder: (u64, Moment),
    /// The version that the last refused write expected, if the store had reported that version.
    refused: Option<Option<V>>,
    /// Whether another client has really changed the record.
    pub(super) others_write: bool,
}

impl<V: Clone + PartialEq> Retries<V> {
    pub(super) fn new(purpose: ChangeKind, begun: Moment, last_try: Moment, answer_by: Moment) -> Self {
        Self {
            purpose,
            begun,
            last_try,
            answer_by,
            conflicts: 0,
            was_throttled: false,
            last_holder: (0, begun),
            refused: None,
            others_write: false,
        }
    }

    pub(super) fn may_share(&self) -> bool {
        self.conflicts < SHARED_ATTEMPTS
    }

    pub(super) fn is_over(&self, now: Moment) -> bool {
        now >= self.last_try
    }

    /// An attempt has begun with this record.
    pub(super) fn begin(&mut self, basis: &Basis<V>) {
        self.others_write |= basis.was_read && self.refused.as_ref().is_some_and(|refused| *refused != basis.version);
        if basis.last_exclusive != self.last_holder.0 && self.conflicts < QUICK_RETRIES {
            self.last_holder = (basis.last_exclusive, basis.sent);
        }
    }

    /// The write has met a conflict. Returns the longest pause before the next attempt, if it needs one.
    pub(super) fn conflict(&mut self, basis: Basis<V>, now: Moment) -> Option<Duration> {
        let Basis { version: expected, was_read, sent, .. } = basis;
        self.conflicts += 1;
        self.refused = was_read.then_some(expected);
        // Renewals and releases retry immediately, so that they usually win against competing updates (rule E7).
        let may_pause = !matches!(self.purpose, ChangeKind::Renew(_) | ChangeKind::Release { .. });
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

    fn at(millis: u64) -> Moment {
        Moment::MIN + Duration::from_millis(millis)
    }

    /// Returns the pause in milliseconds after an attempt of one millisecond at `millis`, while the holder has this token.
    fn pause(retries: &mut Retries<u64>, token: u64, millis: u64) -> Option<u128> {
        let basis = Basis { version: Some(token), last_exclusive: token, was_read: true, sent: at(millis) };
        retries.begin(&basis);
        retries.conflict(basis, at(millis + 1)).map(|pause| pause.as_millis())
    }

    #[test]
    fn only_an_acquire_request_pauses_and_only_while_the_lock_stands_still() {
        let mut acquire = Retries::new(ChangeKind::Acquire(Duration::MAX), at(0), at(4_000), at(5_000));
        let pauses =
            [(1, 0), (1, 29), (2, 60), (2, 999), (2, 4_959)].map(|(token, millis)| pause(&mut acquire, token, millis));
        assert_eq!(pauses, [None, Some(30), None, Some(100), Some(10)]);
        assert!(acquire.others_write && acquire.is_over(at(4_000)) && !acquire.may_share());
        let mut renewal = Retries::new(ChangeKind::Renew(Duration::MAX), at(0), at(5_000), at(5_000));
        assert_eq!([0, 999].map(|millis| pause(&mut renewal, 1, millis)), [None, None]);
        assert!(!renewal.others_write, "the version has not changed");
    }

    #[test]
    fn throttled_update_stops_before_its_time_limit() {
        let mut retries = Retries::<u64>::new(ChangeKind::Remove, at(0), at(4_000), at(4_000));
        let millis = Duration::from_millis;
        assert_eq!(retries.throttled(millis(10), at(0)), Some((millis(10), true)));
        assert_eq!(retries.throttled(millis(900), at(2_000)), Some((THROTTLED_PAUSE, false)));
        assert_eq!((retries.throttled(millis(900), at(2_800)), retries.was_throttled), (None, true));
    }
}
