//! The requests that a [`Client`] sends to its store, including retries.

use crate::client::Client;
use crate::client::held_lease::HeldLease;
use crate::time::backoff::backoff;
use crate::{Attempt, Effect, Error, ErrorKind, HolderId, LockKey, LostCause, Moment, Release, Request, Result};
use std::sync::Arc;
use std::time::Duration;

/// The maximum number of acquisitions that a client cancels at the same time.
pub(super) const MAX_WITHDRAWALS: usize = 16;

/// The pause after a failed cancellation. It applies only if [`MAX_WITHDRAWALS`] cancellations are in progress. With this pause, each
/// client sends at most 64 cancellations per second to a store that is down.
const WITHDRAWAL_PAUSE: Duration = Duration::from_millis(250);

impl Client {
    /// Sends a read-only request. Fails after `op_timeout`.
    pub(crate) async fn read<T>(
        &self,
        operation: &'static str,
        key: Option<&LockKey>,
        request: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let limit = self.settings.op_timeout;
        let answer = self.clock.timeout_at(self.clock.now() + limit, request).await.unwrap_or_else(|| {
            let message = format!("the store did not answer within {}", humantime::format_duration(limit));
            Err(Error::new(ErrorKind::Unavailable, message))
        });
        answer.map_err(|error| error.with_backend(self.backend.name()).during(operation, key))
    }

    /// Repeats a request until the store replies or `until` has passed.
    async fn retry_until<T, F: Future<Output = Result<T>>>(
        &self,
        until: Moment,
        mut request: impl FnMut() -> F,
    ) -> Result<T> {
        let mut pauses = backoff();
        let mut effect = Effect::NotApplied;
        loop {
            let error = match request().await {
                Err(error) => error,
                answer => return answer,
            };
            // An earlier attempt may have changed the store, even if the last attempt did not.
            if error.effect() == Effect::Unknown {
                effect = Effect::Unknown;
            }
            let next_try = self.clock.now() + pauses.next().unwrap_or_default();
            if !error.is_retryable() || next_try >= until {
                return Err(error.with_effect(effect));
            }
            self.clock.sleep_until(next_try).await;
        }
    }

    /// Repeats the request with the same holder id until the store replies.
    pub(crate) async fn try_acquire(self: &Arc<Self>, request: &Request) -> Result<Attempt> {
        let until = self.clock.now() + request.op_timeout();
        // A last-moment retry would time out, and the timeout would hide the original, more helpful error.
        let last_retry = until - request.op_timeout() / 2;
        let answer = self
            .retry_until(last_retry, || async {
                // `op_timeout` limits the total time of all attempts.
                let asked = request.clone().with_op_timeout(until.since(self.clock.now()));
                let answer = self.backend.try_acquire(&asked).await;
                answer.inspect_err(|error| request.record_effect(error))
            })
            .await;
        self.withdraw_old_ids(request);
        if request.is_in_doubt() && !matches!(answer, Ok(Attempt::Acquired(_))) {
            self.withdraw(request);
        }
        answer
    }

    /// If the store does not reply within `op_timeout`, the release continues in the background.
    pub(crate) async fn release(self: &Arc<Self>, held: &HeldLease) -> Result<Release> {
        if self.renewals.have_stopped() {
            // The release needs a timer, and timers panic after their runtime has shut down.
            let message = "the tokio runtime of this client has shut down; the lock ends when its TTL expires";
            return Err(Error::new(ErrorKind::Closed, message));
        }
        let lease = &held.lease;
        let op_timeout = self.settings.op_timeout;
        let until = self.clock.now() + op_timeout;
        let released = match lease.deadline().cause() {
            // The store has already ended the lease, so there is nothing to release.
            Some(LostCause::Revoked | LostCause::SessionEnded) => Ok(Release::AlreadyLost),
            _ => self.retry_until(until, || lease.release(until)).await,
        };
        if released.as_ref().is_err_and(Error::is_retryable) {
            let client = self.clone();
            let lease = lease.clone();
            self.in_background(async move {
                let last = client.clock.now() + lease.ttl() + op_timeout;
                client.retry_until(last, || lease.release(client.clock.now() + op_timeout)).await
            });
        }
        if let Some(request) = &held.in_doubt {
            // A request that is still in flight must not take the lock again (rule R3).
            self.withdraw(request);
        }
        released
    }

    /// Cancels an acquisition in the background. If the store does not reply, the client retries until the TTL has expired.
    pub(crate) fn withdraw(self: &Arc<Self>, request: &Request) {
        self.withdraw_id(request, request.holder());
    }

    /// Cancels the earlier attempts of a request. Each attempt had its own holder id, and may have left an entry in the store's
    /// queue.
    pub(super) fn withdraw_old_ids(self: &Arc<Self>, request: &Request) {
        request.take_old_ids().into_iter().for_each(|holder| self.withdraw_id(request, holder));
    }

    fn withdraw_id(self: &Arc<Self>, request: &Request, holder: HolderId) {
        let client = self.clone();
        let request = request.snapshot(holder);
        self.in_background(async move {
            let last = client.clock.now() + request.ttl().get() + request.op_timeout();
            let withdraw = || async {
                let Some(_slot) = client.clock.timeout_at(last, client.withdrawals.acquire()).await else {
                    // The TTL has already expired, so there is nothing to cancel.
                    return Ok(());
                };
                let answer = client.backend.withdraw(&request).await;
                if answer.is_err() && client.withdrawals.available_permits() == 0 {
                    client.clock.sleep(WITHDRAWAL_PAUSE).await;
                }
                answer
            };
            client.retry_until(last, withdraw).await
        });
    }
}
