//! [`RecordUpdater`]: changes records by compare-and-swap.

use super::bulk::Bulk;
use super::joint_renewals::JointRenewals;
use super::own_grants::OwnGrants;
use super::renewal_batcher::RenewalBatcher;
use super::write_order::{Write, WriteOrder};
use super::{
    Change, Entry, ExpiryTracker, ExpiryView, HandOver, Holder, Record, RecordStore, Snapshot, SwapOutcome, UpdatePlan,
    WaiterNotifier, plan_update,
};
use crate::time::backoff::jitter;
use crate::types::mutex::locked;
use crate::{Clock, Effect, Error, ErrorKind, FencingToken, HolderId, LockKey, Moment, Request, Result, backoff};
use lru::LruCache;
use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

/// Changes lock records for one client. The client's backend and all its leases share this updater.
#[derive(Debug)]
pub(super) struct RecordUpdater<S: RecordStore> {
    pub(super) store: Arc<S>,
    pub(super) clock: Clock,
    pub(super) notifier: WaiterNotifier,
    pub(super) grants: OwnGrants,
    renewals: RenewalBatcher<S>,
    bulk: Bulk<S>,
    /// The result of a renewal is the record afterwards, and [`Updated::sent`].
    joint: JointRenewals<(Arc<Record>, Moment)>,
    expiry: Mutex<ExpiryTracker>,
    /// Recently used records. Most updates start from a cached record, which saves a read (rule E4).
    cache: Mutex<LruCache<LockKey, Snapshot<S::Version>>>,
    order: WriteOrder,
    /// The duration of the fastest recent request, in nanoseconds.
    round_trip: AtomicU64,
}

/// The maximum number of cached records, not counting the records of held locks.
const CACHED: usize = 4096;

/// How long conflicting updates are retried without backoff. Under contention, immediate retries succeed more often.
const NO_PAUSE: Duration = Duration::from_millis(20);

/// An update restarts its [`NO_PAUSE`] period whenever the lock gets a new exclusive holder, but only until the update has had this
/// many conflicts. The limit exists because some stores charge for each failed write.
const QUICK_RETRIES: u32 = 16;

/// The maximum pause after a conflict. If the store is slow, the pause can be longer: see `SLOW_PAUSE`.
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// On a slow store, the pause after a conflict may exceed `MAX_PAUSE`. The limit is then the duration of the last write times this
/// factor. With shorter pauses, nearly all writes to an overloaded store would conflict, and the holder could not renew its lease in
/// time.
const SLOW_PAUSE: u32 = 4;

/// The longest pause after the store has throttled a write.
const THROTTLED_PAUSE: Duration = Duration::from_millis(250);

/// After this many conflicts, an update for one of many locks goes on alone. The first conflict may only show that the cache is outdated.
const BULK_ATTEMPTS: u32 = 2;

/// If one request after the other would take this long for the records that are being written, further updates go in bulk. They would
/// otherwise use up their time limit while they wait for a connection.
const LONGEST_BACKLOG: Duration = Duration::from_millis(500);

/// However slow a store is, the updates of this many records go alone.
const FEW_RECORDS: usize = 16;

/// However slow a store is, this many waiters may join a queue.
const MIN_QUEUE: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Acquire the lock with this TTL, or refresh a queue entry.
    Acquire(Duration),
    /// Like `Acquire`, for one of many locks.
    BulkAcquire(Duration),
    /// Release one of many locks.
    BulkRelease,
    /// Renew a lease that has this TTL.
    Renew(Duration),
    Release {
        /// Whether other tasks of this client probably want the lock.
        is_still_wanted: bool,
    },
    /// Remove a holder or a waiter.
    Remove,
    /// Cancel an acquire request that may still be in flight. The client writes the record even if it is unchanged, to force a new
    /// version. If the acquire request arrives later, the store refuses it, because the request expects the old version (rule R3).
    Withdraw,
}

#[derive(Debug)]
pub(super) struct Updated<T, V> {
    pub(super) answer: T,
    /// The record after the update.
    pub(super) snapshot: Snapshot<V>,
    pub(super) view: ExpiryView,
    /// The local time from which the lease counts: just before the client computed the expiry time and sent the request.
    pub(super) sent: Moment,
    /// Whether an earlier write of this update may have succeeded.
    pub(super) is_repeated: bool,
}

