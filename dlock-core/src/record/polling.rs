//! Helpers for stores that can't notify waiters, such as HTTP services. They handle polling and clock readings.

use super::{ClockReading, StoreTime};
use crate::{
    Capabilities, Clock, Error, ErrorKind, InspectFields, Lifetime, Moment, Result, StoreUrl, TokenSurvives, Ttl,
    TtlRange, Wake,
};
use std::time::{Duration, SystemTime};

/// How often waiters read their record, and how accurate the store's clock is.
///
/// Declare the defaults of your store as a constant, and apply the parameters of the URL to them:
///
/// ```
/// use dlock_core::backend::record::Polling;
/// use std::time::Duration;
///
/// const DEFAULTS: Polling = Polling {
///     interval: Duration::from_millis(500),
///     clock_margin: Duration::from_secs(2),
///     granularity: Duration::from_millis(1_500),
/// };
/// let polling = DEFAULTS.with_url(&"mine://table?poll=1s".parse()?)?;
/// assert_eq!(polling.interval, Duration::from_secs(1));
/// # Ok::<(), dlock_core::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Polling {
    /// How long a waiter sleeps between two reads. Some stores charge for each read.
    pub interval: Duration,
    /// How much the clocks of the store's servers may differ: see
    /// [`RecordStore::clock_margin`](super::RecordStore::clock_margin).
    pub clock_margin: Duration,
    /// How much the time in a reply may differ from the store's clock. If the time comes from the `Date` HTTP header,
    /// set `granularity` to at least 1.5 s. The header has a resolution of one second, and the servers' clocks may
    /// differ. If the time in the header can be more than a second old, use a larger value.
    pub granularity: Duration,
}

/// How far a server's clock may be ahead of the correct time. A larger error can look like a clock jump (rule C2).
const CLOCK_DIFFERENCE: Duration = Duration::from_millis(250);
const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// The longest poll interval. A waiter must refresh its queue entry every 5 s, and jitter can make each interval 25%
/// longer.
const MAX_INTERVAL: Duration = Duration::from_secs(4);
const MAX_MARGIN: Duration = Duration::from_secs(3_600);
/// The minimum TTL, in poll intervals. A waiter must poll at least three times per TTL.
const POLLS_PER_TTL: u32 = 4;
/// An allowance for request and timer delays when a client takes over an expired lease.
const LATENESS: Duration = Duration::from_millis(200);

impl Polling {
    /// The URL parameters that [`with_url`](Self::with_url) reads.
    pub const PARAMETERS: [&str; 2] = ["poll", "clock_margin"];

    /// The [`max_queue`](super::RecordStore::max_queue) of a store that limits each record to one write per second.
    /// Each waiter writes to the record every 5 s. The store accepts five writes in that time, which is enough for
    /// three waiters and two lease renewals.
    pub const SLOW_MAX_QUEUE: usize = 3;

    /// Applies the parameters `poll` and `clock_margin` of a URL. The margin can't be smaller than the default.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`] if a parameter is not a duration, or is out of range.
    pub fn with_url(self, url: &StoreUrl) -> Result<Self> {
        let read = |name, default, min, max| {
            let value = url.duration(name)?.unwrap_or(default);
            if (min..=max).contains(&value) {
                return Ok(value);
            }
            let min = humantime::format_duration(min);
            let max = humantime::format_duration(max);
            let message = format!("the parameter {name} is out of range; use a duration from {min} to {max}");
            Err(Error::new(ErrorKind::InvalidConfig, message))
        };
        Ok(Self {
            interval: read("poll", self.interval, MIN_INTERVAL, MAX_INTERVAL)?,
            clock_margin: read("clock_margin", self.clock_margin, self.clock_margin, MAX_MARGIN)?,
            ..self
        })
    }

    const fn longest_pause(&self) -> Duration {
        self.interval.saturating_mul(5).checked_div(4).expect("4 is not zero")
    }

