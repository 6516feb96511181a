//! [`RecordBackend`]: turns a [`RecordStore`] into a [`LockBackend`].

use super::entrance::{Entrance, PassedGate, Taken, time_to_keep};
use super::gate::{LONGEST_HOLD, Then};
use super::lease::{Hold, RecordLease};
use super::planner::{QueueSpeed, refresh_interval};
use super::retry::Purpose;
use super::transitions::queue_ttl;
use super::update::{Transition, Update, Updated, crowded, removal};
use super::updater::RecordUpdater;
use super::{
    AcquireKind, AcquireOutcome, Entry, ExpiryView, Holder, MAX_ENTRIES, RecordStore, Snapshot, time_to_next_read,
};
use crate::Subscription;
use crate::backend::admission::Slot;
use crate::backend::{NoteStore, Parked};
use crate::{
    Attempt, Capabilities, Clock, Deadline, Error, ErrorKind, FencingToken, HolderId, HolderInfo, Lease, LockBackend,
    LockInfo, LockKey, LocksBuilder, Mode, Moment, Request, Result, WaiterInfo,
};
use async_trait::async_trait;
use futures_core::stream::BoxStream;
use futures_util::StreamExt;
use futures_util::future::join;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

/// The smallest number of fencing tokens for an exclusive request that has to wait. More tasks of the client may arrive during the
/// wait. With only one token, these tasks would have to wait for all other clients a second time.
pub(super) const MIN_TOKENS_WHEN_QUEUED: u32 = 64;

/// What a request knows about its own entry in the record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// The store has confirmed no entry during this call.
    Unconfirmed,
    /// The entry is in the queue, and counts from this moment.
    RefreshedAt(Moment),
    /// The record has granted a lease that must be extended before its use.
    Granted,
}