impl<S: RecordStore> RecordUpdater<S> {
    pub(super) fn new(store: S) -> Self {
        let clock = store.clock();
        let store = Arc::new(store);
        Self {
            notifier: store.notifier(),
            grants: OwnGrants::default(),
            renewals: RenewalBatcher::new(store.clone(), clock.clone()),
            bulk: Bulk::new(store.clone(), clock.clone()),
            joint: JointRenewals::new(),
            expiry: Mutex::new(ExpiryTracker::new(store.clock_margin())),
            cache: Mutex::new(LruCache::unbounded()),
            order: WriteOrder::new(clock.clone()),
            round_trip: AtomicU64::new(u64::MAX),
            clock,
            store,
        }
    }

    /// Applies `transition` to the record of a key, and starts over after each conflict.
    pub(super) async fn update<T>(
        self: &Arc<Self>,
        key: &LockKey,
        purpose: Purpose,
        answer_by: Moment,
        transition: impl FnMut(&mut Record, &ExpiryView) -> T + Send,
    ) -> Result<Updated<T, S::Version>> {
        self.try_update(key, purpose, answer_by, answer_by, transition).await?.ok_or_else(crowded)
    }

    /// Renews a lease. Returns its entry and the time from which it counts, or `None` if the record has no such holder.
    pub(super) async fn renew(
        self: &Arc<Self>,
        key: &LockKey,
        lease: &Holder,
        answer_by: Moment,
    ) -> Result<Option<(Holder, Moment)>> {
        let id = &lease.entry.id;
        let purpose = Purpose::Renew(lease.entry.ttl());
        if lease.entry.mode == crate::Mode::Exclusive {
            let renewed = self.update(key, purpose, answer_by, |record, view| record.renew(id, view)).await?;
            return Ok(renewed.answer.map(|holder| (holder, renewed.sent)));
        }
        let write = |ids: Vec<HolderId>| async move {
            // Otherwise, a client that keeps adding leases would win every conflict with its own renewals.
            let _write = self.wait_for_turn(key, answer_by).await;
            let renewed = self.update(key, purpose, answer_by, |record, view| record.renew_all(&ids, view)).await?;
            Ok((Arc::new(renewed.snapshot.record), renewed.sent))
        };
        let (record, sent) = Box::pin(self.joint.renew(key, id, &self.clock, answer_by, write)).await?;
        Ok(record.holder(id).map(|holder| (holder.clone(), sent)))
    }

    /// Gives an exclusive lock to `request`. Returns the same as [`renew`](Self::renew).
    pub(super) async fn transfer(
        self: &Arc<Self>,
        from: &HolderId,
        request: &Request,
        origin: Option<String>,
    ) -> Result<Option<(Holder, Moment)>> {
        let entry = Entry::of(request, origin);
        let answer_by = self.clock.now() + request.op_timeout();
        let transfer = |record: &mut Record, view: &ExpiryView| {
            // Nobody renews a finished job, so it needs no shortest TTL (rule P3).
            let left = request.job_ends.and_then(|end| u64::try_from(end.since(self.clock.now()).as_millis() + 1).ok());
            record.transfer(from, Entry { ttl_ms: left.unwrap_or(entry.ttl_ms), ..entry.clone() }, view)
        };
        let updated = self.update(request.key(), Purpose::Acquire(entry.ttl()), answer_by, transfer).await?;
        Ok(updated.answer.map(|holder| (holder, updated.sent)))
    }

    /// Like [`update`](Self::update), but returns `None` if the writes of other clients have won every conflict until `last_try`.
    pub(super) async fn try_update<T>(
        self: &Arc<Self>,
        key: &LockKey,
        purpose: Purpose,
        last_try: Moment,
        answer_by: Moment,
        transition: impl FnMut(&mut Record, &ExpiryView) -> T + Send,
    ) -> Result<Option<Updated<T, S::Version>>> {
        let mut is_repeated = false;
        match self.attempts(key, purpose, [last_try, answer_by], &mut is_repeated, transition).await {
            Ok(Some(updated)) => Ok(Some(Updated { is_repeated, ..updated })),
            failed if is_repeated => Err(failed.err().unwrap_or_else(crowded).with_effect(Effect::Unknown)),
            failed => failed,
        }
    }

