//! [`Waiting`]: a task that waits in a [`Queue`].

use super::claim::Claim;
use super::machine::{Action, TaskId};
use super::queue::Queue;
use super::runtime::{runtime_is_gone, runtime_is_stalled, sleep_in_real_time};
use super::young::{Runner, YOUTH, YoungRequest};
use crate::{Error, Moment, Result};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::sync::oneshot;

impl Queue {
    /// Adds a task to the queue. A task with a time limit must call [`Waiting::time_up`].
    pub(crate) fn enter(self: &Arc<Self>, label: Arc<str>, has_limit: bool) -> Result<Waiting<'_>> {
        let (sender, reply) = oneshot::channel();
        // Check the client while the state is locked, so that `close` finds every waiter.
        let (entered, actions, _in_flight) = self.step(|machine, now| {
            self.store.check_open()?;
            Ok::<_, Error>((machine.arrive(sender, label, has_limit, now), now, machine.waits_for_runtime()))
        });
        let mut request = None;
        for action in actions {
            match action {
                Action::Request(wanted) => request = Some(self.run_request(wanted)),
                action => self.carry_out(action),
            }
        }
        let (task, since, waits_for_runtime) = entered?;
        let stalled = (waits_for_runtime && request.is_none()).then(|| self.stalled());
        Ok(Waiting { queue: self, since, task: Some(task), reply, request, young: None, stalled })
    }

    /// Resolves if the request has not begun after `op_timeout`, because the client's runtime is parked or blocked. The waiting task polls
    /// this future, so a task that was blocked together with the runtime just goes on waiting.
    fn stalled(self: &Arc<Self>) -> crate::BoxFuture<()> {
        let queue = self.clone();
        Box::pin(async move {
            let op_timeout = queue.store.settings.op_timeout;
            sleep_in_real_time(op_timeout).await;
            if !queue.waits_for_runtime() || queue.store.runtime().is_running(op_timeout / 10).await {
                std::future::pending::<()>().await;
            }
        })
    }
}

/// The future of a waiting task. Dropping it removes the task from the queue.
pub(crate) struct Waiting<'a> {
    queue: &'a Arc<Queue>,
    pub(crate) since: Moment,
    /// `None` once the task has its answer.
    task: Option<TaskId>,
    reply: oneshot::Receiver<Result<Claim>>,
    /// The request that this task has caused, until its first poll.
    request: Option<crate::BoxFuture<()>>,
    young: Option<YoungRequest<Queue>>,
    /// See [`Queue::stalled`].
    stalled: Option<crate::BoxFuture<()>>,
}

impl Waiting<'_> {
    /// Polls the request that this task has caused, unless the client's runtime has taken over.
    fn poll_request(&mut self, context: &mut Context<'_>) {
        let Self { queue, reply, young, .. } = self;
        if let Some(mut request) = self.request.take() {
            let _runtime = queue.store.runtime().enter();
            if request.as_mut().poll(context).is_ready() {
                return;
            }
            if queue.store.clock.is_manual() {
                // A test's clock may stand still, or pass a whole TTL within the request's youth.
                queue.spawn_request(request);
                self.stalled = Some(queue.stalled());
            } else {
                let youth = YOUTH.min(queue.store.settings.op_timeout / 4);
                *young = Some(YoungRequest::new(request, context.waker().clone(), youth, Arc::clone(queue)));
            }
        } else if young.take_if(|young| !young.poll(queue.store.runtime(), context)).is_some() && reply.is_empty() {
            self.stalled = Some(queue.stalled());
        }
    }

    /// Reports that the task has reached its time limit. Returns when to report it again, if the task has no answer by then.
    pub(crate) fn time_up(&self) -> Moment {
        self.task.map_or(Moment::MAX, |task| self.queue.handle(|machine, now| machine.time_up(task, now)))
    }
}

impl Future for Waiting<'_> {
    type Output = Result<Claim>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut reply = Poll::Pending;
        if self.young.is_some() {
            // The request must not wake the task that polls it, which would cost a turn of the scheduler.
            reply = Pin::new(&mut self.reply).poll(&mut Context::from_waker(Waker::noop()));
        }
        if reply.is_pending() {
            self.poll_request(context);
            reply = Pin::new(&mut self.reply).poll(context);
        }
        let Poll::Ready(reply) = reply else {
            let stalled = self.stalled.as_mut().map_or(Poll::Pending, |stalled| stalled.as_mut().poll(context));
            return stalled.map(|()| Err(runtime_is_stalled()));
        };
        self.task = None;
        Poll::Ready(reply.unwrap_or_else(|_| Err(runtime_is_gone())))
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if !self.queue.store.runtime().is_in_this_process() {
            return std::mem::forget((self.request.take(), self.young.take(), self.stalled.take()));
        }
        if let Some(task) = self.task {
            self.queue.handle(|machine, now| machine.leave(task, now));
        }
        self.request.take().into_iter().for_each(|request| self.queue.spawn_request(request));
        self.young = None;
        if self.task.is_some() {
            self.queue.store.runtime().share_newest_task();
        }
    }
}