/// A [`LockBackend`] for any [`RecordStore`], with exclusive locks, shared locks and permits. Clones share one cache of records.
#[derive(Debug)]
pub struct RecordBackend<S: RecordStore>(Arc<RecordUpdater<S>>);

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

    /// Sends a request to acquire the lock, or to refresh a queue entry. Returns `None` if it was cancelled, or if the writes of
    /// other clients have left no room for it. `grants` is how often the request has seen the lock go to others.
    ///
    /// A refresh that discovers a grant changes nothing, and answers `Queued` with that record.
    async fn request(
        &self,
        request: &Request,
        kind: AcquireKind,
        standing: Standing,
        gate: Option<&PassedGate<S>>,
        grants: usize,
    ) -> Result<Option<Updated<AcquireOutcome, S::Version>>> {
        let entry = Entry::of(request, self.0.store.origin());
        let purpose = match standing {
            // The whole queue waits for this write, so it must not pause like that of a waiter (rule E7).
            Standing::Granted => Purpose::Renew(entry.ttl()),
            _ if request.is_bulk => Purpose::BulkAcquire(entry.ttl()),
            _ => Purpose::Acquire(entry.ttl()),
        };
        let answer_by = self.0.clock.now() + request.op_timeout();
        let refresh_interval = queue_ttl(entry.ttl()) / 3;
        let updater = self.0.clone();
        let acquire = move |record: &mut super::Record, view: &ExpiryView| {
            // The writes of other waiters could defeat this one until the unused lease has expired (rule E6).
            if kind == AcquireKind::Refresh
                && standing != Standing::Granted
                && record.holder(&entry.id).is_some_and(|holder| !view.is_expired(&entry.id, holder.expires))
            {
                return AcquireOutcome::Queued;
            }
            // `Try` does not create a queue entry, but still refreshes an existing one.
            let is_full =
                kind == AcquireKind::Enqueue && record.queue.len() >= updater.max_queue(refresh_interval, grants);
            let mut entry = entry.clone();
            let must_wait = record.holders.iter().any(|holder| holder.entry.id != entry.id);
            // Only remote stores get extra tokens. Other stores are so fast that the tokens would run ahead of the clock (rule T2).
            let is_remote = || updater.store.read_clock().is_none();
            if must_wait && entry.mode == Mode::Exclusive && is_remote() {
                entry.tokens = entry.tokens.max(MIN_TOKENS_WHEN_QUEUED);
            }
            record.acquire(entry, if is_full { AcquireKind::Try } else { kind }, view)
        };
        let mut update = Update::new(&self.0, request.key(), purpose, answer_by);
        update.gate = gate.map(|gate| (&**gate, Then::Keep));
        update.acquisition = Some(request);
        if kind != AcquireKind::Try {
            update.cancel = Some(request.cancel());
        }
        let Some(updated) = update.run(acquire).await? else { return Ok(None) };
        match updated.answer {
            AcquireOutcome::ModeConflict(other) => Err(request.mode_conflict(other)),
            AcquireOutcome::Held if updated.snapshot.record.is_full_for(request.mode()) => {
                let message = format!(
                    "this store keeps at most {MAX_ENTRIES} holders of one lock; use fewer holders, or several keys"
                );
                Err(Error::new(ErrorKind::Unsupported, message))
            }
            _ => Ok(Some(updated)),
        }
    }

    /// Creates a lease that expires `ttl` after `sent`. The client sent its last successful request at `sent`.
    fn lease(
        &self,
        request: &Request,
        holder: &Holder,
        sent: Moment,
        ttl: Duration,
        gate: Option<PassedGate<S>>,
    ) -> Arc<dyn Lease> {
        let since = self.0.clock.now();
        gate.iter().for_each(|gate| gate.keep_until(since + LONGEST_HOLD));
        let deadline = Deadline::new(self.0.valid_until(holder, sent, ttl));
        self.0.notifier.add_holder(&holder.entry.id, &deadline);
        self.0.waiter_turns.protect(request);
        Arc::new(RecordLease {
            updater: self.0.clone(),
            key: request.key().clone(),
            holder: holder.clone(),
            is_for_several_tasks: request.tokens() > 1,
            is_bulk: request.is_bulk,
            deadline,
            op_timeout: request.op_timeout(),
            state: Arc::default(),
            hold: Mutex::new(Some(Hold { since, gate, _counted: self.0.leases.clone() })),
        })
    }

    /// Like [`lease`](Self::lease), after a wait. Returns `None` if the lease is about to end, so that the waiter extends it first
    /// (rule E6), or if an earlier release has granted it with a smaller limit (rule L2).
    fn lease_after_wait(
        &self,
        request: &Request,
        taken: &Taken,
        gate: &mut Option<PassedGate<S>>,
    ) -> Option<Arc<dyn Lease>> {
        let Taken { holder, sent, ttl } = taken;
        let left = self.0.valid_until(holder, *sent, *ttl).since(self.0.clock.now());
        (left > *ttl / 3 && holder.entry.mode == request.mode())
            .then(|| self.lease(request, holder, *sent, *ttl, gate.take()))
    }

    /// Waits in the queue until the lock is granted. Returns `None` if the waiter must send its request again. While it waits,
    /// the waiter only reads the record, which causes no write conflicts.
    async fn wait_for_grant(
        &self,
        request: &Request,
        subscription: &Subscription,
        queued: Updated<AcquireOutcome, S::Version>,
        speed: &mut QueueSpeed,
    ) -> Result<Option<Taken>> {
        let updater = &self.0;
        let key = request.key();
        let id = request.holder();
        let Updated { snapshot, mut view, sent: refreshed, .. } = queued;
        let mut snapshot = Arc::unwrap_or_clone(snapshot);
        let ttl = queue_ttl(request.ttl().get());
        let taken = loop {
            let refresh_at = refreshed + refresh_interval(&snapshot.record, &view, ttl);
            let time_left = refresh_at.since(updater.clock.now());
            let at_most = match time_to_next_read(&snapshot.record, &id, &view) {
                Some(at_most) if !time_left.is_zero() => at_most,
                _ => break None,
            };
            // If the queue moves quickly, don't leave the lock unused for a whole poll interval.
            let pause = speed.pause(&snapshot.record, &id, &view, updater.clock.now());
            let reads_early = updater.store.poll_interval().is_some_and(|interval| pause < interval);
            let at_most = time_left.min(at_most).min(ttl / 3);
            let woken_within = updater.store.expect_turn(key, &id, &snapshot.record);
            let woken_within = woken_within.or_else(|| updater.standby_pause(&snapshot.record, &view));
            let woken_within = woken_within.map(|limit| limit.min(at_most));
            let is_woken = tokio::select! {
                biased;
                () = subscription.notified() => true,
                () = updater.clock.sleep(woken_within.unwrap_or(pause)), if reads_early || woken_within.is_some() => false,
                _ = updater.store.wait_for_change(key, &id, snapshot.version.as_ref(), at_most), if woken_within.is_none() => false,
            };
            let turn = Box::pin(updater.waiter_turns.wait(request, subscription, is_woken)).await;
            snapshot = updater.read(key, updater.clock.now() + request.op_timeout()).await?;
            turn.answered();
            view = updater.view(key, &snapshot)?;
            if let Some(holder) = snapshot.record.holder(&id) {
                // The lease expires when the queue entry would have expired (rule E6).
                break Some(Taken { holder: holder.clone(), sent: refreshed, ttl });
            }
        };
        updater.cache(key, snapshot);
        Ok(taken)
    }

    async fn remove(&self, key: &LockKey, id: &HolderId, op_timeout: Duration, purpose: Purpose) -> Result<bool> {
        let answer_by = self.0.clock.now() + op_timeout;
        Ok(self.0.update(key, purpose, answer_by, removal(id.clone())).await?.answer)
    }

    fn info(&self, key: &LockKey, mut snapshot: Snapshot<S::Version>) -> Result<LockInfo> {
        let view = self.0.view(key, &snapshot)?;
        snapshot.record.remove_expired(&view);
        Ok(lock_info(key, &snapshot, &view))
    }

    /// Gives a parked lock a new time. `change` returns whether the record has that lock.
    async fn change_parked(&self, request: &Request, parked: &Parked, change: impl Transition<bool>) -> Result<bool> {
        let answer_by = self.0.clock.now() + request.op_timeout();
        let refuses_late_ticket = request.refuses_late_ticket;
        let id = parked.holder.clone();
        let change = move |record: &mut super::Record, view: &ExpiryView| {
            !(refuses_late_ticket && record.is_late(&id, view)) && change(record, view)
        };
        Ok(self.0.update(request.key(), Purpose::Renew(request.ttl().get()), answer_by, change).await?.answer)
    }
}

