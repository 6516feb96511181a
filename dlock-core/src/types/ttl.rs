//! [`Ttl`]: how long a lease lasts without a renewal.

use crate::Error;
use std::fmt;
use std::time::Duration;

/// How long a lease lasts without a renewal: 10 ms to 24 h, rounded up to whole milliseconds.
///
/// Some stores support only part of this range: see [`Capabilities::ttl`](crate::Capabilities::ttl).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ttl(Duration);

impl Ttl {
    /// The shortest TTL.
    pub const MIN: Ttl = Ttl(Duration::from_millis(10));
    /// The longest TTL.
    pub const MAX: Ttl = Ttl(Self::MAX_DURATION);
    /// The longest TTL, as a duration.
    pub const MAX_DURATION: Duration = Duration::from_secs(24 * 60 * 60);
    /// The default: 30 seconds.
    pub const DEFAULT: Ttl = Ttl(Duration::from_secs(30));

    /// Creates a TTL, rounded up to whole milliseconds.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the duration is not between [`Ttl::MIN`] and [`Ttl::MAX`].
    pub fn new(ttl: Duration) -> Result<Self, Error> {
        if ttl < Self::MIN.0 || ttl > Self::MAX.0 {
            let message = format!("a TTL of {} is out of range; use {} to {}", Self(ttl), Self::MIN, Self::MAX);
            return Err(Error::invalid_config(message));
        }
        Ok(Self(round_up(ttl, Duration::from_millis(1))))
    }

    /// A TTL that may be above the longest one.
    pub(crate) fn unchecked(ttl: Duration) -> Self {
        Self(ttl)
    }

    /// The TTL as a duration.
    pub fn get(self) -> Duration {
        self.0
    }

    /// The TTL in milliseconds.
    pub fn as_millis(self) -> u64 {
        u64::try_from(self.0.as_millis()).unwrap_or(u64::MAX)
    }

    /// This TTL, rounded up to a multiple of `step`.
    #[must_use]
    pub fn rounded_up_to(self, step: Duration) -> Self {
        Self(round_up(self.0, step))
    }
}

fn round_up(value: Duration, step: Duration) -> Duration {
    // Each call for a lock comes here, and a division of 128 bits is slow.
    let [value, step] = [value, step].map(|time| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
    Duration::from_nanos(value.checked_next_multiple_of(step.max(1)).unwrap_or(u64::MAX))
}

impl Default for Ttl {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl fmt::Debug for Ttl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl fmt::Display for Ttl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_duration(self.0).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ttl_is_checked_and_rounded_up() {
        assert!(Ttl::new(Duration::ZERO).is_err());
        assert!(Ttl::new(Duration::from_secs(90_000)).is_err());
        let ttl = Ttl::new(Duration::from_micros(10_001)).unwrap();
        assert_eq!(ttl.get(), Duration::from_millis(11));
        assert_eq!(ttl.rounded_up_to(Duration::from_secs(1)).get(), Duration::from_secs(1));
    }
}
