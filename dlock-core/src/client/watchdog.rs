//! [`while_polled`]: drops an attempt whose task has stopped polling it.

use super::hold::LONGEST_HAND_OVER;
use super::runtime::ClientRuntime;
use super::store::Store;
use crate::time::timers::Timer;
use crate::types::mutex::locked;
use crate::{BoxFuture, Clock, Moment};
use std::future::poll_fn;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Poll, Wake, Waker};
use std::time::Duration;

/// How often the task is woken within its time, so that it can show that it still polls the attempt.
const CHECKS: u32 = 4;

struct Watched<T> {
    /// `None` during a poll, and after the attempt was dropped.
    attempt: Option<(BoxFuture<T>, Waker)>,
    /// When the task was first woken since its last poll.
    woken: Option<Moment>,
    timer: Option<Timer>,
}

/// Runs an attempt that holds locks before its caller has them. If the task is woken but does not poll for a second,
/// the attempt is dropped, which releases those locks, and the result is `None` (rule T4).
pub(crate) fn while_polled<T: 'static>(
    store: &Store,
    attempt: impl Future<Output = T> + Send + 'static,
) -> impl Future<Output = Option<T>> {
    while_polled_within(store, LONGEST_HAND_OVER, Box::pin(attempt))
}

/// Like [`while_polled`], but the task has `patience` if that is longer.
pub(crate) async fn while_polled_within<T: 'static>(
    store: &Store,
    patience: Duration,
    attempt: BoxFuture<T>,
) -> Option<T> {
    let watched = Watched { attempt: Some((attempt, Waker::noop().clone())), woken: None, timer: None };
    let patience = patience.max(LONGEST_HAND_OVER);
    let owner = Owner(Arc::new(Mutex::new(watched)), store.runtime());
    poll_fn(|context| {
        let watched = &owner.0;
        let Some((mut attempt, mut task)) = locked(watched).attempt.take() else { return Poll::Ready(None) };
        if let Poll::Ready(output) = attempt.as_mut().poll(context) {
            return Poll::Ready(Some(output));
        }
        task.clone_from(context.waker());
        let mut state = locked(watched);
        state.attempt = Some((attempt, task));
        state.woken = None;
        state.timer.get_or_insert_with(|| {
            Check { watched: Arc::downgrade(watched), clock: store.clock.clone(), patience }.schedule()
        });
        Poll::Pending
    })
    .await
}

struct Owner<'a, T>(Arc<Mutex<Watched<T>>>, &'a ClientRuntime);

impl<T> Drop for Owner<'_, T> {
    fn drop(&mut self) {
        if !self.1.is_in_this_process() {
            // The timer belongs to the parent of this forked process.
            std::mem::forget(self.0.clone());
        }
    }
}

/// Runs on the timer thread.
struct Check<T> {
    watched: Weak<Mutex<Watched<T>>>,
    clock: Clock,
    patience: Duration,
}

impl<T: 'static> Check<T> {
    fn schedule(self) -> Timer {
        self.clock.clone().wake_at(self.clock.now() + self.patience / CHECKS, Arc::new(self).into())
    }
}

impl<T: 'static> Wake for Check<T> {
    fn wake(self: Arc<Self>) {
        let Some(watched) = self.watched.upgrade() else { return };
        let now = self.clock.now();
        let mut state = locked(&watched);
        if now.since(*state.woken.get_or_insert(now)) >= self.patience && state.attempt.is_some() {
            let abandoned = state.attempt.take();
            drop(state);
            return drop(abandoned);
        }
        state.timer = Some(self.clock.wake_at(now + self.patience / CHECKS, self.clone().into()));
        let task = state.attempt.as_ref().map(|(_, task)| task.clone());
        drop(state);
        task.into_iter().for_each(Waker::wake);
    }
}
