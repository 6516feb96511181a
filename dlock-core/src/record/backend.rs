//! [`RecordBackend`]: turns a [`RecordStore`] into a [`LockBackend`].

use super::entrance::PassedGate;
use super::gate::LONGEST_HOLD;
use super::lease::{RecordLease, UnreleasedLease, transfer};
use super::updater::RecordUpdater;
use super::{AcquireOutcome, Edit, Entry, ExpiryView, Holder, RecordStore, Snapshot};
use crate::backend::engine::Engine;
use crate::backend::{NoteStore, Parked};
use crate::types::op_timeout::OP_TIMEOUT;
use crate::{
    Attempt, Capabilities, Clock, Deadline, Effect, FencingToken, HolderId, HolderInfo, Lease, LockBackend, LockInfo,
    LockKey, Moment, Request, Result, WaiterInfo,
};
use async_trait::async_trait;
use futures_core::stream::BoxStream;
use futures_util::StreamExt;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

/// A [`LockBackend`] for any [`RecordStore`], with exclusive locks, shared locks and permits. Clones share one cache of
/// records.
pub struct RecordBackend<S: RecordStore>(pub(super) Arc<RecordUpdater<S>>);

impl<S: RecordStore> fmt::Debug for RecordBackend<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordBackend").field("store", &self.0.store.name()).finish_non_exhaustive()
    }
}

impl<S: RecordStore> Clone for RecordBackend<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S: RecordStore> RecordBackend<S> {
    /// Creates a backend for a store.
    pub fn with_store(store: S) -> Self {
        Self(Arc::new(RecordUpdater::new(store)))
    }

    /// The store.
    pub fn store(&self) -> &S {
        &self.0.store
    }

    /// Creates a lease that expires `ttl` after `sent`. The client sent its last successful request at `sent`.
    pub(super) fn lease(
        &self,
        request: &Request,
        holder: &Holder,
        sent: Moment,
        ttl: Duration,
        gate: Option<PassedGate<S>>,
    ) -> Arc<dyn Lease> {
        if let Some(gate) = &gate {
            gate.keep_until(self.0.clock.now() + LONGEST_HOLD);
        }
        let deadline = Deadline::new(self.0.valid_until(holder, sent, ttl));
        self.0.notifier.add_holder(&holder.entry.id, &deadline);
        let lease = Arc::new(RecordLease {
            updater: self.0.clone(),
            key: request.key().clone(),
            holder: holder.clone(),
            is_for_several_tasks: request.tokens() > 1,
            is_bulk: request.is_bulk,
            deadline,
            op_timeout: request.op_timeout(),
            state: Arc::default(),
            failovers: AtomicU64::new(0),
            is_parking: AtomicBool::new(false),
            hold: Mutex::new(Some(UnreleasedLease { gate, _counted: self.0.leases.clone() })),
        });
        self.0.long_leases.add(&lease);
        lease
    }

    fn info(&self, key: &LockKey, mut snapshot: Snapshot<S::Version>) -> Result<LockInfo> {
        let view = self.0.view(key, &snapshot)?;
        snapshot.record.remove_expired(&view);
        Ok(lock_info(&*self.0.store, key, &snapshot, &view))
    }

    /// Gives a parked lock a new time. Returns whether the record has that lock.
    async fn prolong_parked(&self, request: &Request, parked: &Parked, at_least: bool) -> Result<bool> {
        let edit = Edit::Prolong {
            id: parked.holder.clone(),
            ttl_ms: request.ttl().as_millis(),
            origin: self.0.store.parked_origin(),
            at_least,
            refuses_late: request.refuses_late_ticket,
        };
        Ok(self.0.edit(request.key(), edit, request.op_timeout()).await?.answer != AcquireOutcome::NotFound)
    }
}

