//! [`YoungRequest`]: a request that its task polls for the first milliseconds.
//!
//! Most requests are answered in that time, and then need no task of their own, which makes a lone task on Redis 1.4 times as fast.
//! Afterwards, the client's runtime takes over, because a program may stop polling its task (rule T4).

use super::runtime::ClientRuntime;
use crate::time::timers::Timer;
use crate::types::mutex::locked;
use crate::{BoxFuture, Clock};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

/// How long a task polls its own request.
pub(super) const YOUTH: Duration = Duration::from_millis(20);

/// Dropping this value moves an unfinished request to the runtime.
pub(super) struct YoungRequest<R: Runner> {
    shared: Arc<Shared<R>>,
    _timer: Timer,
}

/// Runs requests on the client's runtime.
pub(super) trait Runner: Send + Sync + 'static {
    fn spawn_request(self: &Arc<Self>, request: BoxFuture<()>);
}

struct Shared<R> {
    /// The request, and the task that polls it.
    polled: Mutex<Option<(BoxFuture<()>, Waker)>>,
    is_old: AtomicBool,
    runner: Arc<R>,
}

impl<R: Runner> YoungRequest<R> {
    /// `task` has just polled the request. After the time `youth`, `runner` gets the request, and the task is woken.
    pub(super) fn new(request: BoxFuture<()>, task: Waker, youth: Duration, runner: Arc<R>) -> Self {
        let shared =
            Arc::new(Shared { polled: Mutex::new(Some((request, task))), is_old: AtomicBool::new(false), runner });
        let clock = Clock::system();
        Self { _timer: clock.wake_at(clock.now() + youth, shared.clone().into()), shared }
    }

    /// Returns `false` if the request has ended, or must be left to the runtime.
    pub(super) fn poll(&self, runtime: &ClientRuntime, context: &mut Context<'_>) -> bool {
        let mut polled = locked(&self.shared.polled);
        // The request may contain tokio timers, which panic once their runtime has shut down.
        let Some((request, task)) = polled.as_mut().filter(|_| runtime.check().is_ok()) else { return false };
        task.clone_from(context.waker());
        let _runtime = runtime.enter();
        let is_pending = request.as_mut().poll(context).is_pending();
        polled.take_if(|_| !is_pending);
        drop(polled);
        is_pending && !self.shared.is_old.swap(false, Ordering::SeqCst)
    }
}

impl<R: Runner> Wake for Shared<R> {
    fn wake(self: Arc<Self>) {
        // The timer thread must not wait for a poll. The task that polls sees the flag afterwards.
        self.is_old.swap(true, Ordering::SeqCst);
        if let Some((request, task)) = self.polled.try_lock().ok().and_then(|mut polled| polled.take()) {
            self.runner.spawn_request(request);
            task.wake();
        }
    }
}

impl<R: Runner> Drop for YoungRequest<R> {
    fn drop(&mut self) {
        let unfinished = locked(&self.shared.polled).take();
        unfinished.into_iter().for_each(|(request, _)| self.shared.runner.spawn_request(request));
    }
}