    /// Pauses for one poll interval, plus up to a quarter at random, so that clients do not poll at the same time.
    ///
    /// To implement [`RecordStore::wait_for_change`](super::RecordStore::wait_for_change), call `pause` and ignore the
    /// `at_most` parameter. Waiters then poll at least three times per TTL.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub async fn pause(&self, clock: &Clock) {
        clock.sleep(rand::random_range(self.interval..=self.longest_pause())).await;
    }

    /// The backend's capabilities with these settings, assuming that confirmed writes survive a restart of the store.
    pub const fn capabilities(&self) -> Capabilities {
        let min = self.interval.saturating_mul(POLLS_PER_TTL);
        Capabilities {
            shared: true,
            permits: true,
            fifo: true,
            wake: Wake::Poll(self.longest_pause()),
            ttl: TtlRange {
                min: if min.as_secs() < 1 { Duration::from_secs(1) } else { min },
                step: Duration::from_millis(1),
                max: Ttl::MAX_DURATION,
            },
            lifetime: Lifetime::Lease,
            expires_after_ttls: 1,
            lateness: self.granularity.saturating_mul(2).saturating_add(self.clock_margin).saturating_add(LATENESS),
            death_seen_within: None,
            token_survives: TokenSurvives { restart: true, data_loss: true },
            leases_survive_restart: true,
            fence_floor: true,
            shows: InspectFields { label: true, remaining: true, since: true, waiters: true },
        }
    }

    /// The capabilities for a store that limits each record to one write per second. The shortest TTL is 15 s,
    /// because shorter leases need more writes.
    pub const fn slow_capabilities(&self) -> Capabilities {
        let usual = self.capabilities();
        let min = if usual.ttl.min.as_secs() < 15 { Duration::from_secs(15) } else { usual.ttl.min };
        Capabilities { fifo: false, ttl: TtlRange { min, ..usual.ttl }, ..usual }
    }

    /// Creates a clock reading from the `Date` HTTP header of a reply. `None` if the date is before 1970.
    ///
    /// `sent` is the local time before the request was sent, and `received` the local time after the reply.
    ///
    /// The clock reading allows for skew between the service's servers.
    pub fn reading(&self, date: SystemTime, sent: Moment, received: Moment) -> Option<ClockReading> {
        let earliest = date.duration_since(SystemTime::UNIX_EPOCH).ok()?.checked_sub(CLOCK_DIFFERENCE)?;
        let micros = u64::try_from(earliest.as_micros()).ok()?;
        let at = StoreTime(micros);
        Some(ClockReading { at, granularity: self.granularity, unix_micros: micros, sent, received })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULTS: Polling = Polling {
        interval: Duration::from_millis(500),
        clock_margin: Duration::from_secs(2),
        granularity: Duration::from_millis(1_500),
    };

    #[test]
    fn capabilities_follow_the_settings() {
        let usual = DEFAULTS.capabilities();
        assert_eq!(usual.wake, Wake::Poll(Duration::from_millis(625)));
        assert_eq!((usual.ttl.min, usual.lateness), (Duration::from_secs(2), Duration::from_millis(5_200)));
        assert_eq!(DEFAULTS.slow_capabilities().ttl.min, Duration::from_secs(15));
        let quick = DEFAULTS.with_url(&"mine:?poll=50ms&clock_margin=3s".parse().unwrap()).unwrap().capabilities();
        assert_eq!((quick.ttl.min, quick.lateness), (Duration::from_secs(1), Duration::from_millis(6_200)));
    }

    #[test]
    fn parameters_out_of_range_are_refused() {
        for (url, word) in [
            ("mine:?poll=1ms", "10ms to 4s"),
            ("mine:?poll=5s", "10ms to 4s"),
            ("mine:?clock_margin=1s", "2s to 1h"),
            ("mine:?poll=soon", "duration"),
        ] {
            let error = DEFAULTS.with_url(&url.parse().unwrap()).unwrap_err();
            assert!(error.kind() == ErrorKind::InvalidConfig && error.to_string().contains(word), "{url}: {error}");
        }
    }
}
