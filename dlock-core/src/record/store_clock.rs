//! [`StoreClock`]: estimates the time on the store's clock.

use crate::{Clock, Moment, Ttl};
use serde::{Deserialize, Serialize};
use std::time::{Duration, SystemTime};

/// A time on the store's clock, in microseconds since an arbitrary but fixed starting point.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StoreTime(pub u64);

impl std::ops::Add<Duration> for StoreTime {
    type Output = StoreTime;
    fn add(self, duration: Duration) -> StoreTime {
        StoreTime(self.0.saturating_add(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)))
    }
}

impl StoreTime {
    /// The duration since `earlier`, or zero if `earlier` is later.
    pub fn since(self, earlier: StoreTime) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

/// A reading of the store's clock, taken between `sent` and `received`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ClockReading {
    /// The time on the store's clock, rounded down.
    pub at: StoreTime,
    /// The maximum rounding error in `at`, for example one second if the clock shows only whole seconds.
    pub granularity: Duration,
    /// The store's wall clock, in microseconds since the Unix epoch. Fencing tokens are derived from this time. In
    /// most stores, `unix_micros` equals `at`.
    pub unix_micros: u64,
    /// The local time before the request was sent.
    pub sent: Moment,
    /// The local time after the reply was received.
    pub received: Moment,
}

impl ClockReading {
    /// Reads the clock of this machine, for a store that only this machine uses.
    pub fn of_this_machine(clock: &Clock) -> Self {
        let now = clock.now();
        let unix = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Self {
            at: StoreTime(now.as_nanos() / 1000),
            granularity: Duration::from_micros(1),
            unix_micros: u64::try_from(unix.as_micros()).unwrap_or(u64::MAX),
            sent: now,
            received: now,
        }
    }
}

/// The current time on the store's clock, which is between `earliest` and `latest`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct StoreNow {
    /// A lower bound on the clock's current time.
    pub earliest: StoreTime,
    /// An upper bound on the clock's current time.
    pub latest: StoreTime,
    /// `latest` in microseconds since the Unix epoch.
    pub unix_micros: u64,
}

/// Estimates the time on the store's clock from earlier readings and the local clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct StoreClock {
    estimate: Option<Estimate>,
    jumped: Option<Moment>,
    /// How far the recent jumps may have moved the clock forward, in total.
    leap: Duration,
}

/// An estimate of the difference between the store's clock and the local clock, in microseconds. The true difference
/// lies between `low` and `high`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Estimate {
    low: i128,
    high: i128,
    /// The number to add to a [`StoreTime`] to get microseconds since the Unix epoch.
    unix: i128,
    /// The local time of this estimate. The clocks may have drifted further apart since then.
    at: Moment,
}

/// The maximum drift between two clocks, in microseconds per second.
const DRIFT_PPM: i128 = 500;

fn micros(moment: Moment) -> i128 {
    i128::from(moment.as_nanos() / 1000)
}

fn store_time(micros: i128) -> StoreTime {
    StoreTime(u64::try_from(micros.max(0)).unwrap_or(u64::MAX))
}

/// How far two clocks can drift apart between `from` and `to`, in microseconds. The result is rounded up so that small
/// amounts of drift are not lost.
fn drift(from: Moment, to: Moment) -> i128 {
    ((micros(to) - micros(from)).max(0) * DRIFT_PPM + 999_999) / 1_000_000
}

impl Estimate {
    fn widened_to(self, now: Moment) -> Self {
        let drift = drift(self.at, now);
        Self { low: self.low - drift, high: self.high + drift, at: self.at.max(now), ..self }
    }
}

