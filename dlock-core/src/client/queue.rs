//! [`Queue`]: the tasks of one client that want the same lock.
//!
//! No matter how many tasks wait for a lock, the client has only one entry in the store's queue. A task that releases the lock
//! passes the lease to the next task without a request to the store. After `local_window` (10 ms by default), the client releases
//! the lease in the store, so that other clients can get the lock. Rules T1 to T5 say when a lease may pass to another task.

use crate::api::guard::LockGuard;
use crate::client::acquirer::Acquirer;
use crate::client::call::Call;
use crate::client::held_lease::{HeldLease, Hold};
use crate::client::{Client, runtime_is_gone};
use crate::time::clock::locked;
use crate::{
    Clock, Effect, Error, ErrorKind, HolderInfo, Lease, LockInfo, LockKey, Mode, Moment, Request, Result, Ttl,
};
use std::collections::VecDeque;
use std::hash::{Hash, Hasher};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// Tasks share a queue only if their key and all of their settings are the same (rule T5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QueueSettings {
    pub(crate) key: LockKey,
    pub(crate) mode: Mode,
    pub(crate) ttl: Ttl,
    pub(crate) label: Arc<str>,
    pub(crate) margin: Duration,
}

impl Hash for QueueSettings {
    /// Hashes only the key, because locks with the same key rarely have different settings.
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.key.hash(state);
    }
}

/// The queue exists as long as a task waits in it or holds a guard.
pub(crate) struct Queue {
    pub(crate) client: Arc<Client>,
    pub(crate) settings: QueueSettings,
    pub(super) state: Mutex<State>,
    /// Wakes the acquirer when the current lease is released. The acquirer can then request a new lease.
    pub(super) retired: Notify,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) waiters: VecDeque<Waiter>,
    pub(super) next_id: u64,
    /// Always `true` while a task is waiting.
    pub(super) has_acquirer: bool,
    /// The acquirer's future, which a waiting task polls. `None` if the acquirer runs in the background, or if no task is
    /// waiting.
    acquirer: Option<Call<()>>,
    /// The acquirer's current request for a lease.
    pub(super) request: Option<Request>,
    /// Only waiters with an id below this value may use the requested lease. A shared lease or a permit serves only the tasks that were
    /// waiting when the client requested it (rule T2).
    pub(super) serves_below: u64,
    /// The value of `next_id` at the time of the most recent grant. Waiters with smaller ids joined the queue before that grant.
    granted_at: u64,
    /// The newest lease that a task holds.
    pub(super) lease: Option<Arc<HeldLease>>,
    /// The number of fencing tokens used under the previous lease: one per task.
    pub(super) used_tokens: u64,
}

pub(super) struct Waiter {
    pub(super) id: u64,
    reply: Reply,
    /// Whether the task has a time limit (`wait_at_most`). Such a task keeps waiting even while the store does not reply.
    pub(super) has_limit: bool,
    /// Whether the task has timed out and is now just waiting to learn who holds the lock.
    pub(super) gave_up: bool,
}

type Reply = oneshot::Sender<Result<LockGuard>>;

/// How long a timed-out task keeps waiting to learn who holds the lock.
const GRACE: Duration = Duration::from_millis(100);

impl Queue {
    pub(crate) fn new(client: Arc<Client>, settings: QueueSettings) -> Self {
        let state = State { serves_below: u64::MAX, ..State::default() };
        Self { client, settings, state: Mutex::new(state), retired: Notify::new() }
    }

    pub(crate) fn new_request(&self) -> Request {
        let QueueSettings { key, mode, ttl, label, margin: _ } = &self.settings;
        let request = Request::new(key.clone()).with_mode(*mode).with_ttl(*ttl).with_label(label.clone());
        request.with_op_timeout(self.client.settings.op_timeout)
    }

