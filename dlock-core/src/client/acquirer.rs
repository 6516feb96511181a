//! [`Acquirer`]: acquires locks in the store for the tasks of a [`Queue`].

use crate::client::queue::{Queue, State, answer, cancel_if_unwanted};
use crate::client::runtime_is_gone;
use crate::time::backoff::backoff;
use crate::time::clock::locked;
use crate::{Attempt, Error, ErrorKind, Lease, Mode, Request, Result};
use std::future::poll_fn;
use std::sync::Arc;

/// Runs as long as a task is waiting in the [`Queue`].
pub(super) struct Acquirer {
    queue: Arc<Queue>,
    /// Whether the store has already granted a lease to this acquirer. If so, the remaining tasks count as already waiting, and their
    /// time limit is `outage` instead of `op_timeout`.
    had_lease: bool,
    has_ended: bool,
}

/// The lower and upper limits on how many fencing tokens to request for a lease that several tasks will use. Each task needs its own
/// token.
const TOKENS: (u64, u64) = (16, 1024);

impl Acquirer {
    pub(super) fn new(queue: Arc<Queue>) -> Self {
        Self { queue, had_lease: false, has_ended: false }
    }

    pub(super) async fn run(mut self) -> Result<()> {
        while let Some(request) = self.next_request().await {
            let lease = self.wait_in_store(&request).await;
            if request.was_queued() {
                self.queue.client.metrics.contended();
            }
            if let Some(lease) = lease {
                self.had_lease = true;
                self.queue.grant(lease, &request);
            }
        }
        self.has_ended = true;
        Ok(())
    }

    /// Waits until the tasks need a new lease. Returns `None` if no task is waiting.
    async fn next_request(&self) -> Option<Request> {
        let clock = &self.queue.client.clock;
        loop {
            let passes_until = {
                let mut state = locked(&self.queue.state);
                state.request = None;
                if state.waiters.iter().all(|waiter| waiter.gave_up) {
                    state.has_acquirer = false;
                    return None;
                }
                let Some(until) = state.passes_until(clock) else {
                    let request = self.queue.new_request().with_tokens(self.tokens(&state));
                    state.serves_below =
                        if self.queue.settings.mode == Mode::Exclusive { u64::MAX } else { state.next_id };
                    state.request = Some(request.clone());
                    return Some(request);
                };
                until
            };
            tokio::select! {
                () = clock.sleep_until(passes_until) => {}
                () = self.queue.retired.notified() => {}
            }
        }
    }

    /// The number of fencing tokens to request for the next lease.
    fn tokens(&self, state: &State) -> u32 {
        // A single task needs only one token (rule T2).
        let is_contended = state.waiters.len() > 1 || state.lease.is_some();
        let is_permit = matches!(self.queue.settings.mode, Mode::Permit { .. });
        if !is_contended || is_permit || self.queue.client.settings.local_window.is_zero() {
            return 1;
        }
        // Each task needs its own token. Reserve more tokens than the previous lease needed, in case this lease serves more tasks.
        let tokens = (state.used_tokens * 4).max(state.waiters.len() as u64).clamp(TOKENS.0, TOKENS.1);
        u32::try_from(tokens).unwrap_or(1)
    }

    /// Waits in the store's queue until the lock is granted. Returns `None` if the lock is no longer needed.
    ///
    /// Failed requests are retried. If the failures continue until the time limit, the waiting tasks receive the error.
    /// The limit is normally `op_timeout`. If the tasks were already waiting for the lock, the limit is `outage`.
    async fn wait_in_store(&self, request: &Request) -> Option<Arc<dyn Lease>> {
        let client = &self.queue.client;
        let outage = client.settings.outage.unwrap_or(request.ttl().get());
        let start = client.clock.now();
        let mut pauses = backoff();
        let may_be_queued = loop {
            let answer = self.ask_backend(request).await;
            let is_cancelled = request.cancel().is_fired();
            let error = match answer {
                Ok(Attempt::Acquired(lease)) => return Some(lease),
                Ok(Attempt::Held(info)) if is_cancelled => {
                    request.record_seen(info);
                    break false;
                }
                Ok(Attempt::Held(_)) => Error::new(
                    ErrorKind::Unexpected,
                    "the backend stopped waiting although its request was not cancelled; this is a bug in the backend",
                ),
                Err(error) => error,
            };
            request.record_effect(&error);
            if is_cancelled && request.was_queued() {
                // This error only means that the queue entry could not be removed.
                break true;
            }
            if request.failure().is_none() {
                pauses = backoff();
            }
            let now = client.clock.now();
            let failing_since = request.record_failure(now, &error);
            let next_try = now + pauses.next().unwrap_or_default();
            let was_waiting = self.had_lease || request.was_queued();
            let reported_at = if was_waiting { failing_since + outage } else { start + request.op_timeout() };
            if !is_cancelled && (!error.is_retryable() || next_try >= reported_at) {
                self.report(&error, was_waiting);
            }
            tracing::debug!(key = %request.key(), error = %error.chain(), "could not wait for the lock in the store; trying again");
            tokio::select! {
                biased;
                // Stop retrying when no task needs the lock any longer.
                () = request.cancel().fired() => break request.was_queued(),
                () = client.clock.sleep_until(next_try) => {}
            }
        };
        if may_be_queued || request.is_in_doubt() {
            client.withdraw(request);
        }
        // Send the error to the tasks that have reached their time limit.
        let gave_up = locked(&self.queue.state).take_waiters(|waiter| waiter.gave_up);
        if let Some(first) = gave_up.front() {
            let error = self.queue.timed_out(first.id);
            answer(gave_up, &error);
        }
        None
    }

    /// Calls the backend's `acquire` once. If the backend gives the request a new holder id, cancels the old id at once. A delayed
    /// request with the old id may be in front of the new one, and would block it.
    async fn ask_backend(&self, request: &Request) -> Result<Attempt> {
        let client = &self.queue.client;
        let mut answer = client.backend.acquire(request);
        poll_fn(|context| {
            let polled = answer.as_mut().poll(context);
            client.withdraw_old_ids(request);
            polled
        })
        .await
    }

    /// Reports a store failure to the waiting tasks. During an outage, tasks with a time limit keep waiting until they time out. The
    /// other tasks get the error, because they could otherwise wait forever.
    fn report(&self, error: &Error, was_waiting: bool) {
        let is_outage = error.is_retryable() && was_waiting;
        let mut state = locked(&self.queue.state);
        let failed = state.take_waiters(|waiter| !(is_outage && waiter.has_limit));
        cancel_if_unwanted(state);
        answer(failed, error);
    }
}

impl Drop for Acquirer {
    /// Sends an error to the waiting tasks after a runtime shutdown or a backend panic.
    fn drop(&mut self) {
        if self.has_ended {
            return;
        }
        let waiters = {
            let mut state = locked(&self.queue.state);
            (state.has_acquirer, state.request) = (false, None);
            state.take_waiters(|_| true)
        };
        let panicked = || Error::new(ErrorKind::Unexpected, "the backend panicked while it acquired the lock");
        answer(waiters, &if std::thread::panicking() { panicked() } else { runtime_is_gone() });
    }
}
