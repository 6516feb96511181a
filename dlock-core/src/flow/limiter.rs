//! [`Limiter`]: the concurrency limit of a client, so that a burst slows down instead of overrunning the store.
//!
//! Renewals and keep-alives never wait here. But a store may answer in order, so they wait for the requests in front of
//! them. The limiter keeps these few enough for the store to answer them in a small part of a lease (rule K5).

use super::queue::RequestQueue;
use super::throttling;
use super::window::Load;
use crate::time::once_a_minute::OnceAMinute;
use crate::{Clock, Effect, Error, ErrorKind, Moment, Result, locked};
use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::oneshot;

/// An answer should take at most this share of the shortest TTL that the client has used.
const TTL_SHARE: u32 = 10;

/// An answer should take at most this share of `op_timeout`. A store that answers nothing for nearly all shares is not
/// busy, but has failed.
const TIMEOUT_SHARE: u32 = 5;

/// An outage leaves a withdrawal for each call. These must not flood the store when it returns.
const MAX_WITHDRAWALS: usize = 16;

/// A request waits only for those of its own class, except that new requests yield to releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// Asks for a lock, or reads or breaks one.
    New,
    /// Parks, adopts or prolongs a lock, or fetches one that a waiter was granted. Its lease runs out while it waits.
    Holder,
    Release,
    Withdrawal,
    /// Keeps a waiter in a record's queue, or searches for a deadlock.
    Standby,
    /// A store may serve notes much more slowly than locks.
    Notes,
    /// Records the beginning or the end of a job's run.
    RunRecord,
}

const CLASSES: usize = Class::RunRecord as usize + 1;

pub(crate) struct Limiter {
    clock: Clock,
    op_timeout: Duration,
    state: Mutex<LimiterState>,
    warning: OnceAMinute,
}

struct LimiterState {
    queues: [RequestQueue; CLASSES],
    last_id: u64,
    /// When the store last served a request, and when it last throttled one.
    last_answer: Moment,
    last_throttling: Moment,
    shortest_ttl: Duration,
}

/// The right to send one request. Dropping the slot admits the next request.
pub(crate) struct Slot<'a> {
    limiter: &'a Limiter,
    class: Class,
    id: u64,
    arrived: Moment,
    pub(crate) has_waited: bool,
    /// The request's time limit. The wait for the slot counts towards it only since the store's last answer.
    pub(crate) answer_by: Moment,
    phase: Mutex<SlotPhase>,
}

#[derive(Clone, Copy)]
enum SlotPhase {
    Waiting,
    Sent { at: Moment, load: Load, was_throttled: bool },
    Over,
}

impl Limiter {
    pub(crate) fn new(clock: Clock, op_timeout: Duration) -> Self {
        let cap = |class| if class == Class::Withdrawal as usize { MAX_WITHDRAWALS } else { usize::MAX };
        let queues = std::array::from_fn(|class| RequestQueue::new(cap(class)));
        let (last_answer, last_throttling) = (Moment::MIN, Moment::MIN);
        let state = LimiterState { queues, last_id: 0, last_answer, last_throttling, shortest_ttl: Duration::MAX };
        Self { clock, op_timeout, state: Mutex::new(state), warning: OnceAMinute::new() }
    }

    /// Call this with the TTL of each request for a lease.
    pub(crate) fn protect(&self, ttl: Duration) {
        let mut state = locked(&self.state);
        state.shortest_ttl = state.shortest_ttl.min(ttl);
    }

    /// The store has answered a request, with or without a slot. So it is not silent.
    pub(crate) fn record_answer(&self) {
        let now = self.clock.now();
        let mut state = locked(&self.state);
        state.last_answer = now.max(state.last_answer);
    }

    /// Waits for a slot as long as the store answers other requests.
    ///
    /// A silent store must not delay the report of its outage. So a new request fails here after `op_timeout` of
    /// silence, because the store may only be overloaded. Any other request is sent shortly before that time. A store
    /// that throttles every request counts as silent.
    pub(crate) async fn admit(&self, class: Class) -> Result<Slot<'_>> {
        let (mut slot, admitted) = self.arrive(class);
        if let Some(admitted) = admitted {
            // Boxed to keep the futures of all requests small.
            Box::pin(slot.wait(admitted)).await.inspect_err(|_| slot.ignore())?;
            slot.has_waited = true;
        }
        slot.send();
        Ok(slot)
    }

    /// Counts a request that is already in flight.
    pub(crate) fn count(&self, class: Class) -> Slot<'_> {
        let (mut slot, _) = self.arrive(class);
        slot.send();
        slot
    }

    fn arrive(&self, class: Class) -> (Slot<'_>, Option<oneshot::Receiver<()>>) {
        let now = self.clock.now();
        let mut state = locked(&self.state);
        state.last_id += 1;
        let id = state.last_id;
        let safe_time = self.share_of_timeout().min(state.shortest_ttl / TTL_SHARE);
        let queue = &mut state.queues[class as usize];
        // Standbys yield to the other classes, whose calls may need several answers within one time limit.
        queue.safe_time = if class == Class::Standby { safe_time / 2 } else { safe_time };
        queue.restart_if_idle(self.op_timeout, now);
        let admitted = queue.arrive(id, now);
        drop(state);
        if admitted.is_some() {
            self.change(class, |_, _| ());
        }
        let phase = Mutex::new(SlotPhase::Waiting);
        (Slot { limiter: self, class, id, arrived: now, has_waited: false, answer_by: now, phase }, admitted)
    }

    fn last_answer(&self) -> Moment {
        locked(&self.state).last_answer
    }

    fn share_of_timeout(&self) -> Duration {
        self.op_timeout / TIMEOUT_SHARE
    }

    /// Changes the queue of a class, and wakes the requests that get a slot.
    fn change<T>(&self, class: Class, change: impl FnOnce(&mut RequestQueue, Moment) -> T) -> T {
        let mut state = locked(&self.state);
        let now = self.clock.now();
        let queue = &mut state.queues[class as usize];
        let changed = change(queue, now);
        let mut admitted = queue.fill(now);
        if class == Class::Release {
            // Otherwise, new requests would take locks faster than the client releases them.
            let has_backlog = queue.has_backlog();
            let new = &mut state.queues[Class::New as usize];
            new.yields = has_backlog;
            admitted.extend(new.fill(now));
        }
        drop(state);
        // A request that has just been dropped gives its slot back itself.
        admitted.into_iter().for_each(|admit| admit.send(()).unwrap_or_default());
        changed
    }
}