    /// Sets `is_repeated` after a write that may have succeeded.
    async fn attempts<T>(
        self: &Arc<Self>,
        key: &LockKey,
        purpose: Purpose,
        [last_try, answer_by]: [Moment; 2],
        is_repeated: &mut bool,
        mut transition: impl FnMut(&mut Record, &ExpiryView) -> T + Send,
    ) -> Result<Option<Updated<T, S::Version>>> {
        let mut write = self.begin_write(key, purpose, answer_by).await;
        let begun = self.clock.now();
        let mut may_batch = matches!(purpose, Purpose::Renew(_));
        let mut throttled_pauses = backoff();
        // The token of the last exclusive lease, and the time at which this update first saw that token.
        let (mut seen_token, mut seen_at) = (0, begun);
        let mut conflicts = 0;
        // The version that the last refused write expected, and whether another client has really changed the record.
        let (mut refused, mut others_write) = (None, false);
        // Start with the cached record, if possible. The `bool` is `true` for records that were read from the store.
        let mut start = self.cached(key, purpose).map(|snapshot| (snapshot, false));
        let is_bulk = self.is_for_bulk(purpose);
        // In bulk, a read costs little, but a wrong guess that there is no record can fail the writes of other locks too.
        start.take_if(|(snapshot, _)| is_bulk && snapshot.version.is_none());
        loop {
            let is_bulk = is_bulk && conflicts < BULK_ATTEMPTS;
            let (snapshot, was_read) = match start.take() {
                Some(start) => start,
                None if is_bulk => (Box::pin(self.bulk.read(key, answer_by)).await?, true),
                None => (self.read(key, answer_by).await?, true),
            };
            others_write |= was_read && refused.as_ref().is_some_and(|refused| *refused != snapshot.version);
            // Read the local clock before computing the lease's expiry time, because the process may be paused between the two
            // steps (rule E3).
            let sent = self.clock.now();
            if snapshot.record.last_exclusive != seen_token && conflicts < QUICK_RETRIES {
                (seen_token, seen_at) = (snapshot.record.last_exclusive, sent);
            }
            let view = self.view(key, &snapshot)?;
            let always_write = purpose == Purpose::Withdraw;
            let plan = plan_update(&snapshot.record, was_read, always_write, |record| transition(record, &view));
            let (next, granted, answer) = match plan {
                UpdatePlan::Read => continue,
                UpdatePlan::Answer(answer) => {
                    self.cache(key, snapshot.clone());
                    return Ok(Some(Updated { answer, snapshot, view, sent, is_repeated: false }));
                }
                UpdatePlan::Write { next, granted, answer } => (next, granted, answer),
            };
            if !next.holders.is_empty() {
                FencingToken(next.last_token).check_range()?;
            }
            let change = Change { key: key.clone(), expected: snapshot.version.clone(), next, granted, answer_by };
            let may_hand_over =
                conflicts == 0 && matches!(purpose, Purpose::Release { .. }) && self.store.can_hand_over();
            if let Some(front) =
                may_hand_over.then(|| HandOver::between(&snapshot.record, &change.next, &view)).flatten()
            {
                match Box::pin(self.hand_over(&change, &front)).await? {
                    Some(snapshot) => return Ok(Some(Updated { answer, snapshot, view, sent, is_repeated: false })),
                    None => conflicts += 1,
                }
                continue;
            }
            let outcome = if std::mem::take(&mut may_batch) && self.renewals.accepts(&change) {
                self.renewals.swap(change.clone()).await
            } else if is_bulk && change.granted.is_empty() {
                Box::pin(self.bulk.swap(change.clone())).await
            } else {
                self.store.swap(&change).await.map(Some)
            };
            *is_repeated |= matches!(outcome, Ok(None));
            let outcome = outcome.map(|outcome| outcome.unwrap_or(SwapOutcome::Conflict(None)));
            if matches!(outcome, Ok(SwapOutcome::Written { .. })) {
                self.grants.confirm(&change.granted, &change.next);
            }
            if !matches!(outcome, Ok(SwapOutcome::Conflict(_) | SwapOutcome::Throttled(_))) {
                // Notify the waiters even after an error, because the record may have been written.
                change.granted.iter().for_each(|waiter| self.notifier.notify(waiter));
            }
            match outcome? {
                SwapOutcome::Written { version, reading } => {
                    locked(&self.expiry).observe_write(reading.as_ref());
                    if !is_bulk {
                        self.record_round_trip(sent);
                    }
                    // If the expiry time was computed from an outdated clock reading, the lease ends that much sooner (rule C3).
                    let lag = reading.filter(|_| self.store.read_times_may_lag());
                    let sent = sent - lag.map_or(Duration::ZERO, |exact| exact.at.since(view.now.latest));
                    let snapshot = Snapshot { record: change.next, version, reading: None, ..snapshot };
                    self.cache(key, snapshot.clone());
                    return Ok(Some(Updated { answer, snapshot, view, sent, is_repeated: false }));
                }
                SwapOutcome::Conflict(present) => {
                    refused = was_read.then_some(change.expected);
                    start = present.map(|present| (present, true));
                }
                SwapOutcome::Throttled(error) => {
                    let pause = throttled_pauses.next().unwrap_or_default().min(THROTTLED_PAUSE);
                    // Stop early, so that the caller gets the store's error instead of a timeout.
                    if self.clock.now() + pause >= begun + answer_by.since(begun) * 3 / 4 {
                        return Err(error);
                    }
                    drop(write.take());
                    self.clock.sleep(pause).await;
                    // Another client may have changed the record during a long pause, so read it again. A conflict is expensive if the
                    // store accepts only one write per second.
                    start = (pause < THROTTLED_PAUSE / 2).then_some((snapshot, was_read));
                    continue;
                }
            }
            conflicts += 1;
            // Renewals and releases retry immediately, so that they usually win against competing updates (rule E7).
            let may_pause = !matches!(purpose, Purpose::Renew(_) | Purpose::Release { .. } | Purpose::BulkRelease);
            let now = self.clock.now();
            // Measure from the last hand-over. A recent hand-over shows that holders can still write, so this client need not pause.
            let elapsed = now.since(seen_at);
            if may_pause && was_read && elapsed >= NO_PAUSE {
                let longest = MAX_PAUSE.max(now.since(sent) * SLOW_PAUSE);
                // Leave time for several more attempts.
                let pause = elapsed.min(longest).min(answer_by.since(now) / 4);
                // This client's release must not wait for the end of the pause.
                drop(write.take());
                // The random factor prevents clients from retrying at the same time.
                self.clock.sleep(jitter(pause)).await;
                // Read the record again, because it has probably changed during the pause.
                start = None;
            }
            if self.clock.now() >= last_try {
                return if others_write { Ok(None) } else { Err(crowded()) };
            }
        }
    }