#[async_trait]
impl<S: RecordStore> LockBackend for RecordBackend<S> {
    fn name(&self) -> &'static str {
        self.0.store.name()
    }

    fn capabilities(&self) -> Capabilities {
        Engine::Records.answers();
        self.0.store.capabilities()
    }

    fn clock(&self) -> Clock {
        self.0.clock.clone()
    }

    async fn try_acquire(&self, request: &Request) -> Result<Attempt> {
        self.check_pause(request).await?;
        let attempt = self.try_once(request).await?;
        self.unless_paused(request, attempt).await
    }

    async fn acquire(&self, request: &Request) -> Result<Attempt> {
        self.wait_outside_pause(request).await
    }

    async fn withdraw(&self, request: &Request) -> Result<()> {
        self.0.edit(request.key(), Edit::Withdraw(request.holder()), request.op_timeout()).await.map(drop)
    }

    async fn inspect(&self, key: &LockKey) -> Result<LockInfo> {
        self.info(key, self.0.read(key, Moment::MAX).await?)
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        let this = self.clone();
        let locks = self
            .0
            .store
            .scan_used(prefix)
            .map(move |found| found.and_then(|(key, snapshot)| this.info(&key, snapshot)));
        let is_used = |info: &Result<LockInfo>| {
            let is_idle =
                info.as_ref().is_ok_and(|info| !info.is_held() && info.waiters.as_ref().is_none_or(Vec::is_empty));
            std::future::ready(!is_idle)
        };
        locks.filter(is_used).boxed()
    }

    async fn break_lock(&self, key: &LockKey, holder: &HolderId) -> Result<bool> {
        let removed = self.0.edit(key, Edit::Remove(holder.clone()), OP_TIMEOUT).await?;
        let is_removed = removed.answer != AcquireOutcome::NotFound || removed.is_repeated;
        if is_removed {
            self.0.notifier.revoke(holder, self.0.clock.now());
        }
        Ok(is_removed)
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        self.store().notes()
    }

    fn longest_parking(&self) -> Duration {
        // The expiry time is only a number in the record.
        Duration::MAX
    }

    fn can_park(&self) -> bool {
        true
    }

    async fn adopt(&self, request: &Request, parked: &Parked) -> Result<Option<Arc<dyn Lease>>> {
        // The store may have lost another adoption of the same lock.
        self.check_pause(request).await?;
        let adopted = transfer(&self.0, &parked.holder, request, self.0.store.origin()).await?;
        if adopted.is_some() {
            self.check_pause(request).await.map_err(|error| error.with_effect(Effect::Unknown))?;
        }
        Ok(adopted.map(|(holder, sent)| self.lease(request, &holder, sent, holder.entry.ttl(), None)))
    }

    async fn prolong(&self, request: &Request, parked: &Parked) -> Result<bool> {
        self.prolong_parked(request, parked, false).await
    }

    async fn prolong_at_least(&self, request: &Request, parked: &Parked) -> Result<bool> {
        self.prolong_parked(request, parked, true).await
    }

    async fn diagnose(&self) -> Result<crate::Diagnosis> {
        let mut diagnosis = self.0.store.diagnose().await?;
        // Every read reports the store's time. The user may lack the right to read this key.
        let answer_by = self.0.clock.now() + OP_TIMEOUT;
        let read = self.0.store.read(&LockKey::new("dlock-doctor")?, answer_by).await;
        if let Some(reading) = read.ok().and_then(|snapshot| snapshot.reading) {
            diagnosis.compare_clock(SystemTime::UNIX_EPOCH + Duration::from_micros(reading.unix_micros));
        }
        Ok(diagnosis)
    }

    async fn close(&self) -> Result<()> {
        self.0.store.close().await
    }

    #[cfg(unix)]
    fn liveness_fd(&self) -> Option<std::os::fd::OwnedFd> {
        self.0.store.liveness_fd()
    }
}

pub(super) fn lock_info<S: RecordStore>(
    store: &S,
    key: &LockKey,
    snapshot: &Snapshot<S::Version>,
    view: &ExpiryView,
) -> LockInfo {
    let since = |entry: &Entry| Some(SystemTime::UNIX_EPOCH + Duration::from_micros(entry.since));
    let mut info = LockInfo::free(key.clone());
    // Show the last token only if the key has a record. Without a record, some stores return the largest token of any
    // removed record, and that token may belong to another key.
    let has_token = snapshot.version.is_some() && snapshot.record.last_token > 0;
    info.last_token = has_token.then_some(FencingToken(snapshot.record.last_token));
    for Holder { entry, token, floor: _, expires } in &snapshot.record.holders {
        let mut holder = HolderInfo::new(entry.id.clone());
        holder.label = Some(entry.label.clone());
        holder.mode = Some(entry.mode);
        holder.token = Some(FencingToken(*token));
        holder.is_kept_by_command = entry.origin.as_deref().is_some_and(|origin| store.is_kept_by_command(origin));
        if !holder.is_kept_by_command {
            // The store's clock is known only approximately, so the computed remaining time may exceed the TTL.
            holder.remaining = Some(expires.since(view.now.earliest).min(entry.ttl()));
        }
        holder.since = since(entry);
        info.holders.push(holder);
    }
    for waiter in &snapshot.record.queue {
        let mut shown = WaiterInfo::new(waiter.entry.id.clone());
        shown.label = Some(waiter.entry.label.clone());
        shown.mode = Some(waiter.entry.mode);
        shown.since = since(&waiter.entry);
        info.waiters.get_or_insert_default().push(shown);
    }
    info
}
