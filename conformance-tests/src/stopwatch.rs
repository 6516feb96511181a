//! [`Stopwatch`]: checks time limits, and allows for the delays of an overloaded machine.

use crate::delay::DELAY;
use crate::unchecked::too_busy;
use dlock_core::{Clock, Moment, locked};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

/// The first use starts the measuring thread.
static NAPS: LazyLock<Mutex<Naps>> = LazyLock::new(|| {
    std::thread::spawn(|| {
        loop {
            std::thread::sleep(NAP);
            locked(&NAPS).begin_next(Instant::now());
        }
    });
    Mutex::new(Naps { stalled: Duration::ZERO, began: Instant::now() })
});

/// If the measuring thread sleeps for longer than this, the process had to wait for a CPU.
const NAP: Duration = Duration::from_millis(5);
/// How many times a single call may have to wait for a CPU, either in this process or in the store.
const WAITS_PER_CALL: u32 = 4;
/// How late a timer may fire even on an idle machine.
const TIMER_SLACK: Duration = Duration::from_millis(1);
/// A call that waited for a CPU passes if it exceeds its limit by at most this time, plus a quarter of the limit.
const MOST_FORGIVEN: Duration = Duration::from_millis(250);

/// What the measuring thread has seen.
struct Naps {
    /// How late the finished naps were in total.
    stalled: Duration,
    /// When the current nap began.
    began: Instant,
}

impl Naps {
    /// Includes the current nap, because a case may ask after a stall before the measuring thread has woken.
    fn stalled(&self, now: Instant) -> Duration {
        self.stalled + now.duration_since(self.began).saturating_sub(NAP + TIMER_SLACK)
    }

    fn begin_next(&mut self, now: Instant) {
        *self = Self { stalled: self.stalled(now), began: now };
    }
}

/// How long this process has waited for a CPU so far.
fn stalled() -> Duration {
    locked(&NAPS).stalled(Instant::now())
}

/// Measures how long an operation takes, excluding the time spent waiting for a CPU.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stopwatch {
    start: Moment,
    stalled: Duration,
}

impl Stopwatch {
    pub(crate) fn start() -> Self {
        Self { start: Clock::system().now(), stalled: stalled() }
    }

    /// Estimates how much time was lost to a busy CPU since the stopwatch started. The estimate errs on the high side.
    pub(crate) fn stalled(&self) -> Duration {
        WAITS_PER_CALL * stalled().saturating_sub(self.stalled)
    }

    /// Whether this machine was busy enough to make a call fail.
    pub(crate) fn excuses_a_failure(&self) -> bool {
        self.stalled() > Clock::system().now().since(self.start) / 2
    }

    /// Fails the test case if the operation took longer than `limit`. `ended` is the operation's end time.
    ///
    /// If only a long wait for a CPU can explain the delay, the check proves nothing, and the case counts as ignored.
    pub(crate) fn check(&self, limit: Duration, ended: Moment, what: &str) {
        let took = ended.since(self.start).saturating_sub(self.stalled());
        assert!(took <= limit, "{DELAY}{what} took {took:.1?}, and at most {limit:.1?} is allowed");
        let took = ended.since(self.start);
        if took > limit + limit / 4 + MOST_FORGIVEN {
            too_busy(format!("{what} took {took:.1?}, and at most {limit:.1?} is allowed"));
        }
    }

    /// Fails the test case if the operation took longer than `limit`. Call this method as soon as the operation has ended.
    pub(crate) fn check_now(&self, limit: Duration, what: &str) {
        self.check(limit, Clock::system().now(), what);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_counts_once_and_before_the_measuring_thread_wakes() {
        let (began, stall) = (Instant::now(), Duration::from_secs(1));
        let mut naps = Naps { stalled: Duration::ZERO, began };
        let resumed = began + NAP + TIMER_SLACK + stall;
        assert_eq!(naps.stalled(resumed), stall);
        naps.begin_next(resumed);
        assert_eq!(naps.stalled(resumed + NAP), stall);
    }
}
