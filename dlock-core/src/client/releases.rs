//! Releases a lease, and repeats a failed release in the background.

use super::cleanups::{Cleanup, CleanupKind};
use super::destructors::with_thread_locals;
use super::store::{Granted, Store};
use crate::flow::limiter::Class;
use crate::flow::retry::Stake;
use crate::{Clock, Error, ErrorKind, Lease, LockKey, LostCause, Release, Result};
use std::sync::Arc;

impl Store {
    /// After an outage of `op_timeout`, or after refusals, the release continues in the background.
    pub(super) async fn release(self: &Arc<Self>, key: &LockKey, granted: &Granted) -> Result<Release> {
        if self.runtime().check().is_err() {
            // The backend may need the runtime's timers, which panic after it has shut down.
            let message = "the tokio runtime of this client has shut down; the lock ends when its TTL expires";
            return Err(Error::new(ErrorKind::Closed, message));
        }
        let lease = &granted.lease;
        let may_come_back = lease.deadline().may_come_back();
        let released = match lease.deadline().cause() {
            // The store has already ended the lease, so there is nothing to release.
            Some(LostCause::Revoked | LostCause::SessionEnded) if !lease.deadline().is_joint() && !may_come_back => {
                Ok(Release::AlreadyLost)
            }
            _ => {
                let release = |until| self.retry(Stake::Hold, until).run(move || lease.release(until));
                self.limited(Class::Release, key, release).await
            }
        };
        if let Some(error) = released.as_ref().err().filter(|error| error.may_pass_for_a_holder()) {
            self.release_later(key, lease, error.clone());
        }
        if let Some(request) = &granted.in_doubt {
            // A request that is still in flight must not take the lock again (rule R3).
            self.withdraw(request);
        }
        // A revoked lease stays lost, whatever its release has found (rule D10).
        if may_come_back { Ok(Release::AlreadyLost) } else { released }
    }

    fn release_later(self: &Arc<Self>, key: &LockKey, lease: &Arc<dyn Lease>, error: Error) {
        let store = self.clone();
        let mut unreleased =
            Unreleased { clock: self.clock.clone(), key: key.clone(), lease: lease.clone(), why: Some(error.clone()) };
        let kind = if self.clock.now() < lease.deadline().at() { CleanupKind::Release } else { CleanupKind::Other };
        self.spawn_later_tries(self.cleanups.begin_later_tries(key, kind), async move {
            let key = unreleased.key.clone();
            let lease = unreleased.lease.clone();
            // A late renewal may have extended the lease in the store (rule V3).
            let last = store.clock.now() + lease.ttl() + store.settings.op_timeout;
            let release = || store.limited(Class::Release, &key, |answer_by| lease.release(answer_by));
            unreleased.settle(store.retry(Stake::Background, last).resume(error, release).await);
        });
    }

    pub(super) fn begin_release(&self, key: &LockKey, granted: &Granted) -> Cleanup {
        if self.clock.now() < granted.lease.deadline().at() {
            return self.cleanups.begin_release(key);
        }
        // The holder has already been told of the loss.
        let cleanup = self.cleanups.begin(key);
        cleanup.settle();
        cleanup
    }

    pub(super) fn release_in_background(self: &Arc<Self>, key: LockKey, granted: Granted) {
        let store = self.clone();
        let cleanup = self.begin_release(&key, &granted);
        self.calls.in_background(async move { store.release(&key, &granted).await.inspect(|_| cleanup.settle()) });
    }
}

/// Warns if the tries to release a lease end while the lease still blocks others.
struct Unreleased {
    clock: Clock,
    key: LockKey,
    lease: Arc<dyn Lease>,
    why: Option<Error>,
}

impl Unreleased {
    fn settle(&mut self, released: Result<Release>) {
        self.why = released.err().filter(|error| error.kind() != ErrorKind::LeaseLost);
    }
}

impl Drop for Unreleased {
    fn drop(&mut self) {
        if let Some(error) = self.why.take()
            && self.clock.now() < self.lease.deadline().at()
        {
            let token = self.lease.token();
            let key = self.key.clone();
            with_thread_locals(move || {
                tracing::warn!(
                    %key,
                    %token,
                    error = %error.chain(),
                    "the lock was not released, so it may stay until its TTL has passed"
                );
            });
        }
    }
}
