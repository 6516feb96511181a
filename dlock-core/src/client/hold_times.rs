//! [`HoldTimes`]: how long each kind of lock is usually held.

use crate::LockKey;
use crate::types::key::parts_of;
use crate::types::mutex::locked;
use foldhash::fast::FixedState;
use lru::LruCache;
use std::hash::{BuildHasher, Hash, Hasher};
use std::num::NonZeroUsize;
use std::sync::Mutex;
use std::time::Duration;

/// The number of kinds that a client can remember.
const KINDS: NonZeroUsize = NonZeroUsize::new(1024).expect("it is not zero");
/// A kind has no usual time before this many holds have ended.
const LEAST_SAMPLES: u8 = 8;
/// A hold is stuck if it lasts this many times longer than usual.
const FACTOR: u32 = 10;
/// Shorter holds count as this long, so that no hold is stuck within a second.
const SHORTEST: Duration = Duration::from_millis(100);

pub(crate) struct HoldTimes(Mutex<LruCache<HoldKind, Usual>>);

/// The hash of a group's name, or of a key without its ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct HoldKind(u64);

impl HoldKind {
    pub(crate) fn of(key: &LockKey, group: Option<&str>) -> Self {
        let mut hasher = FixedState::default().build_hasher();
        match group {
            Some(_) => group.hash(&mut hasher),
            None => parts_of(key.as_str()).for_each(|part| part.hash(&mut hasher)),
        }
        Self(hasher.finish())
    }
}

#[derive(Default)]
struct Usual {
    samples: u8,
    time: Duration,
}

impl HoldTimes {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(LruCache::new(KINDS)))
    }

    /// Learns from a hold that has ended. Every release comes here, so it rather loses a sample than waits for another
    /// thread.
    pub(crate) fn record(&self, kind: HoldKind, held: Duration) {
        let Ok(mut kinds) = self.0.try_lock() else { return };
        let Usual { samples, time } = kinds.get_or_insert_mut(kind, Usual::default);
        let held = held.max(SHORTEST);
        // The usual time rises quickly and falls slowly, so that it stays near the longer holds. One stuck hold raises
        // it only a little.
        *time = match held > *time {
            _ if *samples < LEAST_SAMPLES => held.max(*time),
            true => *time + (held.min(*time * FACTOR) - *time) / 4,
            false => *time - (*time - held) / 256,
        };
        *samples = samples.saturating_add(1);
    }

    /// How long a hold of this kind usually lasts at most, and after how long it is stuck. `None` if too few holds have
    /// ended.
    pub(crate) fn usual_and_limit(&self, kind: HoldKind) -> Option<(Duration, Duration)> {
        let usual = locked(&self.0).get(&kind).filter(|usual| usual.samples >= LEAST_SAMPLES)?.time;
        Some((usual, usual * FACTOR))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn kind(key: &str) -> HoldKind {
        HoldKind::of(&LockKey::new(key).unwrap(), None)
    }

    fn limit(hold_times: &HoldTimes, key: &str) -> Option<Duration> {
        hold_times.usual_and_limit(kind(key)).map(|(_, limit)| limit)
    }

    #[test]
    fn limit_is_known_after_eight_holds_and_follows_the_longer_ones() {
        let hold_times = HoldTimes::new();
        for number in 0..8 {
            assert_eq!(limit(&hold_times, "invoices/1"), None);
            hold_times.record(kind(&format!("invoices/{number}")), Duration::from_millis(3));
        }
        assert_eq!((limit(&hold_times, "invoices/77"), limit(&hold_times, "reports/77")), (Some(SECOND), None));
        hold_times.record(kind("invoices/1"), SECOND * 3600);
        assert!(limit(&hold_times, "invoices/1").unwrap() < SECOND * 4, "one stuck hold hides the next");
        for number in 0..400 {
            hold_times.record(kind("invoices/1"), if number % 20 == 0 { SECOND * 5 } else { Duration::ZERO });
        }
        assert!(limit(&hold_times, "invoices/1").unwrap() > SECOND * 10, "every twentieth hold counts as stuck");
    }

    #[test]
    fn frequent_kind_survives_keys_that_never_repeat() {
        let hold_times = HoldTimes::new();
        for number in 0..200_000_u32 {
            let name: String = number.to_string().bytes().map(|digit| char::from(digit - b'0' + b'g')).collect();
            hold_times.record(kind(&format!("users/{name}")), SECOND * 60);
            if number % 100 == 0 {
                hold_times.record(kind("report"), SECOND);
            }
        }
        assert_eq!(limit(&hold_times, "report"), Some(SECOND * 10));
    }
}
