//! [`GrantPause`]: a time in which a store grants nothing, because it may have lost leases that are still valid.

use super::RecordStore;
use super::backend::RecordBackend;
use crate::{Attempt, Effect, Error, ErrorKind, Moment, Request, Result};

/// The result of [`RecordStore::grant_pause`].
#[derive(Clone, Debug)]
pub struct GrantPause {
    /// When every lost lease has ended.
    pub until: Moment,
    /// The message for a caller that does not wait that long. It names the cause, and what to do.
    pub reason: String,
}

impl<S: RecordStore> RecordBackend<S> {
    /// Fails if a pause applies to this request now.
    pub(super) async fn check_pause(&self, request: &Request) -> Result<()> {
        if !self.0.store.may_pause_grants() {
            return Ok(());
        }
        match self.0.store.grant_pause(request.ttl(), self.0.clock.now() + request.op_timeout()).await {
            Ok(None) => Ok(()),
            Ok(Some(pause)) => Err(Error::new(ErrorKind::Unavailable, pause.reason).with_pause_until(pause.until)),
            Err(error) => Err(error.with_effect(Effect::NotApplied)),
        }
    }

    /// The reply to `attempt` may be the first one of a new server. If a pause applies, this method gives the lease
    /// back.
    pub(super) async fn unless_paused(&self, request: &Request, attempt: Attempt) -> Result<Attempt> {
        let Err(error) = self.check_pause(request).await else { return Ok(attempt) };
        if let Attempt::Acquired(lease) = attempt {
            match lease.release(self.0.clock.now() + request.op_timeout()).await {
                Ok(_) => drop(request.restart_with_new_id()),
                // The release may still arrive, and would free a later lease with the same id (rule R1).
                Err(_) => request.restart_without(vec![lease.holder()]),
            }
        }
        Err(error)
    }

    pub(super) async fn wait_outside_pause(&self, request: &Request) -> Result<Attempt> {
        if let Err(error) = self.check_pause(request).await {
            if error.pause_end().is_some() && request.was_queued() {
                // The queue entry would expire during the pause, and might hold the lock for nobody until then.
                request.restart_without(vec![request.holder()]);
            }
            return Err(error);
        }
        match self.wait_in_queue(request).await? {
            cancelled @ Attempt::Held(_) => Ok(cancelled),
            acquired => self.unless_paused(request, acquired).await,
        }
    }
}