    pub(crate) fn enter(self: &Arc<Self>, has_limit: bool) -> Result<Waiting> {
        let (sender, reply) = oneshot::channel();
        let mut state = locked(&self.state);
        // Keep the state locked until the new waiter is in the queue, so that `close` finds the waiter.
        self.client.check_open()?;
        let id = state.next_id;
        state.next_id += 1;
        state.waiters.push_back(Waiter { id, reply: sender, has_limit, gave_up: false });
        // If only one task is waiting, it runs the acquirer itself. Otherwise, the client's runtime runs the acquirer (rule T4).
        let mut for_background = state.acquirer.take();
        if !state.has_acquirer {
            state.has_acquirer = true;
            let acquirer = Some(self.client.call(Acquirer::new(self.clone()).run()).begin());
            // The acquirer delays its request while the current lease may still pass to this task. Let the acquirer wait in the
            // background.
            let pauses = state.passes_until(&self.client.clock).is_some();
            (state.acquirer, for_background) = if pauses { (None, acquirer) } else { (acquirer, None) };
        }
        let polls_acquirer = state.acquirer.is_some();
        drop(state);
        move_to_background(for_background);
        Ok(Waiting { queue: self.clone(), id, reply, polls_acquirer })
    }

    /// Polls the [`Acquirer`] on behalf of the waiting task `id`. The acquirer gets the lock from the store. Returns `Ready`
    /// when the task can stop polling, because the acquirer has finished or now runs in the background.
    fn poll_acquirer(&self, id: u64, context: &mut Context<'_>) -> Poll<()> {
        let Some(mut acquirer) = locked(&self.state).acquirer.take() else { return Poll::Ready(()) };
        if Pin::new(&mut acquirer).poll(context).is_ready() {
            return Poll::Ready(());
        }
        let mut state = locked(&self.state);
        if state.waiters.iter().any(|waiter| waiter.id != id) {
            drop(state);
            // Another task arrived during the poll, so the acquirer must now run in the background (rule T4).
            move_to_background(Some(acquirer));
            return Poll::Ready(());
        }
        state.acquirer = Some(acquirer);
        drop(state);
        self.client.detach_acquirers_soon();
        Poll::Pending
    }

    /// Moves the acquirer to the background, unless it already runs there.
    pub(super) fn detach_acquirer(&self) {
        let acquirer = locked(&self.state).acquirer.take();
        move_to_background(acquirer);
    }

    pub(crate) fn close(&self) {
        let mut state = locked(&self.state);
        let waiters = state.take_waiters(|_| true);
        let acquirer = state.acquirer.take();
        cancel_if_unwanted(state);
        move_to_background(acquirer);
        answer(waiters, &super::closed());
    }

    pub(super) fn grant(self: &Arc<Self>, lease: Arc<dyn Lease>, request: &Request) {
        let now = self.client.clock.now();
        let lease = Arc::new(HeldLease::new(self.clone(), lease, request, now));
        let most = if self.settings.mode == Mode::Shared { usize::MAX } else { 1 };
        let granted: Vec<_> = {
            let mut state = locked(&self.state);
            state.request = None;
            self.register(&mut state, &lease, now);
            state.granted_at = state.next_id;
            std::iter::from_fn(|| state.next_guard(&lease, now)).take(most).collect()
        };
        if granted.is_empty() {
            // All tasks have given up.
            lease.retire();
            self.release_in_background(lease);
        }
        for (reply, guard) in granted {
            // If the task has given up, dropping its guard passes the lease to the next task.
            drop(reply.send(Ok(guard)));
        }
    }

    /// Creates a guard for a task that did not wait in this queue.
    pub(crate) fn grant_at_once(self: &Arc<Self>, lease: Arc<dyn Lease>, request: &Request) -> Option<LockGuard> {
        let now = self.client.clock.now();
        let lease = Arc::new(HeldLease::new(self.clone(), lease, request, now));
        let guard = LockGuard::new(lease.new_hold(now)?);
        self.register(&mut locked(&self.state), &lease, now);
        Some(guard)
    }

