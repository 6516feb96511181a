//! The calls of a backend with an injected bug.

use super::{Backend, Flaw};
use async_trait::async_trait;
use dlock_core::backend::record::RecordBackend;
use dlock_core::backend::{Attempt, Capabilities, Lease, LockBackend, NoteStore, Parked, Request};
use dlock_core::{Clock, Effect, Error, ErrorKind, HolderId, LockInfo, LockKey, Mode, Result, Ttl};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl LockBackend for Backend {
    fn name(&self) -> &'static str {
        self.inner.name()
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.inner.capabilities();
        capabilities.shows.remaining &= !self.flaw.is_some_and(Flaw::hides_remaining);
        capabilities
    }

    fn clock(&self) -> Clock {
        self.inner.clock()
    }

    async fn try_acquire(&self, request: &Request) -> Result<Attempt> {
        if self.has(Flaw::TryHangs) {
            std::future::pending::<()>().await;
        }
        if self.has(Flaw::TryWaits) || self.has(Flaw::TryWaitsBriefly) {
            return self
                .wait_at_most(Duration::from_millis(if self.has(Flaw::TryWaits) { 4_000 } else { 300 }), request)
                .await
                .or(Ok(Attempt::Held(LockInfo::free(request.key().clone()))));
        }
        if self.has(Flaw::CallsBlockBriefly) {
            std::thread::sleep(Duration::from_millis(3));
        }
        let is_blocked = match self.flaw {
            Some(Flaw::HoldersFoundByPrefix) => self.inner.list(&format!("{}/", request.key())).next().await.is_some(),
            Some(Flaw::NestedKeys | Flaw::QueueNamedLikeALock) => {
                self.finds_data_of_another_lock(request.key()).await?
            }
            Some(Flaw::ExpiredWriterBlocksReaders) => {
                request.mode() == Mode::Shared
                    && self.store.modes(request.key()).contains(&Mode::Exclusive)
                    && !self.inner.inspect(request.key()).await?.is_held()
            }
            Some(Flaw::WithdrawalDisturbsOthers) => self.is_withdrawing.load(Ordering::SeqCst),
            _ => false,
        };
        // The script removes the expired writer only after it has checked the mode, so the next attempt succeeds.
        if is_blocked && self.has(Flaw::ExpiredWriterBlocksReaders) {
            self.inner.withdraw(&Request::new(request.key().clone())).await?;
        }
        if is_blocked {
            return Ok(Attempt::Held(LockInfo::free(request.key().clone())));
        }
        if (self.has(Flaw::ExpiredHoldersDisagree) || self.has(Flaw::ExpiredWaitersDisagree))
            && let Some(other) =
                self.store.modes(request.key()).into_iter().find(|other| !request.mode().agrees_with(*other))
        {
            return Err(request.mode_conflict(other));
        }
        let _connection = self.connections.take(self.clock().now() + request.op_timeout()).await?;
        let is_cut_off = self.has(Flaw::DeadAfterRestart) && self.was_restarted();
        let answer = match self.inner.try_acquire(&self.request(request)).await {
            Err(error) if self.has(Flaw::DoubtNotReported) => Err(error.with_effect(Effect::NotApplied)),
            Err(error) if self.has(Flaw::FailedTryLeavesAWaiter) => {
                let direct = RecordBackend::with_store(self.store.connect());
                let waiter = request.clone();
                tokio::spawn(async move { direct.acquire(&waiter).await });
                self.clock().sleep(Duration::from_millis(50)).await;
                Err(error.with_effect(Effect::NotApplied))
            }
            Err(error) if self.has(Flaw::TtlInSecondRequest) => {
                // Leave behind a lock that practically never expires.
                self.store.remove(request.key());
                let endless = request.clone().with_ttl(Ttl::new(Ttl::MAX_DURATION).unwrap());
                let _ = RecordBackend::with_store(self.store.connect()).try_acquire(&endless).await;
                Err(error)
            }
            Err(error) if self.has(Flaw::DisagreementIgnored) && error.kind() == ErrorKind::InvalidConfig => {
                Ok(Attempt::Held(LockInfo::free(request.key().clone())))
            }
            Err(_) if self.has(Flaw::RefusedIsHeld) => Ok(Attempt::Held(LockInfo::free(request.key().clone()))),
            Err(error)
                if [Flaw::DeadForGood, Flaw::RetryTakesOwnLock, Flaw::FailureEndsNotifications]
                    .into_iter()
                    .any(|flaw| self.has(flaw)) =>
            {
                self.has_failed.store(true, Ordering::SeqCst);
                Err(error)
            }
            Ok(Attempt::Held(info)) if self.has(Flaw::TryShortensTheLease) && request.ttl().get().as_secs() < 1 => {
                let store = self.store.clone();
                let key = request.key().clone();
                let clock = self.clock();
                tokio::spawn(async move {
                    clock.sleep(Duration::from_secs(5)).await;
                    store.remove(&key);
                });
                Ok(Attempt::Held(info))
            }
            Ok(Attempt::Held(info)) if self.has(Flaw::FailedTrySetsTheTtl) => {
                self.store.set_ttl(request.key(), request.ttl().get());
                Ok(Attempt::Held(info))
            }
            Ok(_) if is_cut_off || (self.has(Flaw::DeadForGood) && self.has_failed.load(Ordering::SeqCst)) => {
                Err(Error::new(ErrorKind::Unavailable, "no connection is left"))
            }
            answer => answer,
        };
        if self.has(Flaw::BrokenConnectionNotInDoubt) {
            // The reply is on its way.
            self.clock().sleep(Duration::from_millis(5)).await;
            if self.was_restarted() {
                return Err(Error::new(ErrorKind::Unavailable, "the connection was reset"));
            }
        }
        Ok(self.attempt(answer?, request).await)
    }

    async fn acquire(&self, request: &Request) -> Result<Attempt> {
        *self.waiting_since.lock().unwrap() = self.clock().now();
        let attempt = self.wait(request).await?;
        Ok(self.attempt(attempt, request).await)
    }

    async fn withdraw(&self, request: &Request) -> Result<()> {
        if self.has(Flaw::WithdrawalBlocksBriefly) {
            std::thread::sleep(Duration::from_millis(3));
        }
        if self.has(Flaw::AcquireInDoubtLeft) {
            return Ok(());
        }
        if self.has(Flaw::WithdrawalFreesAnyHolder) {
            self.store.remove(request.key());
        }
        if self.has(Flaw::WithdrawnTwiceFails) {
            let info = self.inner.inspect(&self.key(request.key())).await?;
            if !info.holders.iter().any(|holder| holder.id == request.holder()) {
                return Err(Error::new(ErrorKind::Unexpected, "there is no such acquisition"));
            }
        }
        if self.has(Flaw::WithdrawalDisturbsOthers) {
            self.is_withdrawing.store(true, Ordering::SeqCst);
            self.clock().sleep(Duration::from_millis(1)).await;
            self.is_withdrawing.store(false, Ordering::SeqCst);
        }
        match self.inner.withdraw(&self.request(request)).await {
            Err(_) if self.has(Flaw::LostUndoForgotten) => Ok(()),
            withdrawn => withdrawn,
        }
    }

    async fn inspect(&self, key: &LockKey) -> Result<LockInfo> {
        let info = match self.flaw {
            Some(Flaw::InspectJoinsEarlierRead) => self.join_earlier_read(key.clone()).await?,
            _ => self.inner.inspect(&self.key(key)).await?,
        };
        let mut info = self.shown(info);
        info.key = key.clone();
        Ok(if self.has(Flaw::DroppedInspectMixesReplies) { self.next_answer(info).await } else { info })
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        let ignores_renewals = self.has(Flaw::ListIgnoresRenewals);
        let shown = move |mut info: LockInfo| {
            for holder in info.holders.iter_mut().filter(|_| ignores_renewals) {
                let held = holder.since.and_then(|since| since.elapsed().ok()).unwrap_or_default();
                holder.remaining = holder.remaining.map(|remaining| remaining.saturating_sub(held));
            }
            info
        };
        self.inner.list(prefix).map_ok(shown).boxed()
    }

    async fn break_lock(&self, key: &LockKey, holder: &HolderId) -> Result<bool> {
        if self.has(Flaw::BreakComparesIdsByPrefix) {
            let holders = self.inner.inspect(key).await?.holders;
            let similar = holders.iter().find(|other| other.id.as_str().starts_with(holder.as_str()));
            return self.inner.break_lock(key, similar.map_or(holder, |other| &other.id)).await;
        }
        let key = self.key(key);
        if self.has(Flaw::BreakWaitsForever) {
            while self.inner.inspect(&key).await.is_err() {
                self.clock().sleep(Duration::from_millis(100)).await;
            }
        }
        let holders: Vec<_> = self.inner.inspect(&key).await?.holders.into_iter().map(|holder| holder.id).collect();
        match self.flaw {
            Some(Flaw::BreaksWhoeverHolds) if !holders.is_empty() => self.inner.break_lock(&key, &holders[0]).await,
            Some(Flaw::BreakRemovesAllHolders) => {
                for id in &holders {
                    self.inner.break_lock(&key, id).await?;
                }
                Ok(holders.contains(holder))
            }
            Some(Flaw::RefusedBreakFindsNobody) => self.inner.break_lock(&key, holder).await.or(Ok(false)),
            Some(Flaw::BreakFindsExpiredHolders) if holders.is_empty() => Ok(!self.store.modes(&key).is_empty()),
            Some(Flaw::BreakIgnoresWaiters) if !holders.contains(holder) => Ok(false),
            Some(Flaw::BreakWakesNobody) => {
                self.store.be_quiet(true);
                let broken = self.inner.break_lock(&key, holder).await;
                self.store.be_quiet(false);
                broken
            }
            _ => {
                if self.has(Flaw::TokenResetByBreak) {
                    self.tokens.lock().unwrap().remove(key.as_str());
                }
                self.inner.break_lock(&key, holder).await
            }
        }
    }

    fn can_park(&self) -> bool {
        true
    }

    async fn adopt(&self, request: &Request, parked: &Parked) -> Result<Option<Arc<dyn Lease>>> {
        let mut parked = parked.clone();
        if self.has(Flaw::AdoptsAnyHolder) {
            parked.holder =
                self.inner.inspect(request.key()).await?.holders.pop().map_or(parked.holder, |holder| holder.id);
        }
        if self.has(Flaw::RepeatedAdoptionFails) {
            request.restart_with_new_id();
        }
        let is_certain = self.has(Flaw::AdoptionNeverInDoubt);
        let adopted = self.inner.adopt(request, &parked).await;
        let mut adopted =
            adopted.map_err(|error| if is_certain { error.with_effect(Effect::NotApplied) } else { error })?;
        if adopted.is_none()
            && self.has(Flaw::AdoptsAFreeLock)
            && let Attempt::Acquired(lease) = self.inner.try_acquire(request).await?
        {
            adopted = Some(lease);
        }
        if let Some(inner) = adopted.as_ref().filter(|_| self.has(Flaw::AdoptionValidFromReply)) {
            let now = self.clock().now();
            inner.deadline().extend(now, dlock_core::backend::valid_until(now, inner.ttl()));
        }
        Ok(adopted.map(|inner| self.lease(inner, request, request.ttl().get())))
    }

    async fn prolong(&self, request: &Request, parked: &Parked) -> Result<bool> {
        let holders = async || self.inner.inspect(request.key()).await.map(|info| info.holders);
        if self.has(Flaw::ProlongChecksThenWrites) && holders().await?.iter().any(|holder| holder.id == parked.holder) {
            for other in holders().await?.into_iter().filter(|holder| holder.id != parked.holder) {
                self.inner.break_lock(request.key(), &other.id).await?;
            }
        }
        if self.has(Flaw::RefusedProlongSucceeds) || self.has(Flaw::RefusedProlongSucceedsUnseen) {
            return self.inner.prolong(request, parked).await.or(Ok(true));
        }
        Ok(self.has(Flaw::ProlongNotStored)
            || self.inner.prolong(request, parked).await?
            || self.has(Flaw::ProlongAlwaysSucceeds))
    }

    async fn prolong_at_least(&self, request: &Request, parked: &Parked) -> Result<bool> {
        if self.has(Flaw::StepReadsThenWrites) {
            let remaining = self.inner.inspect(request.key()).await?.holders.pop().and_then(|holder| holder.remaining);
            let time = dlock_core::Ttl::new(remaining.unwrap_or_default().max(request.ttl().get()))?;
            return self.inner.prolong(&request.clone().with_ttl(time), parked).await;
        }
        if self.has(Flaw::StepSetsItsTime) {
            return self.inner.prolong(request, parked).await;
        }
        Ok(self.has(Flaw::StepNotStored) || self.inner.prolong_at_least(request, parked).await?)
    }

    fn longest_parking(&self) -> Duration {
        self.inner.longest_parking()
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(self)
    }

    async fn diagnose(&self) -> Result<dlock_core::Diagnosis> {
        Ok(dlock_core::Diagnosis::default())
    }

    async fn close(&self) -> Result<()> {
        if self.is_closed.swap(true, Ordering::SeqCst) && self.has(Flaw::CloseFailsTwice) {
            return Err(Error::new(ErrorKind::Closed, "there is no connection to close"));
        }
        self.inner.close().await
    }

    #[cfg(unix)]
    fn liveness_fd(&self) -> Option<std::os::fd::OwnedFd> {
        self.inner.liveness_fd()
    }
}
