//! [`Streaks`]: keeps a client that takes a lock in a loop from starving other clients (rule E12). It does no I/O and reads no clock.

use crate::types::mutex::locked;
use crate::{LockKey, Moment};
use lru::LruCache;
use std::sync::Mutex;
use std::time::Duration;

/// Every so many holds in a row, one is stretched. The simulation has only short loops.
const EVERY: u32 = if cfg!(test) { 4 } else { 64 };

/// A stretched hold lasts this many round trips, in which another client can read the record and join the queue.
const ROUND_TRIPS: u32 = 4;

const LONGEST_HOLD: Duration = Duration::from_secs(1);

/// Holds are in a row if they end within this time of each other.
const IN_A_ROW: Duration = Duration::from_secs(10);

/// The maximum number of keys.
const KEYS: usize = 4096;

/// For each recent key, the number of holds in a row, and the end of the last one.
#[derive(Debug)]
pub(super) struct Streaks(Mutex<LruCache<LockKey, (u32, Moment)>>);

impl Streaks {
    pub(super) fn new() -> Self {
        Self(Mutex::new(LruCache::unbounded()))
    }

    /// Counts a hold that is about to end, and returns how long it must have lasted.
    ///
    /// Every fourth stretched hold is twice as long, and so on. So a waiter with a much longer round trip gets its chance too, and all
    /// stretching together takes at most a sixteenth of a loop's time.
    pub(super) fn shortest_hold(&self, key: &LockKey, round_trip: Duration, now: Moment) -> Duration {
        let mut streaks = locked(&self.0);
        let before = streaks.get(key).filter(|(_, ended)| now.since(*ended) < IN_A_ROW);
        let count = before.map_or(1, |(count, _)| count.wrapping_add(1));
        streaks.put(key.clone(), (count, now));
        if streaks.len() > KEYS {
            streaks.pop_lru();
        }
        if count % EVERY != 0 {
            return Duration::ZERO;
        }
        round_trip.saturating_mul(ROUND_TRIPS << ((count / EVERY).trailing_zeros() / 2)).min(LONGEST_HOLD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loop_leaves_ever_longer_gaps_and_a_rare_caller_none() {
        let streaks = Streaks::new();
        let key = LockKey::new("k").unwrap();
        let hold = |now| streaks.shortest_hold(&key, Duration::from_millis(1), now).as_millis();
        let stretched: Vec<_> = (0..EVERY * 16).map(|_| hold(Moment::MIN)).filter(|millis| *millis > 0).collect();
        assert_eq!(stretched, [4, 4, 4, 8, 4, 4, 4, 8, 4, 4, 4, 8, 4, 4, 4, 16]);
        assert!((1..=EVERY * 2).all(|minute| hold(Moment::MIN + Duration::from_secs(60) * minute) == 0));
    }
}