    /// Whether an update shares its requests with those for other locks.
    fn is_for_bulk(&self, purpose: Purpose) -> bool {
        let has_backlog = || {
            let records = self.order.records();
            let round_trip = u128::from(self.round_trip.load(Ordering::Relaxed));
            records > FEW_RECORDS && records as u128 * round_trip > LONGEST_BACKLOG.as_nanos()
        };
        self.store.max_bulk_size() > 1
            && match purpose {
                Purpose::BulkAcquire(_) | Purpose::BulkRelease => true,
                Purpose::Acquire(_) | Purpose::Release { .. } => has_backlog(),
                Purpose::Renew(_) | Purpose::Remove | Purpose::Withdraw => false,
            }
    }

    async fn hand_over(
        self: &Arc<Self>,
        change: &Change<S::Version>,
        front: &HandOver,
    ) -> Result<Option<Snapshot<S::Version>>> {
        let written = self.store.hand_over(change, front).await;
        written.iter().flatten().for_each(|snapshot| self.grants.confirm(&change.granted, &snapshot.record));
        // Notify the waiter even after an error, because the record may have been written.
        change.granted.iter().filter(|_| !matches!(written, Ok(None))).for_each(|waiter| self.notifier.notify(waiter));
        Ok(written?.inspect(|snapshot| {
            locked(&self.expiry).observe_write(snapshot.reading.as_ref());
            self.cache(&change.key, snapshot.clone());
        }))
    }

    fn record_round_trip(&self, sent: Moment) {
        let took = u64::try_from(self.clock.now().since(sent).as_nanos()).unwrap_or(u64::MAX);
        // The value grows slowly, so that it follows a store that has become slower, but not one slow reply.
        let fastest = self.round_trip.load(Ordering::Relaxed);
        self.round_trip.store(took.min(fastest.saturating_add(fastest / 16 + 1)), Ordering::Relaxed);
    }

    /// The longest queue that a waiter joins if it must refresh its entry at this interval (rule E7). A record takes at most one write
    /// per round trip, and most of these writes must be left for hand-overs.
    pub(super) fn max_queue(&self, refresh_interval: Duration) -> usize {
        let writes = refresh_interval.as_nanos() / u128::from(self.round_trip.load(Ordering::Relaxed).max(1));
        usize::try_from(writes / 4).unwrap_or(usize::MAX).max(MIN_QUEUE).min(self.store.max_queue())
    }

