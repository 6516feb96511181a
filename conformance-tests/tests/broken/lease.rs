//! A lease with an injected bug.

use super::backend::Connections;
use super::{Flaw, Store};
use async_trait::async_trait;
use dlock_core::backend::{Attempt, Deadline, Lease, LockBackend, Parked, Release, Request, valid_until};
use dlock_core::{Clock, Effect, Error, ErrorKind, FencingToken, HolderId, LostCause, Moment, Result, Ttl};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// A lease implementation with one deliberate bug.
#[derive(Debug)]
pub(super) struct Broken {
    pub(super) inner: Arc<dyn Lease>,
    pub(super) flaw: Option<Flaw>,
    pub(super) backend: Arc<dyn LockBackend>,
    pub(super) store: Store,
    /// The request as it was sent to the store.
    pub(super) request: Request,
    pub(super) token: AtomicU64,
    pub(super) ttl: Duration,
    pub(super) deadline: Deadline,
    pub(super) released: AtomicBool,
    /// Locked during a renewal, for [`Flaw::ReleaseWaitsForRenewals`].
    pub(super) renewing: tokio::sync::Mutex<()>,
    pub(super) connections: Connections,
    pub(super) renewal_connections: Connections,
}

impl Broken {
    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    /// Removes all holders of the lock.
    async fn delete(&self) -> Result<()> {
        for holder in self.backend.inspect(self.request.key()).await?.holders {
            self.backend.break_lock(self.request.key(), &holder.id).await?;
        }
        Ok(())
    }

    async fn take_again(&self) -> Result<bool> {
        Ok(matches!(self.backend.try_acquire(&self.request).await?, Attempt::Acquired(_)))
    }

