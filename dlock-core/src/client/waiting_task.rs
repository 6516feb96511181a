//! [`WaitingTask`]: a task that waits in a [`LocalQueue`].

use super::claim::Claim;
use super::machine::{Action, TaskId, Wanted};
use super::queue::{ClaimSender, LocalQueue, Terms};
use super::runtime::{runtime_is_gone, runtime_is_stalled};
use crate::{Error, Moment, Result};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::sync::oneshot;

impl LocalQueue {
    /// Adds a task to the queue. A task with a time limit must call [`WaitingTask::claim_by`].
    pub(crate) fn enter(self: &Arc<Self>, terms: &Terms, has_limit: bool) -> Result<WaitingTask<'_>> {
        let (sender, reply) = oneshot::channel();
        // Check the client while the state is locked, so that `close` finds every waiter.
        let (entered, actions, _in_flight) = self.step(|machine, now| {
            self.store.check_open()?;
            machine.pause_until(self.store.paused_until(now));
            let task = machine.arrive(ClaimSender { sender, is_spawned: terms.is_spawned }, terms, has_limit, now);
            Ok::<_, Error>((task, now, machine.waits_for_runtime()))
        });
        for action in actions {
            match action {
                Action::Request(wanted) if entered.is_ok() => self.send_at_once(wanted),
                action => self.carry_out(action),
            }
        }
        let (task, since, waits_for_runtime) = entered?;
        let stalled = (waits_for_runtime && reply.is_empty()).then(|| self.stalled());
        Ok(WaitingTask { queue: self, since, task: Some(task), reply, stalled })
    }

    /// Begins a request in the calling task. The client's runtime waits for the answer, because the program may stop
    /// polling this task, or block its thread (rule T4).
    fn send_at_once(self: &Arc<Self>, wanted: Wanted) {
        let runtime = self.store.runtime();
        let mut request = self.run_request(wanted);
        let running = runtime.running();
        let _runtime = running.handle.enter();
        if request.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            self.spawn_request(request);
            runtime.share_newest_task();
        }
    }

    /// Resolves if the client's runtime does not begin the request, because it is parked or blocked.
    fn stalled(self: &Arc<Self>) -> crate::BoxFuture<()> {
        let queue = self.clone();
        self.store.calls.stalled(move || queue.waits_for_runtime())
    }
}

/// The future of a waiting task. Dropping it removes the task from the queue.
pub(crate) struct WaitingTask<'a> {
    queue: &'a Arc<LocalQueue>,
    pub(crate) since: Moment,
    /// `None` once the task has its answer.
    task: Option<TaskId>,
    reply: oneshot::Receiver<Result<Claim>>,
    /// See [`LocalQueue::stalled`].
    stalled: Option<crate::BoxFuture<()>>,
}

impl WaitingTask<'_> {
    /// Waits for the hold. From `time_up` on, the machine decides when the wait ends, and with which error.
    pub(crate) async fn claim_by(&mut self, mut time_up: Moment) -> Result<Claim> {
        let queue = self.queue;
        loop {
            if let Some(claim) = queue.store.clock.timeout_at(time_up, &mut *self).await {
                return claim;
            }
            time_up = self.task.map_or(Moment::MAX, |task| queue.time_up(task));
        }
    }
}

impl Future for WaitingTask<'_> {
    type Output = Result<Claim>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Poll::Ready(reply) = Pin::new(&mut self.reply).poll(context) else {
            let stalled = self.stalled.as_mut().map_or(Poll::Pending, |stalled| stalled.as_mut().poll(context));
            return stalled.map(|()| Err(runtime_is_stalled()));
        };
        self.task = None;
        Poll::Ready(reply.unwrap_or_else(|_| Err(runtime_is_gone())))
    }
}

impl Drop for WaitingTask<'_> {
    fn drop(&mut self) {
        if !self.queue.store.runtime().is_in_this_process() {
            return std::mem::forget(self.stalled.take());
        }
        if let Some(task) = self.task {
            self.queue.handle(|machine, now| machine.leave(task, now));
            self.queue.store.runtime().share_newest_task();
        }
    }
}
