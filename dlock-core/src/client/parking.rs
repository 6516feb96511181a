//! The requests for parked locks, including retries. The store keeps a parked lock although no process renews it.

use super::store::{Granted, Store};
use crate::backend::Parked;
use crate::{Error, Lease, LockKey, Moment, Release, Request, Result, Ttl};
use std::sync::Arc;
use std::time::Duration;

/// A lease that no task uses any more.
pub(crate) struct Ending {
    pub(crate) granted: Granted,
    /// The request to park the lease. Without one, the lease is released.
    pub(crate) parking: Option<Box<Request>>,
}

impl Store {
    /// The shortest TTL of this store that is at least `time`.
    pub(crate) fn parking_time(&self, time: Duration) -> Ttl {
        let range = self.backend.capabilities().ttl;
        Ttl::new(time.max(range.min).max(Ttl::MIN.get())).unwrap_or(Ttl::MAX).rounded_up_to(range.step)
    }

    /// Releases or parks a lease. If the store does not reply within `op_timeout`, the call continues in the background.
    pub(crate) async fn end(self: &Arc<Self>, ending: &Ending) -> Result<Release> {
        let Some(request) = &ending.parking else { return self.release(&ending.granted).await };
        let parked = Box::pin(self.park(&ending.granted, request, false)).await?;
        Ok(if parked.is_some() { Release::Released } else { Release::AlreadyLost })
    }

    /// Parks a lease. After an error, the client tries again in the background, and then frees the lock if `needs_result`.
    pub(crate) async fn park(
        self: &Arc<Self>,
        granted: &Granted,
        request: &Request,
        needs_result: bool,
    ) -> Result<Option<Parked>> {
        self.runtime().check()?;
        let parked = self.park_until(granted, request, self.clock.now() + request.op_timeout()).await;
        if parked.as_ref().is_err_and(Error::is_retryable) {
            let store = self.clone();
            let granted = granted.clone();
            let request = request.clone();
            self.calls.in_background(async move {
                let parked = store.park_until(&granted, &request, granted.lease.deadline().at()).await;
                match parked {
                    Ok(Some(parked)) if needs_result => store.free(request.key(), &parked).await,
                    Ok(Some(_)) => Ok(()),
                    Ok(None) | Err(_) => store.release(&granted).await.map(drop),
                }
            });
        } else if !matches!(parked, Ok(Some(_))) {
            // The release reports nothing new, but it frees a lock that could not be parked.
            let _ = self.release(granted).await;
        }
        parked
    }

    async fn park_until(&self, granted: &Granted, request: &Request, until: Moment) -> Result<Option<Parked>> {
        self.retry_until(until, || granted.lease.park(request)).await
    }

    /// Repeats the request until the store replies.
    pub(super) async fn adopt(self: &Arc<Self>, request: &Request, parked: &Parked) -> Result<Option<Arc<dyn Lease>>> {
        let adopt =
            || async { self.backend.adopt(request, parked).await.inspect_err(|error| request.record_effect(error)) };
        let adopted = self.retry_until(self.clock.now() + request.op_timeout(), adopt).await;
        if request.is_in_doubt() && !matches!(adopted, Ok(Some(_))) {
            self.withdraw(request);
        }
        adopted
    }

    pub(crate) async fn prolong(&self, key: &LockKey, parked: &Parked, time: Duration) -> Result<bool> {
        let request = self.request(key, time);
        self.retry_until(self.clock.now() + request.op_timeout(), || self.backend.prolong(&request, parked)).await
    }

    /// Frees a parked lock whose name nobody has received.
    pub(crate) async fn free(self: &Arc<Self>, key: &LockKey, parked: &Parked) -> Result<()> {
        let request = self.request(key, self.settings.ttl);
        match self.adopt(&request, parked).await? {
            Some(lease) => self.release(&Granted::new(lease, &request)).await.map(drop),
            None => Ok(()),
        }
    }

    fn request(&self, key: &LockKey, ttl: Duration) -> Request {
        let request =
            Request::new(key.clone()).with_ttl(self.parking_time(ttl)).with_label(self.settings.label.clone());
        request.with_op_timeout(self.settings.op_timeout)
    }
}
