//! [`RecordUpdater`]: what the records of one client share: the cache, the batches, and the store's clock.

use super::batches::{Batches, Read};
use super::commit::CachedRecord;
use super::failovers::LongLeases;
use super::planner::{age_of_newest_lease, pause_behind_long_hold};
use super::{ClockReading, ExpiryTracker, ExpiryView, Holder, Record, RecordStore, Snapshot, WaiterNotifier};
use crate::flow::batcher::Batching;
use crate::flow::urgency::is_urgent;
use crate::time::backoff::jitter;
use crate::types::mutex::locked;
use crate::{Clock, Effect, Error, ErrorKind, LockKey, Moment, Result, Wake};
use lru::LruCache;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Changes lock records for one client. The client's backend and all its leases share this updater.
pub(super) struct RecordUpdater<S: RecordStore> {
    pub(super) store: Arc<S>,
    pub(super) clock: Clock,
    pub(super) notifier: WaiterNotifier,
    /// Each lease has a clone until its release begins.
    pub(super) leases: Arc<()>,
    pub(super) long_leases: LongLeases<S>,
    pub(super) batches: Batches<S>,
    expiry: Mutex<ExpiryTracker>,
    /// Recently used records. Most updates start from a cached record, which saves a read (rule E4).
    cache: Mutex<LruCache<LockKey, Arc<CachedRecord<S::Version>>>>,
    /// The duration of the fastest recent request, in nanoseconds.
    round_trip: AtomicU64,
    /// When the store last refused a post.
    pub(super) post_refused: Mutex<Option<Moment>>,
}

/// The maximum number of cached records, not counting the records of held locks.
const CACHED: usize = 4096;

impl<S: RecordStore> RecordUpdater<S> {
    pub(super) fn new(store: S) -> Self {
        let clock = store.clock();
        let store = Arc::new(store);
        Self {
            notifier: store.notifier(),
            leases: Arc::default(),
            long_leases: LongLeases::new(),
            batches: Batches::new(&store),
            expiry: Mutex::new(ExpiryTracker::new(store.clock_margin())),
            cache: Mutex::new(LruCache::unbounded()),
            round_trip: AtomicU64::new(u64::MAX),
            post_refused: Mutex::new(None),
            clock,
            store,
        }
    }

    /// Returns the cache entry of a key. It stays in the cache as long as the caller keeps it.
    pub(super) fn record(self: &Arc<Self>, key: &LockKey) -> Arc<CachedRecord<S::Version>> {
        let mut cache = locked(&self.cache);
        let record = cache.get_or_insert_ref(key, || Arc::new(CachedRecord::new(key.clone()))).clone();
        // Each lease has a reference to this updater. With room for their records, a renewal needs only one request.
        while cache.len() > CACHED + Arc::strong_count(self)
            && let Some((oldest, entry)) = cache.pop_lru()
        {
            if Arc::strong_count(&entry) > 1 {
                cache.put(oldest, entry);
                break;
            }
        }
        record
    }

    pub(super) fn observe(&self, reading: Option<&ClockReading>) {
        reading.inspect(|reading| locked(&self.expiry).observe(reading));
    }

    /// `reading` is `None` if the reply to the write has no time.
    pub(super) fn observe_write(&self, reading: Option<&ClockReading>) {
        locked(&self.expiry).observe_write(reading);
    }

    pub(super) fn record_round_trip(&self, sent: Moment) {
        let took = u64::try_from(self.clock.now().since(sent).as_nanos()).unwrap_or(u64::MAX);
        // The value grows slowly, so that it follows a store that has become slower, but not one slow reply.
        let fastest = self.round_trip.load(Ordering::Relaxed);
        self.round_trip.store(took.min(fastest.saturating_add(fastest / 16 + 1)), Ordering::Relaxed);
    }

    /// How long a polling waiter sleeps instead of the store's usual interval, if the hold in front of it is long.
    pub(super) fn standby_pause(&self, record: &Record, view: &ExpiryView) -> Option<Duration> {
        let Wake::Poll(longest) = self.store.capabilities().wake else { return None };
        let pause = pause_behind_long_hold(age_of_newest_lease(record, view), self.store.poll_interval()?, longest)?;
        Some(pause * 3 / 5 + jitter(pause * 2 / 5))
    }

    pub(super) fn has_leases(&self) -> bool {
        Arc::strong_count(&self.leases) > 1
    }

    /// The duration of the fastest recent request, or zero before the first answer.
    pub(super) fn round_trip(&self) -> Duration {
        match self.round_trip.load(Ordering::Relaxed) {
            u64::MAX => Duration::ZERO,
            nanos => Duration::from_nanos(nanos),
        }
    }

    /// Whether the client knows the store's time well enough to write a lease with this TTL.
    pub(super) fn knows_time(&self, ttl: Duration) -> bool {
        let mut expiry = locked(&self.expiry);
        self.store.read_clock().iter().for_each(|reading| expiry.observe(reading));
        expiry.can_write_lease(ttl, self.clock.now())
    }

    pub(super) async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<S::Version>> {
        self.read_in(Batching::Welcome, key, answer_by).await
    }

    pub(super) async fn read_in(
        &self,
        batching: Batching,
        key: &LockKey,
        answer_by: Moment,
    ) -> Result<Snapshot<S::Version>> {
        let sent = self.clock.now();
        // A read without a time limit has the store's own, which may be shorter than those of the others.
        let batcher = if answer_by == Moment::MAX {
            &self.batches.unlimited_reads
        } else if is_urgent() {
            &self.batches.reads_of_renewals
        } else {
            &self.batches.reads
        };
        let snapshot = match batcher.is_usable() {
            true => Box::pin(batcher.send(Read { key: key.clone(), answer_by }, batching)).await,
            false => self.clock.reply_by(answer_by, Effect::NotApplied, self.store.read(key, answer_by)).await,
        };
        if snapshot.is_ok() {
            self.record_round_trip(sent);
        }
        snapshot.map_err(Error::of_read)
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