    /// Orders this client's acquire requests and releases for one lock, so that they don't conflict. The caller keeps the returned
    /// value until its write has ended. The client's next request or release waits for that write, but for at most [`MAX_PAUSE`].
    async fn begin_write<'a>(&'a self, key: &'a LockKey, purpose: Purpose, answer_by: Moment) -> Option<Write<'a>> {
        match purpose {
            Purpose::Renew(_) | Purpose::Remove | Purpose::Withdraw => return None,
            // This client is about to request the lock again. Delay that request, so that other clients have time to join the queue.
            // Without the delay, their writes would always conflict.
            Purpose::Release { is_still_wanted: true } if !self.may_have_waiters(key) => {
                return Some(self.order.begin(key).with_gap());
            }
            // Let the client's next request join the queue before the release. After the release, that request would have to compete
            // with the writes of the next holder.
            Purpose::Release { is_still_wanted: true } => yield_once().await,
            Purpose::Release { is_still_wanted: false } | Purpose::Acquire(_) => {}
            Purpose::BulkAcquire(_) | Purpose::BulkRelease => {}
        }
        Some(self.wait_for_turn(key, answer_by).await)
    }

    async fn wait_for_turn<'a>(&'a self, key: &'a LockKey, answer_by: Moment) -> Write<'a> {
        let write = self.order.begin(key);
        let now = self.clock.now();
        write.wait_for_previous(now + MAX_PAUSE.min(answer_by.since(now) / 4)).await;
        write
    }

    fn may_have_waiters(&self, key: &LockKey) -> bool {
        // An update takes its record out of the cache while it runs. So if the record is not cached, assume that it has waiters.
        locked(&self.cache).peek(key).is_none_or(|snapshot| !snapshot.record.queue.is_empty())
    }

    /// Returns the cached record for an update, or an empty record if none is cached. If a record turns out to exist, the write
    /// fails, and the reply often contains that record.
    ///
    /// Returns `None` if the update must first read the time on the store's clock.
    fn cached(&self, key: &LockKey, purpose: Purpose) -> Option<Snapshot<S::Version>> {
        let mut expiry = locked(&self.expiry);
        self.store.read_clock().iter().for_each(|reading| expiry.observe(reading));
        let lease_ttl = match purpose {
            Purpose::Acquire(ttl) | Purpose::BulkAcquire(ttl) | Purpose::Renew(ttl) => ttl,
            Purpose::Release { .. } | Purpose::BulkRelease | Purpose::Remove | Purpose::Withdraw => Duration::MAX,
        };
        // Remove the record from the cache, because it may be outdated if the update fails.
        let cached = locked(&self.cache).pop(key);
        expiry.can_write_lease(lease_ttl, self.clock.now()).then(|| cached.unwrap_or_else(|| Snapshot::new(None, None)))
    }

    pub(super) fn cache(self: &Arc<Self>, key: &LockKey, snapshot: Snapshot<S::Version>) {
        // Don't cache a missing record. Another client might create and remove the record in the meantime. Without a version, the next
        // write can't detect that.
        if snapshot.version.is_some() {
            // Cache the record of every lease, so that each renewal needs only one request. Each lease has a reference to this
            // updater, so the reference count includes all leases.
            let room = CACHED + Arc::strong_count(self);
            let mut cache = locked(&self.cache);
            cache.put(key.clone(), Snapshot { reading: None, ..snapshot });
            while cache.len() > room {
                cache.pop_lru();
            }
        }
    }

    pub(super) async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<S::Version>> {
        let sent = self.clock.now();
        let snapshot = self.clock.timeout_at(answer_by, self.store.read(key, answer_by)).await;
        if matches!(snapshot, Some(Ok(_))) {
            self.record_round_trip(sent);
        }
        let snapshot = snapshot.unwrap_or_else(|| Err(Error::no_answer(Effect::NotApplied)));
        // A read never changes anything, even if the store reports an unknown outcome.
        snapshot.map_err(|error| error.with_effect(Effect::NotApplied))
    }

    /// Decides which entries of a record have expired.
    pub(super) fn view(&self, key: &LockKey, snapshot: &Snapshot<S::Version>) -> Result<ExpiryView> {
        let mut expiry = locked(&self.expiry);
        self.store.read_clock().iter().for_each(|reading| expiry.observe(reading));
        expiry.view(key, snapshot, self.clock.now()).ok_or_else(|| {
            let message =
                "the store's reply does not contain the time; `RecordStore::read` must return a clock reading";
            Error::new(ErrorKind::Unexpected, message).with_effect(Effect::NotApplied)
        })
    }

    /// See [`ExpiryTracker::valid_until`].
    pub(super) fn valid_until(&self, holder: &Holder, sent: Moment, ttl: Duration) -> Moment {
        locked(&self.expiry).valid_until(holder, sent, ttl, self.clock.now())
    }
}

pub(super) fn crowded() -> Error {
    Error::new(ErrorKind::Unavailable, "too many clients change this lock at the same time")
}

/// Lets other tasks run. Unlike [`tokio::task::yield_now`], this also works if the caller blocks a tokio thread with another executor.
async fn yield_once() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