impl fmt::Debug for Limiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Limiter").finish_non_exhaustive()
    }
}

impl Slot<'_> {
    /// Silence is counted in sleeps, because a pause of the process must not look like silence.
    async fn wait(&self, mut admitted: oneshot::Receiver<()>) -> Result<()> {
        let Self { limiter, class, .. } = *self;
        let clock = &limiter.clock;
        let mut wake_at = limiter.change(class, |queue, now| now + queue.hangs_after().min(limiter.share_of_timeout()));
        let mut silent_sleeps = 0;
        loop {
            let before = limiter.last_answer();
            let is_admitted = clock.timeout_at(wake_at, &mut admitted).await.is_some();
            let now = clock.now();
            silent_sleeps = if limiter.last_answer() == before { silent_sleeps + 1 } else { 0 };
            if class == Class::New && silent_sleeps == TIMEOUT_SHARE && now >= wake_at {
                return Err(self.unsent());
            }
            let is_last_sleep = silent_sleeps == TIMEOUT_SHARE - 1;
            // Nobody waits for the error of a withdrawal.
            if is_admitted || is_last_sleep && !matches!(class, Class::New | Class::Withdrawal) {
                return Ok(());
            }
            wake_at = if is_last_sleep { self.time_limit(now) } else { now + limiter.share_of_timeout() };
            // The requests in flight may hang by now.
            limiter.change(class, |_, _| ());
        }
    }

    fn unsent(&self) -> Error {
        if locked(&self.limiter.state).last_throttling < self.arrived {
            return Error::no_answer(Effect::NotApplied);
        }
        let message = "the store throttles requests, and has served none in time; raise its capacity";
        Error::new(ErrorKind::Unavailable, message).with_effect(Effect::NotApplied)
    }

    fn time_limit(&self, now: Moment) -> Moment {
        let limiter = self.limiter;
        (self.arrived.max(limiter.last_answer()) + limiter.op_timeout).max(now + limiter.share_of_timeout())
    }

    fn send(&mut self) {
        let at = self.limiter.clock.now();
        let load = locked(&self.limiter.state).queues[self.class as usize].send(self.id, self.has_waited, at);
        self.answer_by = self.time_limit(at);
        self.phase = Mutex::new(SlotPhase::Sent { at, load, was_throttled: false });
    }

    /// Runs the request, and notices if the store throttles it.
    pub(crate) async fn run<F: Future>(&self, request: F) -> F::Output {
        let mut request = pin!(request);
        poll_fn(|context| {
            let (polled, is_throttled) = throttling::observe(|| request.as_mut().poll(context));
            if is_throttled {
                self.throttled();
            }
            polled
        })
        .await
    }

    fn throttled(&self) {
        locked(&self.limiter.state).last_throttling = self.limiter.clock.now();
        let mut phase = locked(&self.phase);
        if let SlotPhase::Sent { load, ref mut was_throttled, .. } = *phase {
            *was_throttled = true;
            self.limiter.change(self.class, |queue, now| queue.throttled(self.id, load, now));
        }
    }

    /// The caller no longer wants the answer. That is a sign of overload, unless the store has answered before.
    pub(crate) fn abandoned(&self) {
        let Self { limiter, class, arrived, .. } = *self;
        if class != Class::New || matches!(*locked(&self.phase), SlotPhase::Over) {
            return;
        }
        let waited = limiter.change(class, |queue, now| {
            queue.give_up(arrived, now);
            now.since(arrived) > queue.safe_time / 4
        });
        let is_answering = limiter.last_answer() > arrived;
        if waited && is_answering && limiter.warning.pass(limiter.clock.now()) {
            tracing::warn!("calls give up before the store has answered them; it may be overloaded");
        }
    }

    /// The store has answered. Only the first answer gives the slot back.
    pub(crate) fn answered(&self) {
        self.limiter.record_answer();
        self.end(Some(true));
    }

    /// The request has failed. Its retries need no slot, so that the waiting requests get the store's error too.
    pub(crate) fn failed(&self) {
        self.end(Some(false));
    }

    /// Gives the slot back, although the request goes on. Its time says nothing about the store's load.
    pub(crate) fn ignore(&self) {
        self.end(None);
    }

    fn end(&self, is_answered: Option<bool>) {
        let phase = std::mem::replace(&mut *locked(&self.phase), SlotPhase::Over);
        if matches!(phase, SlotPhase::Over) {
            return;
        }
        self.limiter.change(self.class, |queue, now| {
            queue.remove(self.id, now);
            if let (SlotPhase::Sent { at, load, was_throttled: false }, Some(is_answered)) = (phase, is_answered) {
                queue.observe(load, at, is_answered, now);
            }
        });
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        if matches!(*locked(&self.phase), SlotPhase::Waiting) {
            self.abandoned();
        }
        self.failed();
    }
}

#[cfg(test)]
mod tests;
