//! [`Clock`]: tells the time, and lets tasks sleep.

use super::moment::{Moment, system_now};
use super::timers::{Timer, Timers};
use crate::types::mutex::locked;
use crate::{Effect, Error, Result};
use futures_util::FutureExt;
use pin_project_lite::pin_project;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

/// A local clock: the system clock, or a manual clock that a test advances.
///
/// The system clock keeps running while the machine is suspended:
///
/// | system | clock |
/// |---|---|
/// | Linux, Android | `CLOCK_BOOTTIME` |
/// | macOS, iOS | `CLOCK_MONOTONIC`, which keeps running during suspend on these systems |
/// | Windows | `QueryPerformanceCounter`, through [`std::time::Instant`] |
/// | other Unix systems | `CLOCK_MONOTONIC`, which may stop during suspend |
///
/// If the clock stops during suspend, a holder may notice a lost lock too late.
///
/// Sleeping needs no tokio runtime: one thread per process wakes all sleeping tasks.
#[derive(Clone, Debug, Default)]
pub struct Clock(Source);

#[derive(Clone, Debug, Default)]
enum Source {
    #[default]
    System,
    Manual(Arc<ManualClock>),
}

#[derive(Debug)]
struct ManualClock {
    now: Mutex<Moment>,
    /// The wall clock's time at [`Moment::MIN`].
    started: Mutex<SystemTime>,
    timers: Arc<Timers>,
}

impl Clock {
    /// The system clock.
    pub fn system() -> Self {
        Self(Source::System)
    }

    /// Creates a test clock that moves only when [`Clock::advance`] is called.
    pub fn manual() -> Self {
        let now = Mutex::new(Moment::from_nanos(1_000_000_000_000));
        let started = Mutex::new(SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000));
        Self(Source::Manual(Arc::new(ManualClock { now, started, timers: Timers::manual() })))
    }

    /// The current moment.
    pub fn now(&self) -> Moment {
        match &self.0 {
            Source::System => system_now(),
            Source::Manual(clock) => *locked(&clock.now),
        }
    }

    pub(crate) fn is_manual(&self) -> bool {
        matches!(self.0, Source::Manual(_))
    }

    /// The time of day, which an operator can set. No lease may depend on it.
    pub(crate) fn wall(&self) -> SystemTime {
        match &self.0 {
            Source::System => SystemTime::now(),
            Source::Manual(clock) => *locked(&clock.started) + self.now().since(Moment::MIN),
        }
    }

    /// Sets the wall clock of a manual clock.
    #[cfg(test)]
    pub(crate) fn set_wall(&self, time: SystemTime) {
        if let Source::Manual(clock) = &self.0 {
            *locked(&clock.started) = time - self.now().since(Moment::MIN);
        }
    }

    /// When the next timer of a manual clock is due.
    #[cfg(test)]
    pub(crate) fn next_timer(&self) -> Moment {
        if let Source::Manual(clock) = &self.0 { clock.timers.next() } else { Moment::MAX }
    }

    /// Sets a manual clock without firing its timers, as in a paused process.
    #[cfg(test)]
    pub(crate) fn skip_to(&self, moment: Moment) {
        if let Source::Manual(clock) = &self.0 {
            *locked(&clock.now) = moment;
        }
    }

    /// Advances a manual clock. Has no effect on the system clock.
    pub fn advance(&self, by: Duration) {
        if let Source::Manual(clock) = &self.0 {
            let mut now = locked(&clock.now);
            *now = *now + by;
            drop(now);
            clock.timers.fire(self.now());
        }
    }

    /// Wakes `waker` at `moment`, never from within this call.
    pub(crate) fn wake_at(&self, moment: Moment, waker: Waker) -> Timer {
        let Source::Manual(clock) = &self.0 else { return Timers::system().set(moment, waker) };
        let timer = clock.timers.set(moment, waker);
        if self.now() >= moment {
            // Another thread has just advanced the clock, and may have missed this timer.
            let clock = self.clone();
            std::thread::spawn(move || clock.advance(Duration::ZERO));
        }
        timer
    }

    /// Resolves at `moment`. On systems other than Linux, it may resolve up to a second later if the machine was
    /// suspended.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub async fn sleep_until(&self, moment: Moment) {
        Sleep { clock: self, until: moment, timer: None }.await;
    }

    /// Resolves after `duration`.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub async fn sleep(&self, duration: Duration) {
        self.sleep_until(self.now() + duration).await;
    }

    /// Resolves with the output of `future`, or with `None` if `future` is not ready by `moment`.
    ///
    /// # Cancel safety
    /// As cancel-safe as `future`.
    pub fn timeout_at<F: Future>(&self, moment: Moment, future: F) -> impl Future<Output = Option<F::Output>> {
        // An async block would store `future` twice.
        Timeout { future, end: Sleep { clock: self, until: moment, timer: None } }
    }

    /// Waits until `moment` for the store's reply. Without one, the error has this `effect`.
    pub(crate) fn reply_by<T>(
        &self,
        moment: Moment,
        effect: Effect,
        request: impl Future<Output = Result<T>>,
    ) -> impl Future<Output = Result<T>> {
        self.timeout_at(moment, request).map(move |reply| reply.unwrap_or_else(|| Err(Error::no_answer(effect))))
    }
}

struct Sleep<'a> {
    clock: &'a Clock,
    until: Moment,
    timer: Option<(Timer, Waker)>,
}

impl Future for Sleep<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.until == Moment::MAX {
            return Poll::Pending;
        }
        if self.clock.now() >= self.until {
            return Poll::Ready(());
        }
        let waker = context.waker();
        if self.timer.as_ref().is_none_or(|(_, known)| !known.will_wake(waker)) {
            self.timer = Some((self.clock.wake_at(self.until, waker.clone()), waker.clone()));
        }
        Poll::Pending
    }
}

pin_project! {
    struct Timeout<'a, F> {
        #[pin]
        future: F,
        end: Sleep<'a>,
    }
}

impl<F: Future> Future for Timeout<'_, F> {
    type Output = Option<F::Output>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        match this.future.poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => Pin::new(this.end).poll(context).map(|()| None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_sleep_ends_at_its_moment() {
        let clock = Clock::system();
        for millis in [1, 20] {
            let at = clock.now() + Duration::from_millis(millis);
            clock.sleep_until(at).await;
            assert!(clock.now() >= at);
        }
    }

    #[tokio::test]
    async fn a_manual_clock_only_moves_when_it_is_advanced() {
        let clock = Clock::manual();
        let start = clock.now();
        let until = start + Duration::from_secs(60);
        let sleeper = tokio::spawn({
            let clock = clock.clone();
            async move { clock.sleep_until(until).await }
        });
        assert_eq!(clock.now(), start);
        clock.advance(Duration::from_secs(60));
        sleeper.await.unwrap();
        assert_eq!(clock.now().since(start), Duration::from_secs(60));
    }
}