impl StoreClock {
    // Rules C1, C2.
    /// Improves the estimate with a new reading. If the clock reading is outside the estimated range, the store's clock
    /// has jumped or a different server has replied. The estimate is then reset.
    pub fn observe(&mut self, reading: &ClockReading) {
        let shown = i128::from(reading.at.0);
        let granularity = i128::try_from(reading.granularity.as_micros()).unwrap_or(i128::MAX);
        // Widen the range by one microsecond at each end, because `micros` rounds down. Also allow for clock drift
        // while the request was in flight.
        let low = shown - micros(reading.received) - 1;
        let high = shown + granularity - micros(reading.sent) + drift(reading.sent, reading.received) + 1;
        let unix = i128::from(reading.unix_micros) - shown;
        let new = Estimate { low, high, unix, at: reading.received };
        self.estimate = Some(match self.estimate.map(|known| known.widened_to(reading.received)) {
            None => new,
            Some(known) if known.low <= high && low <= known.high => {
                Estimate { low: known.low.max(low), high: known.high.min(high), unix, at: known.at }
            }
            Some(known) => {
                let earlier = self.leap_within(Ttl::MAX_DURATION * 2, reading.received).unwrap_or_default();
                self.leap = earlier + store_time(high - known.low).since(StoreTime(0));
                self.jumped = Some(reading.received);
                new
            }
        });
    }

    /// The time on the store's clock. `None` before the first reading.
    pub fn now(&self, now: Moment) -> Option<StoreNow> {
        let estimate = self.estimate?.widened_to(now);
        let earliest = micros(now) + estimate.low;
        let latest = micros(now) + estimate.high + 1;
        let unix_micros = store_time(latest + estimate.unix).0;
        Some(StoreNow { earliest: store_time(earliest), latest: store_time(latest), unix_micros })
    }

    /// Whether the store's clock has jumped recently, that is, less than `within` ago.
    pub fn jumped_within(&self, within: Duration, now: Moment) -> bool {
        self.jumped.is_some_and(|jump| now.since(jump) < within)
    }

    /// If the clock has jumped recently, returns how far it may have moved forward.
    pub(super) fn leap_within(&self, within: Duration, now: Moment) -> Option<Duration> {
        self.jumped_within(within, now).then_some(self.leap)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Moment {
        Moment::from_nanos(millis * 1_000_000)
    }

    fn reading(shown_ms: u64, granularity_ms: u64, sent: u64, received: u64) -> ClockReading {
        ClockReading {
            at: StoreTime(shown_ms * 1000),
            granularity: Duration::from_millis(granularity_ms),
            unix_micros: shown_ms * 1000,
            sent: at(sent),
            received: at(received),
        }
    }

    #[test]
    fn estimate_widens_between_readings_in_quick_succession() {
        let mut clock = StoreClock::default();
        clock.observe(&reading(1_000, 0, 0, 0));
        // Simulate ten seconds in which the client sends a request every millisecond. Each reply takes 0.1 s, which is
        // too slow to improve the clock estimate.
        for millis in 1..=10_000 {
            clock.observe(&reading(1_000 + millis, 0, millis - 1, millis + 100));
        }
        let now = clock.now(at(10_100)).unwrap();
        assert!(now.latest.since(now.earliest) >= Duration::from_millis(10), "{now:?}");
    }

    #[test]
    fn readings_narrow_the_estimate_and_time_widens_it() {
        let mut clock = StoreClock::default();
        assert_eq!(clock.now(at(0)), None);
        clock.observe(&reading(5_000, 1_000, 1_000, 1_100));
        let coarse = clock.now(at(1_100)).unwrap();
        assert!(coarse.earliest <= StoreTime(5_000_000) && coarse.latest >= StoreTime(6_100_000));
        clock.observe(&reading(5_000, 1_000, 1_900, 1_901));
        let finer = clock.now(at(1_901)).unwrap();
        assert!(finer.latest.since(finer.earliest) < Duration::from_millis(310), "{finer:?}");
        let later = clock.now(at(101_901)).unwrap();
        assert!(later.latest.since(later.earliest) >= finer.latest.since(finer.earliest) + Duration::from_millis(100));
        assert!(!clock.jumped_within(Duration::MAX, at(1_901)));
    }

    #[test]
    fn reading_that_contradicts_the_estimate_is_a_jump() {
        for shown in [1_000, 300_000] {
            let mut clock = StoreClock::default();
            clock.observe(&reading(100_000, 1, 1_000, 1_001));
            clock.observe(&reading(shown, 1, 2_000, 2_001));
            assert!(clock.jumped_within(Duration::from_secs(1), at(2_500)));
            assert!(!clock.jumped_within(Duration::from_secs(1), at(3_500)));
            let now = clock.now(at(2_001)).unwrap();
            assert!(now.earliest <= StoreTime(shown * 1000 + 1_000) && now.latest >= StoreTime(shown * 1000));
        }
    }
}
