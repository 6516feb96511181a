//! [`GrantPause`]: a time in which a store grants nothing, because it may have lost leases that are still valid.

use super::backend::RecordBackend;
use super::{Edit, RecordStore};
use crate::{Attempt, Effect, Error, ErrorKind, LockInfo, Moment, Request, Result};

/// The result of [`RecordStore::grant_pause`].
#[derive(Clone, Debug)]
pub struct GrantPause {
    /// When every lost lease has ended.
    pub until: Moment,
    /// The message for a caller that does not wait. It names the cause, and what to do.
    pub reason: String,
}

impl GrantPause {
    pub(super) fn into_error(self, effect: Effect) -> Error {
        Error::new(ErrorKind::Unavailable, self.reason).with_effect(effect)
    }
}

impl<S: RecordStore> RecordBackend<S> {
    /// Returns the pause that applies to this request now.
    pub(super) async fn pause(&self, request: &Request) -> Result<Option<GrantPause>> {
        if !self.0.store.may_pause_grants() {
            return Ok(None);
        }
        let pause = self.0.store.grant_pause(request.ttl(), self.0.clock.now() + request.op_timeout()).await;
        pause.map_err(|error| error.with_effect(Effect::NotApplied))
    }

    /// The reply that has granted a lease may be the first one of a new server. If a pause applies, this method gives
    /// the lease back.
    async fn pause_after(&self, request: &Request, attempt: &Attempt) -> Result<Option<GrantPause>> {
        let Attempt::Acquired(lease) = attempt else { return Ok(None) };
        let pause = self.pause(request).await;
        if !matches!(pause, Ok(None)) {
            let released = lease.release(self.0.clock.now() + request.op_timeout()).await;
            released.map_err(|error| error.with_effect(Effect::Unknown))?;
            request.restart_with_new_id();
        }
        pause
    }

    pub(super) async fn try_outside_pause(&self, request: &Request) -> Result<Attempt> {
        if let Some(pause) = self.pause(request).await? {
            return Err(pause.into_error(Effect::NotApplied));
        }
        let attempt = self.try_once(request).await?;
        match self.pause_after(request, &attempt).await? {
            Some(pause) => Err(pause.into_error(Effect::NotApplied)),
            None => Ok(attempt),
        }
    }

    pub(super) async fn wait_beyond_pause(&self, request: &Request) -> Result<Attempt> {
        loop {
            while let Some(pause) = self.pause(request).await? {
                let info = LockInfo::free(request.key().clone());
                request.report_waiting(info.clone());
                if self.0.clock.timeout_at(pause.until, request.cancel().fired()).await.is_some() {
                    if request.was_queued() {
                        self.0.edit(request.key(), Edit::Remove(request.holder()), request.op_timeout()).await?;
                    }
                    return Ok(Attempt::Held(info));
                }
            }
            let attempt = self.wait_in_queue(request).await?;
            if self.pause_after(request, &attempt).await?.is_none() {
                return Ok(attempt);
            }
        }
    }
}