    /// Sets the deadline to one TTL from now, no matter when the request was sent.
    fn extend(&self) {
        let now = self.backend.clock().now();
        self.deadline.extend(now, valid_until(now, self.ttl));
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Lease for Broken {
    fn holder(&self) -> HolderId {
        self.inner.holder()
    }

    fn token(&self) -> FencingToken {
        FencingToken(self.token.load(Ordering::SeqCst))
    }

    fn last_token(&self) -> FencingToken {
        match self.flaw {
            // The store has reserved only one token.
            Some(Flaw::RangeNotReserved) => FencingToken(self.token().0 + 999),
            Some(Flaw::RangeOfAnySize) => FencingToken(self.token().0 + 59_999_999),
            Some(Flaw::TokensInMilliseconds) => {
                FencingToken(self.token().0 + self.inner.last_token().0 - self.inner.token().0)
            }
            Some(_) if self.token() != self.inner.token() => self.token(),
            _ => self.inner.last_token(),
        }
    }

    fn fence_floor(&self) -> Option<FencingToken> {
        let is_wrong =
            self.has(Flaw::FloorIsOwnToken) || (self.has(Flaw::FloorOfWaiterIsOwnToken) && self.request.was_queued());
        if is_wrong { Some(self.token()) } else { self.inner.fence_floor() }
    }

    fn ttl(&self) -> Duration {
        self.ttl
    }

    fn deadline(&self) -> &Deadline {
        &self.deadline
    }

    async fn renew(&self, answer_by: Moment) -> Result<()> {
        if self.has(Flaw::RenewalNotStored) {
            self.extend();
            return Ok(());
        }
        let _connection = self.connections.take(answer_by).await?;
        let _renewal_connection = self.renewal_connections.take(answer_by).await?;
        if self.has(Flaw::SlowRenewalsTwoAtATime) {
            self.backend.inspect(self.request.key()).await?;
            self.backend.inspect(self.request.key()).await?;
        }
        let _renewing = self.renewing.lock().await;
        let extra = Duration::from_secs(if self.has(Flaw::RenewalIgnoresItsLimit) { 5 } else { 0 });
        let renewed = self.inner.renew(answer_by + extra).await;
        match self.flaw {
            Some(Flaw::TokenRenewed) => drop(self.token.fetch_add(1, Ordering::SeqCst)),
            Some(Flaw::RenewalIgnoresBreak) => {
                self.extend();
                return Ok(());
            }
            Some(Flaw::RefusedRenewalSucceedsUnseen) if self.store.check_refusal().is_err() => {
                self.extend();
                return Ok(());
            }
            Some(Flaw::UnansweredRenewalExtends) if renewed.as_ref().is_err_and(Error::is_retryable) => self.extend(),
            Some(Flaw::RenewalValidFromReply) if renewed.is_ok() => self.extend(),
            _ => {}
        }
        let Err(lost) = renewed else { return Ok(()) };
        if self.has(Flaw::RenewalEndsAReleasedLease) && lost.kind() == ErrorKind::LeaseLost {
            self.inner.deadline().mark_gone(self.backend.clock().now());
        }
        if self.has(Flaw::RenewalUnansweredIsLoss) {
            self.deadline.end(LostCause::Expired);
            return Err(Error::lost(LostCause::Expired));
        }
        if let (Some(Flaw::LocksShareADeadline), Some(cause)) = (self.flaw, lost.lost_cause()) {
            self.deadline.end(cause);
        }
        let is_late = self.backend.clock().now() >= self.deadline.at();
        let is_renewed = match self.flaw {
            Some(Flaw::RenewRevives) => self.released.load(Ordering::SeqCst) && self.take_again().await?,
            Some(Flaw::RenewTakesOver) => {
                self.delete().await?;
                self.take_again().await?
            }
            Some(Flaw::LateRenewRevives) => is_late && self.take_again().await?,
            Some(Flaw::AnyReaderRenews) => self.backend.inspect(self.request.key()).await?.is_held(),
            _ => false,
        };
        if is_renewed { Ok(()) } else { Err(lost) }
    }

    async fn release(&self, answer_by: Moment) -> Result<Release> {
        if self.has(Flaw::ReleaseForgotten) {
            return Ok(Release::Released);
        }
        if self.has(Flaw::ExpiredLeaseNotReleased) && self.deadline.at() <= self.backend.clock().now() {
            return Ok(Release::AlreadyLost);
        }
        if self.has(Flaw::ReleaseChecksThenDeletes) {
            let holders = self.backend.inspect(self.request.key()).await?.holders;
            if !holders.iter().any(|holder| holder.id == self.holder()) {
                return Ok(Release::AlreadyLost);
            }
            self.delete().await?;
            return Ok(Release::Released);
        }
        if self.has(Flaw::ReleaseWaitsForRenewals) {
            let _ = self.renewing.lock().await;
        }
        let _connection = self.connections.take(answer_by).await?;
        let is_second = self.released.swap(true, Ordering::SeqCst);
        let released = match self.inner.release(answer_by).await {
            Err(_) if self.has(Flaw::LostReleaseForgotten) => Release::Released,
            // The first attempt has already released the lock.
            Err(_) if self.has(Flaw::LostReleaseIsLoss) => Release::AlreadyLost,
            released => released?,
        };
        if self.has(Flaw::BrokenLockIsReleased) && !self.backend.inspect(self.request.key()).await?.is_held() {
            return Ok(Release::Released);
        }
        if self.has(Flaw::PermitFreedTwice) && released == Release::AlreadyLost {
            self.store.add_permit();
        }
        let deletes = (self.has(Flaw::SecondReleaseOfAnother) && is_second)
            || (self.has(Flaw::ReleaseOfAnother) && released == Release::AlreadyLost);
        if deletes {
            self.delete().await?;
            return Ok(Release::Released);
        }
        Ok(released)
    }

    async fn park(&self, request: &Request) -> Result<Option<Parked>> {
        if self.has(Flaw::ParkReleases) {
            self.inner.release(self.backend.clock().now() + request.op_timeout()).await?;
            return Ok(Some(Parked::new(request.holder(), self.token())));
        }
        if self.has(Flaw::ParksAFreeLock)
            && !self.backend.inspect(request.key()).await?.is_held()
            && let Attempt::Acquired(lease) = self.backend.try_acquire(request).await?
        {
            return Ok(Some(Parked::new(lease.holder(), lease.token())));
        }
        if self.has(Flaw::ParkKeepsTheTtl) {
            // A clone of the request would still know the exact end of a job.
            let other = Request::new(request.key().clone()).with_label(request.label()).with_ttl(self.request.ttl());
            return self.inner.park(&other).await;
        }
        if self.has(Flaw::ParksForADayAtMost) {
            return self.inner.park(&request.clone().with_ttl(request.ttl().min(Ttl::MAX))).await;
        }
        let is_certain = self.has(Flaw::ParkingNeverInDoubt);
        self.inner
            .park(request)
            .await
            .map_err(|error| if is_certain { error.with_effect(Effect::NotApplied) } else { error })
    }
}

/// Returns the lease's deadline. With some of the injected bugs, this deadline is wrong.
pub(super) fn deadline(flaw: Option<Flaw>, inner: &Arc<dyn Lease>, shared: &Deadline, ttl: Duration) -> Deadline {
    let replied = Clock::system().now();
    match flaw {
        Some(Flaw::ValidFromReply | Flaw::LateGrantBelieved | Flaw::LongTtl | Flaw::ShortTtl) => {
            Deadline::new(valid_until(replied, ttl))
        }
        Some(Flaw::LostByReplyOnly) => Deadline::new(replied + Duration::from_secs(600)),
        Some(Flaw::HandOverBelievedLonger) => Deadline::new(valid_until(replied, 2 * ttl)),
        Some(Flaw::RenewalValidFromReply | Flaw::RenewalNotStored | Flaw::RenewalIgnoresBreak) => {
            Deadline::new(inner.deadline().at())
        }
        Some(Flaw::LocksShareADeadline) => shared.clone(),
        _ => inner.deadline().clone(),
    }
}