    /// Starts to renew a new lease. Call this before any task gets the lease, so that `close` finds the lease.
    ///
    /// If the lease has already expired, the renewal task calls [`Queue::forget`] at once. The caller keeps `state` locked, so
    /// `forget` can't run before the lease is stored.
    fn register(&self, state: &mut State, lease: &Arc<HeldLease>, now: Moment) {
        state.lease = Some(lease.clone());
        self.client.renewals.add(lease, now);
    }

    /// Releases a task's lock, and passes the lease to the next task if rule T1 allows it. Returns `true` if the caller must
    /// release the lease in the store.
    pub(crate) fn end_hold(&self, hold: &Arc<Hold>, was_valid: bool) -> bool {
        let lease = &hold.lease;
        let mut state = locked(&self.state);
        // Waiting for the mutex can take time, so read the clock afterwards.
        let now = self.client.clock.now();
        let may_pass = was_valid && lease.passes_until(now).is_some();
        let next = if may_pass { state.next_guard(lease, now) } else { None };
        // Add the next task to the lease before removing this one. Otherwise, the lease could be released in between.
        let is_last = lease.end_hold(hold, now);
        drop(state);
        if let Some((reply, guard)) = next {
            drop(reply.send(Ok(guard)));
        }
        if is_last {
            lease.retire();
        }
        is_last
    }

    /// Removes a lease that is being released.
    pub(crate) fn forget(&self, lease: &HeldLease) {
        let mut state = locked(&self.state);
        let forgotten = state.lease.take_if(|held| std::ptr::eq(&**held, lease));
        if forgotten.is_some() {
            state.used_tokens = lease.used_tokens();
            self.retired.notify_one();
        }
    }

    pub(crate) fn release_in_background(&self, lease: Arc<HeldLease>) {
        let client = self.client.clone();
        self.client.in_background(async move { client.release(&lease).await });
    }

    /// The lock's state as last reported by the store.
    pub(crate) fn last_seen(&self) -> Option<LockInfo> {
        let state = locked(&self.state);
        let info = state.request.as_ref().and_then(Request::last_seen).or_else(|| {
            let mut holder = HolderInfo::new(state.lease.as_ref()?.lease.holder());
            holder.label = Some(self.settings.label.to_string());
            let mut info = LockInfo::free(self.settings.key.clone());
            info.holders.push(holder);
            Some(info)
        });
        info.map(|info| self.client.without_prefix(info))
    }

    /// Creates the timeout error for the task `id`.
    pub(super) fn timed_out(&self, id: u64) -> Error {
        let (request, others_had_it) = {
            let state = locked(&self.state);
            (state.request.clone(), id < state.granted_at)
        };
        if let Some((since, cause)) = request.as_ref().and_then(Request::failure) {
            if !cause.is_retryable() {
                return cause;
            }
            let failing = self.client.clock.now().since(since);
            let message = format!("every request to the store has failed for {failing:.0?}");
            return Error::new(ErrorKind::Unavailable, message).with_source(cause);
        }
        let message = "others held the lock until the time limit was reached";
        match self.last_seen() {
            Some(info) => {
                let name = |holder: &HolderInfo| {
                    let label = holder.label.as_deref().filter(|label| !label.is_empty());
                    format!("{:?}", label.unwrap_or(holder.id.as_str()))
                };
                let holders = info.holders.iter().map(name).collect::<Vec<_>>().join(", ");
                let message = if holders.is_empty() { message.to_owned() } else { format!("{message}: {holders}") };
                Error::new(ErrorKind::TimedOut, message).with_lock_info(info)
            }
            None if others_had_it || request.is_some_and(|request| request.was_queued()) => {
                Error::new(ErrorKind::TimedOut, message)
            }
            None => Error::new(ErrorKind::Unavailable, "the store did not answer before the time limit was reached"),
        }
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.client.remove_queue(&self.settings);
    }
}

