//! [`RecordUpdater`]: what the updates of one client share: its cache, its view of the store's clock, and its writers.

use super::batches::{Batches, Read};
use super::planner::{age_of_newest_lease, pause_behind_long_hold};
use super::streaks::Streaks;
use super::writer::Writers;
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
#[derive(Debug)]
pub(super) struct RecordUpdater<S: RecordStore> {
    pub(super) store: Arc<S>,
    pub(super) clock: Clock,
    pub(super) notifier: WaiterNotifier,
    /// Each lease has a clone until its release begins.
    pub(super) leases: Arc<()>,
    pub(super) batches: Batches<S>,
    pub(super) writers: Arc<Writers<S::Version>>,
    expiry: Mutex<ExpiryTracker>,
    /// Recently used records. Most updates start from a cached record, which saves a read (rule E4).
    cache: Mutex<LruCache<LockKey, Snapshot<S::Version>>>,
    /// The locks that were busy when this client last asked for them, and how long it then waited at their gates.
    contended: Mutex<LruCache<LockKey, Duration>>,
    streaks: Streaks,
    /// The duration of the fastest recent request, in nanoseconds.
    round_trip: AtomicU64,
}

/// The maximum number of cached records, not counting the records of held locks.
const CACHED: usize = 4096;

/// However slow a store is, this many waiters may join a queue.
const MIN_QUEUE: usize = 16;

impl<S: RecordStore> RecordUpdater<S> {
    pub(super) fn new(store: S) -> Self {
        let clock = store.clock();
        let store = Arc::new(store);
        Self {
            notifier: store.notifier(),
            leases: Arc::default(),
            batches: Batches::new(&store),
            writers: Writers::new(clock.clone()),
            expiry: Mutex::new(ExpiryTracker::new(store.clock_margin())),
            cache: Mutex::new(LruCache::unbounded()),
            contended: Mutex::new(LruCache::unbounded()),
            streaks: Streaks::new(),
            round_trip: AtomicU64::new(u64::MAX),
            clock,
            store,
        }
    }

    /// `None` if the lock was free.
    pub(super) fn last_wait(&self, key: &LockKey) -> Option<Duration> {
        locked(&self.contended).peek(key).copied()
    }

    pub(super) fn set_last_wait(&self, key: &LockKey, wait: Option<Duration>) {
        let mut contended = locked(&self.contended);
        match wait {
            Some(wait) => contended.put(key.clone(), wait),
            None => contended.pop(key),
        };
        if contended.len() > CACHED {
            contended.pop_lru();
        }
    }

    /// `reading` is `None` if the reply to the write has no time.
    pub(super) fn observe_write(&self, reading: Option<&ClockReading>) {
        locked(&self.expiry).observe_write(reading);
    }

    /// Returns how long the request took.
    pub(super) fn record_round_trip(&self, sent: Moment) -> Duration {
        let took = u64::try_from(self.clock.now().since(sent).as_nanos()).unwrap_or(u64::MAX);
        // The value grows slowly, so that it follows a store that has become slower, but not one slow reply.
        let fastest = self.round_trip.load(Ordering::Relaxed);
        self.round_trip.store(took.min(fastest.saturating_add(fastest / 16 + 1)), Ordering::Relaxed);
        Duration::from_nanos(took)
    }

    /// Counts a hold that is about to end, and returns how long it must have lasted (rule E12).
    pub(super) fn shortest_hold(&self, key: &LockKey) -> Duration {
        let round_trip = Duration::from_nanos(self.round_trip.load(Ordering::Relaxed));
        self.streaks.shortest_hold(key, round_trip, self.clock.now())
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

    /// The longest queue that a waiter joins if it must refresh its entry at this interval (rule E7). A record takes at most one write
    /// per round trip, and most of these writes must be left for hand-overs.
    ///
    /// Where size costs money, the waiter stays out of a long queue until it has seen as many `grants` as a short one has waiters.
    /// Otherwise, the clients of a busy lock could keep it out for ever.
    pub(super) fn max_queue(&self, refresh_interval: Duration, grants: usize) -> usize {
        if self.store.charges_by_size() && grants < MIN_QUEUE {
            return MIN_QUEUE.min(self.store.max_queue());
        }
        let writes = refresh_interval.as_nanos() / u128::from(self.round_trip.load(Ordering::Relaxed).max(1));
        usize::try_from(writes / 4).unwrap_or(usize::MAX).max(MIN_QUEUE).min(self.store.max_queue())
    }

    /// The duration of the fastest recent request, or zero before the first answer.
    pub(super) fn round_trip(&self) -> Duration {
        match self.round_trip.load(Ordering::Relaxed) {
            u64::MAX => Duration::ZERO,
            nanos => Duration::from_nanos(nanos),
        }
    }

    pub(super) fn may_have_waiters(&self, key: &LockKey) -> bool {
        // An update takes its record out of the cache while it runs. So if the record is not cached, assume that it has waiters.
        locked(&self.cache).peek(key).is_none_or(|snapshot| !snapshot.record.queue.is_empty())
    }

    /// Whether the client has just found the lock held, and now leaves a gap for the holder's renewals (rule E12).
    pub(super) fn pauses_for_holder(&self, key: &LockKey) -> bool {
        self.writers.is_between_waits(key)
            && locked(&self.cache).peek(key).is_some_and(|snapshot| !snapshot.record.holders.is_empty())
    }

    /// Takes a record out of the cache, because it may be outdated if its update fails.
    pub(super) fn take_cached(&self, key: &LockKey) -> Option<Snapshot<S::Version>> {
        locked(&self.cache).pop(key)
    }

    /// Whether the client knows the store's time well enough to write a lease with this TTL.
    pub(super) fn knows_time(&self, ttl: Duration) -> bool {
        let mut expiry = locked(&self.expiry);
        self.store.read_clock().iter().for_each(|reading| expiry.observe(reading));
        expiry.can_write_lease(ttl, self.clock.now())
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
        self.read_in(Batching::Welcome, key, answer_by).await
    }

    pub(super) async fn read_in(
        &self,
        batching: Batching,
        key: &LockKey,
        answer_by: Moment,
    ) -> Result<Snapshot<S::Version>> {
        let sent = self.clock.now();
        let batcher = if is_urgent() { &self.batches.reads_of_renewals } else { &self.batches.reads };
        // A read without a time limit has the store's own, which may be shorter than those of the others.
        let snapshot = match batcher.is_usable() && answer_by != Moment::MAX {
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
