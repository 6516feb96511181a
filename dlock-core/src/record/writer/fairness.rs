//! [`Fairness`]: a client that keeps writing a record pauses, or it would win every compare-and-swap (rule E12).

use crate::Moment;
use std::time::Duration;

/// A client pauses after this many writes without a break, if anybody else uses the record.
const CONTENDED_WRITES: u32 = 8;
/// The same for a single task that seems to be alone. A client that never gets a write through leaves no trace.
const LONE_WRITES: u32 = 128;
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// A *streak* is a client's writes without a break. A break is a pause, as long a silence, or another client's write.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Fairness {
    writes: u32,
    is_contended: bool,
    /// The streaks since another client has written.
    streaks: u32,
    last_write: Moment,
}

impl Fairness {
    pub(super) fn new(is_contended: bool) -> Self {
        Self { writes: 0, is_contended, streaks: 1, last_write: Moment::MIN }
    }

    /// In two round trips, another client can read the record and write it. Every fourth pause is twice as long, and so
    /// on, so that a distant client gets its chance too.
    fn pause(&self, round_trip: Duration) -> Duration {
        round_trip.saturating_mul(2 << (self.streaks.trailing_zeros() / 2)).min(LONGEST_PAUSE.max(round_trip * 2))
    }

    fn end_streak(&mut self) {
        *self = Self { streaks: self.streaks.wrapping_add(1), last_write: self.last_write, ..Self::new(false) };
    }

    /// Counts a write that has ended `now`. `users` is the number of acquisitions that want the record.
    pub(super) fn count(&mut self, sent: Moment, now: Moment, round_trip: Duration, users: usize) {
        if self.writes > 0 && sent.since(self.last_write) >= self.pause(round_trip) {
            self.end_streak();
        }
        self.last_write = now;
        self.writes = self.writes.saturating_add(1);
        self.is_contended |= users > 1;
    }

    /// Returns the pause that is due now. After a write that has queued a waiter, it is put off by one write, which may
    /// be that of a waiter that gives up.
    pub(super) fn take_pause(&mut self, round_trip: Duration, has_queued: bool) -> Duration {
        let limit = if self.is_contended { CONTENDED_WRITES } else { LONE_WRITES };
        if self.writes < limit + u32::from(has_queued) {
            return Duration::ZERO;
        }
        let pause = self.pause(round_trip);
        self.end_streak();
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(1);

    /// Returns the pauses of a loop in round trips, each with the number of the write before it.
    fn pauses(writes: u32, users: usize, hold: Duration) -> Vec<(u32, u128)> {
        let mut fairness = Fairness::new(false);
        let mut sent = Moment::MIN;
        let mut pauses = Vec::new();
        for write in 1..=writes {
            fairness.count(sent, sent + ROUND_TRIP, ROUND_TRIP, users);
            let pause = fairness.take_pause(ROUND_TRIP, false);
            sent = sent + ROUND_TRIP + pause.max(hold);
            pauses.push((write, pause.as_millis()));
        }
        pauses.retain(|(_, pause)| *pause > 0);
        pauses
    }

    #[test]
    fn loop_leaves_ever_longer_pauses() {
        let lengths: Vec<_> = pauses(16 * 8, 2, Duration::ZERO).into_iter().map(|(_, pause)| pause).collect();
        assert_eq!(lengths, [2, 2, 2, 4, 2, 2, 2, 4, 2, 2, 2, 4, 2, 2, 2, 8]);
        assert_eq!(pauses(300, 1, Duration::ZERO), [(128, 2), (256, 2)]);
    }

    #[test]
    fn holds_count_as_the_pauses_that_they_outlast() {
        assert_eq!(pauses(30, 2, ROUND_TRIP * 5), [(23, 8)]);
        assert_eq!(pauses(100_000, 2, LONGEST_PAUSE), []);
    }
}