impl State {
    pub(super) fn take_waiters(&mut self, which: impl FnMut(&Waiter) -> bool) -> VecDeque<Waiter> {
        let (taken, left) = std::mem::take(&mut self.waiters).into_iter().partition(which);
        self.waiters = left;
        taken
    }

    /// The latest time at which a task may hand the current lease to another task. `None` if the tasks need a new lease.
    pub(super) fn passes_until(&self, clock: &Clock) -> Option<Moment> {
        self.lease.as_ref()?.passes_until(clock.now())
    }

    /// Creates a guard for the first waiter. `None` if no task is waiting, or if the first waiter can't use this lease.
    fn next_guard(&mut self, lease: &Arc<HeldLease>, now: Moment) -> Option<(Reply, LockGuard)> {
        if self.waiters.front()?.id >= self.serves_below {
            return None;
        }
        let guard = LockGuard::new(lease.new_hold(now)?);
        Some((self.waiters.pop_front()?.reply, guard))
    }
}

/// Lets the client's runtime run the acquirer from now on. Dropping an unfinished [`Call`] has this effect.
fn move_to_background(acquirer: Option<Call<()>>) {
    drop(acquirer);
}

/// Cancels the current acquisition if it is no longer needed. Returns whether the acquisition was cancelled.
pub(super) fn cancel_if_unwanted(state: MutexGuard<'_, State>) -> bool {
    let is_wanted = state.waiters.iter().any(|waiter| !waiter.gave_up && waiter.id < state.serves_below);
    let request = if is_wanted { None } else { state.request.clone() };
    // Unlock the state first, because `fire` may run code that locks the state again.
    drop(state);
    request.inspect(|request| request.cancel().fire()).is_some()
}

pub(super) fn answer(waiters: VecDeque<Waiter>, error: &Error) {
    for waiter in waiters {
        drop(waiter.reply.send(Err(error.clone())));
    }
}

/// The future of a waiting task. Dropping the future removes the task from the queue.
pub(crate) struct Waiting {
    queue: Arc<Queue>,
    id: u64,
    reply: oneshot::Receiver<Result<LockGuard>>,
    /// Whether this task polls the acquirer. If several tasks are waiting, the acquirer runs on the client's runtime.
    polls_acquirer: bool,
}

impl Future for Waiting {
    type Output = Result<LockGuard>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.polls_acquirer = self.polls_acquirer && self.queue.poll_acquirer(self.id, context).is_pending();
        Pin::new(&mut self.reply).poll(context).map(|reply| reply.unwrap_or_else(|_| Err(runtime_is_gone())))
    }
}

impl Waiting {
    /// Stops waiting, because the task has reached its time limit. If no other task is waiting, the client cancels its request.
    /// The store's reply then shows who holds the lock.
    pub(crate) async fn give_up(mut self) -> Result<LockGuard> {
        // Create the timeout error before cancelling the request. Afterwards, the client may no longer know who held the lock.
        let error = self.queue.timed_out(self.id);
        let is_withdrawn = {
            let mut state = locked(&self.queue.state);
            if let Some(waiter) = state.waiters.iter_mut().find(|waiter| waiter.id == self.id) {
                waiter.gave_up = true;
            }
            cancel_if_unwanted(state)
        };
        if !is_withdrawn {
            return Err(error);
        }
        let clock = self.queue.client.clock.clone();
        let reply = clock.timeout_at(clock.now() + GRACE, &mut self).await;
        reply.unwrap_or_else(|| Err(error.with_effect(Effect::Unknown)))
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let mut state = locked(&self.queue.state);
        let index = state.waiters.iter().position(|waiter| waiter.id == self.id);
        let waiter = index.and_then(|index| state.waiters.remove(index));
        // Let the client's runtime run the acquirer to completion, because it may still have to remove its queue entry.
        let acquirer = if self.polls_acquirer { state.acquirer.take() } else { None };
        cancel_if_unwanted(state);
        drop(waiter);
        move_to_background(acquirer);
    }
}