#[async_trait]
impl<S: RecordStore> LockBackend for RecordBackend<S> {
    fn name(&self) -> &'static str {
        self.0.store.name()
    }

    fn capabilities(&self) -> Capabilities {
        self.0.store.capabilities()
    }

    fn clock(&self) -> Clock {
        self.0.clock.clone()
    }

    async fn try_acquire(&self, request: &Request) -> Result<Attempt> {
        let Updated { answer, snapshot, view, sent, .. } =
            self.request(request, AcquireKind::Try, Standing::Unconfirmed, None, 0).await?.ok_or_else(crowded)?;
        Ok(match answer {
            AcquireOutcome::Granted(holder) => {
                Attempt::Acquired(self.lease(request, &holder, sent, holder.entry.ttl(), None))
            }
            _ => Attempt::Held(lock_info(request.key(), &snapshot, &view)),
        })
    }

    async fn acquire(&self, request: &Request) -> Result<Attempt> {
        let mut kind = if request.was_queued() { AcquireKind::Refresh } else { AcquireKind::Enqueue };
        let held = || Attempt::Held(request.last_seen().unwrap_or_else(|| LockInfo::free(request.key().clone())));
        if self.0.pauses_for_holder(request.key()) {
            request.report_outrun();
        }
        let entrance = Box::pin(self.0.enter(request)).await?;
        let mut standing = Standing::Unconfirmed;
        let mut gate = match entrance {
            Entrance::Taken(taken, mut gate) => match self.lease_after_wait(request, &taken, &mut gate) {
                Some(lease) => return Ok(Attempt::Acquired(lease)),
                None => {
                    // From now on, the record has an entry that must be removed after a failure.
                    request.report_queued(None);
                    kind = AcquireKind::Refresh;
                    standing = Standing::Granted;
                    gate
                }
            },
            Entrance::Record(gate) => gate,
            Entrance::Cancelled => return Ok(held()),
        };
        let mut subscription = self.0.notifier.subscribe(request.holder());
        let mut pauses = crate::backoff();
        let (mut grants, mut last_token) = (0, 0);
        let mut speed = QueueSpeed::default();
        while !request.cancel().is_fired() {
            // The first request has had its turn in the client.
            let mut turn = None;
            if request.was_queued() {
                let is_granted = standing == Standing::Granted;
                tokio::select! {
                    biased;
                    slot = Box::pin(self.0.waiter_turns.wait(request, &subscription, is_granted)) => turn = Some(slot),
                    () = request.cancel().fired() => break,
                }
            }
            let updated = self.request(request, kind, standing, gate.as_ref(), grants).await?;
            if updated.is_none() && request.cancel().is_fired() {
                break;
            }
            turn.into_iter().for_each(Slot::answered);
            let Some(updated) = updated else {
                // The store works, and other clients keep the lock busy.
                request.report_queued(None);
                continue;
            };
            kind = match &updated.answer {
                AcquireOutcome::Granted(holder) => {
                    let lease = self.lease(request, holder, updated.sent, holder.entry.ttl(), gate);
                    return Ok(Attempt::Acquired(lease));
                }
                AcquireOutcome::NotFound => {
                    subscription = self.0.notifier.subscribe(request.restart_with_new_id());
                    kind = AcquireKind::Enqueue;
                    standing = Standing::Unconfirmed;
                    continue;
                }
                AcquireOutcome::Queued => {
                    // A round applies removals first, so its record still has the holder that the refresh has found.
                    if let Some(holder) = updated.snapshot.record.holder(&request.holder()) {
                        if let Standing::RefreshedAt(sent) = standing {
                            let taken = Taken { holder: holder.clone(), sent, ttl: queue_ttl(request.ttl().get()) };
                            if let Some(lease) = self.lease_after_wait(request, &taken, &mut gate) {
                                return Ok(Attempt::Acquired(lease));
                            }
                        }
                        standing = Standing::Granted;
                        continue;
                    }
                    standing = Standing::RefreshedAt(updated.sent);
                    AcquireKind::Refresh
                }
                // `Held` means that the queue is full, so try again after a pause. `ModeConflict` never reaches this point, because
                // `Self::request` turns it into an error.
                AcquireOutcome::Held | AcquireOutcome::ModeConflict(_) => AcquireKind::Enqueue,
            };
            request.report_queued(Some(lock_info(request.key(), &updated.snapshot, &updated.view)));
            if self.0.store.charges_by_size() && last_token != updated.snapshot.record.last_token {
                last_token = updated.snapshot.record.last_token;
                grants += 1;
                pauses = crate::backoff();
            }
            let keep_until = self.0.clock.now() + time_to_keep(&updated.snapshot.record, &updated.view);
            gate.iter().for_each(|gate| gate.keep_until(keep_until));
            let granted = async {
                if kind == AcquireKind::Refresh {
                    return self.wait_for_grant(request, &subscription, updated, &mut speed).await;
                }
                // On stores that need polling, `wait_for_change` sleeps for the poll interval, because reads may cost money.
                let pause = pauses.next().unwrap_or_default();
                let key = request.key();
                let id = request.holder();
                let version = updated.snapshot.version.as_ref();
                let _ = join(self.0.clock.sleep(pause), self.0.store.wait_for_change(key, &id, version, pause)).await;
                Ok(None)
            };
            let taken = tokio::select! {
                biased;
                () = request.cancel().fired() => None,
                taken = granted => taken?,
            };
            if let Some(taken) = taken {
                match self.lease_after_wait(request, &taken, &mut gate) {
                    Some(lease) => return Ok(Attempt::Acquired(lease)),
                    None => standing = Standing::Granted,
                }
            }
        }
        if request.was_queued() {
            self.remove(request.key(), &request.holder(), request.op_timeout(), Purpose::Remove).await?;
        }
        Ok(held())
    }

    async fn withdraw(&self, request: &Request) -> Result<()> {
        self.remove(request.key(), &request.holder(), request.op_timeout(), Purpose::Withdraw).await.map(drop)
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
        let is_removed = self.remove(key, holder, LocksBuilder::OP_TIMEOUT, Purpose::Remove).await?;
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
        let adopted = self.0.transfer(&parked.holder, request, self.0.store.origin()).await?;
        Ok(adopted.map(|(holder, sent)| self.lease(request, &holder, sent, holder.entry.ttl(), None)))
    }

    async fn prolong(&self, request: &Request, parked: &Parked) -> Result<bool> {
        let id = parked.holder.clone();
        let ttl_ms = request.ttl().as_millis();
        let origin = self.0.store.parked_origin();
        self.change_parked(request, parked, move |record: &mut super::Record, view: &ExpiryView| {
            record.prolong(&id, ttl_ms, origin.clone(), view).is_some()
        })
        .await
    }

    async fn prolong_at_least(&self, request: &Request, parked: &Parked) -> Result<bool> {
        let id = parked.holder.clone();
        let ttl_ms = request.ttl().as_millis();
        let origin = self.0.store.parked_origin();
        self.change_parked(request, parked, move |record: &mut super::Record, view: &ExpiryView| {
            record.prolong_at_least(&id, ttl_ms, origin.clone(), view)
        })
        .await
    }

    async fn diagnose(&self) -> Result<crate::Diagnosis> {
        let mut diagnosis = self.0.store.diagnose().await?;
        // Every read reports the store's time. The user may lack the right to read this key.
        let answer_by = self.0.clock.now() + LocksBuilder::OP_TIMEOUT;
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

pub(super) fn lock_info<V>(key: &LockKey, snapshot: &Snapshot<V>, view: &ExpiryView) -> LockInfo {
    let since = |entry: &Entry| Some(SystemTime::UNIX_EPOCH + Duration::from_micros(entry.since));
    let mut info = LockInfo::free(key.clone());
    // Show the last token only if the key has a record. Without a record, some stores return the largest token of any removed
    // record, and that token may belong to another key.
    let has_token = snapshot.version.is_some() && snapshot.record.last_token > 0;
    info.last_token = has_token.then_some(FencingToken(snapshot.record.last_token));
    for Holder { entry, token, floor: _, expires } in &snapshot.record.holders {
        let mut holder = HolderInfo::new(entry.id.clone());
        holder.label = Some(entry.label.clone());
        holder.mode = Some(entry.mode);
        holder.token = Some(FencingToken(*token));
        // The store's clock is known only approximately, so the computed remaining time may exceed the TTL.
        holder.remaining = Some(expires.since(view.now.earliest).min(entry.ttl()));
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
