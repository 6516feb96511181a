//! [`OnceAMinute`]: keeps a repeated warning from flooding the log.

use crate::Moment;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Lets the first event pass, and then one per minute.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct OnceAMinute {
    quiet_until: AtomicU64,
}

impl OnceAMinute {
    pub(crate) const fn new() -> Self {
        Self { quiet_until: AtomicU64::new(0) }
    }

    /// Returns whether the caller logs this event. If so, the next minute is quiet.
    pub fn pass(&self, now: Moment) -> bool {
        let next = |quiet_until| (now.as_nanos() >= quiet_until).then(|| (now + Duration::from_secs(60)).as_nanos());
        self.quiet_until.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_event_passes_and_then_one_per_minute() {
        let warning = OnceAMinute::new();
        let passes = |second: &u64| warning.pass(Moment::MIN + Duration::from_secs(*second));
        assert_eq!((5..150).filter(passes).collect::<Vec<_>>(), [5, 65, 125]);
    }
}
