//! [`RecordStore`]: what a store must do to keep lock records.

use super::{ClockReading, Failovers, GrantPause, Inboxes, MAX_QUEUE, Record, WaiterNotifier};
use crate::backend::NoteStore;
use crate::{Capabilities, Clock, Diagnosis, HolderId, LockKey, Moment, Result, Ttl, Wake};
use async_trait::async_trait;
use futures_core::stream::BoxStream;
use std::fmt;
use std::time::Duration;

/// A store that keeps one [`Record`] per key and can replace it by compare-and-swap.
/// [`RecordBackend`](super::RecordBackend) turns the store into a [`LockBackend`](crate::LockBackend).
///
/// Choose each error from the [table of error kinds](crate::backend#error-kinds), and go through the
/// [checklist](crate::backend#checklist).
///
/// dlock may drop the futures of `read`, `wait_for_change` and `scan` at any time. dlock never drops the futures of
/// `swap` and `swap_many`, so these methods must return no later than [`Change::answer_by`].
#[async_trait]
pub trait RecordStore: fmt::Debug + Send + Sync + 'static {
    // Rule E2.
    /// The version of a record. **A key never has the same version twice**, even after its record is removed or an
    /// older copy is restored. Use [`random_id`](crate::backend::random_id), or a revision number that the store never
    /// reuses. A counter inside the record is not enough, because it would repeat earlier values after a restore.
    type Version: Clone + fmt::Debug + PartialEq + Send + Sync + 'static;

    /// A short name for errors, metrics and the conformance suite.
    fn name(&self) -> &'static str;

    /// The capabilities of the backend for this store.
    fn capabilities(&self) -> Capabilities;

    /// The clock of this machine.
    fn clock(&self) -> Clock {
        Clock::system()
    }

    /// Reads the store's clock without a request: see [`ClockReading::of_this_machine`]. Implement `read_clock` only if
    /// the store and all its clients share one machine's clock.
    fn read_clock(&self) -> Option<ClockReading> {
        None
    }

    // Rule C4.
    /// The maximum difference between the clocks of the store's servers, including after a failover. With a larger
    /// margin, clients wait longer before they take over an expired lease. Use at least two seconds if the time comes
    /// from the `Date` HTTP header.
    fn clock_margin(&self) -> Duration {
        Duration::ZERO
    }

    // Rule C3.
    /// Whether the time in the reply to a read may be older than its [`granularity`](ClockReading::granularity) says.
    /// dlock then computes a holder's deadline from the time in the reply to its write, which must be exact.
    fn read_times_may_lag(&self) -> bool {
        false
    }

    // Rule E7.
    /// The maximum length of a lock's queue. If the queue is full, new waiters poll the record until there is room.
    ///
    /// Each waiter writes the record every few seconds. If the store limits each record to a few writes per second, use
    /// [`Polling::SLOW_MAX_QUEUE`](super::Polling::SLOW_MAX_QUEUE).
    fn max_queue(&self) -> usize {
        MAX_QUEUE
    }

    // Rule E7.
    /// Whether a request costs more money if its record is larger. Each waiter reads and rewrites the whole queue, so
    /// dlock then keeps the queue short while the lock stays with one holder.
    fn charges_by_size(&self) -> bool {
        false
    }

    /// Returns the notifier that wakes the waiters of this client. Each call must return a clone of the same notifier.
    ///
    /// If the store delivers grant notifications from other clients, forward them to [`WaiterNotifier::notify`], and
    /// give each client its own notifier. A shared one would hide broken notifications from tests in one process. Only
    /// the clients of a store on one machine should share a notifier.
    fn notifier(&self) -> WaiterNotifier {
        WaiterNotifier::default()
    }

    /// A name for this process, for stores that can detect dead processes. dlock writes the name into each
    /// [`Entry`](super::Entry), and the store reports entries of dead processes in [`Snapshot::dead`].
    fn origin(&self) -> Option<String> {
        None
    }

    /// Like [`origin`](Self::origin), for the entries of parked locks, which outlive this process. A store whose clock
    /// starts over, as an uptime does, can name the present clock here, and convert the expiry time when it reads
    /// the entry.
    fn parked_origin(&self) -> Option<String> {
        None
    }

    /// Reads the record of a key. The result must reflect every confirmed write. dlock stops waiting at `answer_by`,
    /// which may be [`Moment::MAX`].
    ///
    /// # Errors
    /// [`ErrorKind::Corrupt`](crate::ErrorKind::Corrupt) if the value under this key is not a record: see
    /// [`Snapshot::decode`].
    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<Self::Version>>;

    /// Whether [`grant_pause`](Self::grant_pause) may return a pause now. dlock asks before and after each grant, so
    /// answer without a request. `false` only saves that call.
    fn may_pause_grants(&self) -> bool {
        true
    }

    // Rule E16.
    /// Returns a pause if the store may have lost a lease with this TTL that is still valid, as after a failover. Until
    /// its end, waiters wait, and tries, adoptions and waits that run out of time fail with `Unavailable`. Renewals,
    /// releases and reads go on.
    ///
    /// Every client must pause, also one that was connected before. So look for another server on each new connection.
    /// A wrapper of a store must forward this method.
    ///
    /// # Errors
    /// Fails if the store does not answer by `answer_by`.
    async fn grant_pause(&self, _ttl: Ttl, _answer_by: Moment) -> Result<Option<GrantPause>> {
        Ok(None)
    }

    /// Implement this if a failover can lose leases, and the replies show which server has sent them.
    fn failovers(&self) -> Option<&dyn Failovers> {
        None
    }

    /// Implement this if the store can append to a record atomically. Otherwise, a distant client of a busy key can
    /// starve. dlock sends no posts to a store whose [read times may lag](Self::read_times_may_lag).
    fn inboxes(&self) -> Option<&dyn Inboxes<Self::Version>> {
        None
    }

    /// No API.
    #[doc(hidden)]
    fn gates(&self) -> Option<&dyn super::gate::Gates<Self::Version>> {
        None
    }

    // Rule R3.
    /// Writes a record if the stored record still has the expected version.
    ///
    /// If the change expects a version but the key has no record, return [`SwapOutcome::Conflict`].
    ///
    /// Don't repeat a write whose reply was lost. If the first attempt succeeded, the second one would report a
    /// conflict.
    ///
    /// Keep idle records ([`Record::is_idle`]) in the store. They preserve the last fencing token, and they prevent a
    /// delayed request from recreating the record.
    ///
    /// A single-machine store has no delayed requests, so it may remove idle records. It then returns `None` as the
    /// version. To keep fencing tokens unique, such a store must meet two conditions:
    ///
    /// - It remembers the largest `last_token` of all removed records, and reports that value for any key without a
    ///   record.
    /// - It creates a record only if [`Record::first_token`] is larger than this remembered value.
    ///
    /// # Errors
    /// [`Effect::Unknown`](crate::Effect::Unknown) if the record may have been written.
    async fn swap(&self, change: &Change<Self::Version>) -> Result<SwapOutcome<Self::Version>>;

    /// The maximum number of changes that [`swap_many`](Self::swap_many) sends in one request.
    fn max_batch_size(&self) -> usize {
        1
    }

    /// Writes several records, and returns the outcomes in the same order. dlock uses this method for renewals that are
    /// due at the same time. Several calls may be in flight concurrently, and must not deadlock, even if they name the
    /// same keys in opposite orders. One call may name a key twice. At most one of those changes may then succeed.
    ///
    /// If the store can send several changes in one request, override this method and
    /// [`max_batch_size`](Self::max_batch_size).
    ///
    /// If another transaction has locked a record, return [`SwapOutcome::Conflict`] for it instead of delaying the
    /// other changes. If that happens twice, dlock sends the change to that record in a separate request.
    ///
    /// Return the present record with each conflict. In a batch, `Conflict(None)` means that the change may have been
    /// written, and then replaced by another client's.
    ///
    /// # Errors
    /// Fails if the store rejects the request or does not reply. Some records may have been written anyway.
    async fn swap_many(&self, changes: &[Change<Self::Version>]) -> Result<Vec<SwapOutcome<Self::Version>>> {
        let mut outcomes = Vec::with_capacity(changes.len());
        for change in changes {
            outcomes.push(self.swap(change).await?);
        }
        Ok(outcomes)
    }

    /// The maximum number of records in one call of [`read_many`](Self::read_many) or [`swap_many`](Self::swap_many).
    /// If it is more than 1, dlock combines all requests that have gathered, and `swap_many` must also accept
    /// changes that create a record.
    fn max_bulk_size(&self) -> usize {
        1
    }

    /// No API. If this is `false`, only writes are combined, and a new record is written without a read before it.
    #[doc(hidden)]
    fn can_combine_reads(&self) -> bool {
        true
    }

    /// Reads several records as [`read`](Self::read) does, and returns them in the same order.
    ///
    /// # Errors
    /// Fails if the store does not reply. If one record can't be decoded, return the error in its place.
    async fn read_many(&self, keys: &[LockKey], answer_by: Moment) -> Result<Vec<Result<Snapshot<Self::Version>>>> {
        Ok(futures_util::future::join_all(keys.iter().map(|key| self.read(key, answer_by))).await)
    }

    /// Waits until the record may have changed since version `since`, but no longer than `at_most`.
    ///
    /// If the store has no notifications, sleep for the poll interval, with some random variation. If the
    /// [`notifier`](Self::notifier) wakes each waiter that gets the lock, polling is not needed, so just sleep for
    /// `at_most`. After a broken connection, call [`WaiterNotifier::notify_all`], because notifications may have
    /// been lost.
    ///
    /// # Errors
    /// Fails if the store can't be reached. The waiter then reads the record immediately.
    async fn wait_for_change(
        &self,
        key: &LockKey,
        waiter: &HolderId,
        since: Option<&Self::Version>,
        at_most: Duration,
    ) -> Result<()>;

    /// dlock calls this each time a waiter in the queue of `record` begins to sleep. If the
    /// [`notifier`](Self::notifier) will probably wake this waiter at its turn, return how long it may sleep without
    /// that. dlock then neither calls [`wait_for_change`](Self::wait_for_change) nor reads early.
    ///
    /// Implement this if only some waiters can be woken, for example only those behind a client that sends
    /// notifications.
    fn expect_turn(&self, _key: &LockKey, _waiter: &HolderId, _record: &Record) -> Option<Duration> {
        None
    }

    /// How long [`wait_for_change`](Self::wait_for_change) usually sleeps. `None` if waiters are usually notified.
    ///
    /// If a lock changes hands more than once per interval, its waiters read the record before the interval ends. If
    /// the capabilities declare more than twice this interval, waiters slow down to that behind a long hold.
    fn poll_interval(&self) -> Option<Duration> {
        match self.capabilities().wake {
            Wake::Poll(interval) => Some(interval),
            Wake::Event => None,
        }
    }

    /// Reads all records whose key begins with `prefix`. No character of the prefix is a wildcard. If a record can't be
    /// decoded, return an error in its place, and continue with the next record. Like a read, a scan must see all
    /// earlier writes.
    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<Self::Version>)>>;

    /// See [`LockBackend::notes`](crate::LockBackend::notes).
    fn notes(&self) -> Option<&dyn NoteStore> {
        None
    }

    /// See [`LockBackend::diagnose`](crate::LockBackend::diagnose). The backend adds the finding about the clock.
    ///
    /// # Errors
    /// Fails if the store could not be reached.
    async fn diagnose(&self) -> Result<Diagnosis> {
        Ok(Diagnosis::default())
    }

    /// Like [`scan`](Self::scan), but may omit idle records. Override this method if the store can skip them without
    /// sending them.
    fn scan_used(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<Self::Version>)>> {
        self.scan(prefix)
    }

    /// Closes the connections.
    ///
    /// # Errors
    /// Fails if the connections could not be closed.
    async fn close(&self) -> Result<()> {
        Ok(())
    }

    /// Whether the process with this [`origin`](Self::origin) has died, and only its command keeps its locks. See
    /// [`HolderInfo::is_kept_by_command`](crate::HolderInfo::is_kept_by_command).
    fn is_kept_by_command(&self, _origin: &str) -> bool {
        false
    }

    /// See [`LockBackend::liveness_fd`](crate::LockBackend::liveness_fd).
    #[cfg(unix)]
    fn liveness_fd(&self) -> Option<std::os::fd::OwnedFd> {
        None
    }
}

/// A change to one record.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Change<V> {
    /// The key of the lock.
    pub key: LockKey,
    /// The expected version of the stored record. `None` if the key is expected to have no record.
    pub expected: Option<V>,
    /// The record to write.
    pub next: Record,
    /// The waiters to which this change grants the lock. The store notifies these waiters if it can.
    pub granted: Vec<HolderId>,
    /// The store must return before this time, even if its connection hangs.
    pub answer_by: Moment,
}

/// The outcome of a [`Change`].
#[derive(Debug)]
pub enum SwapOutcome<V> {
    /// The record was written.
    Written {
        /// The new version of the record. `None` if the store removed the idle record.
        version: Option<V>,
        /// A reading of the store's clock, if the reply contains the time.
        reading: Option<ClockReading>,
    },
    /// The record does not have the expected version. If the reply contains the current record, return it here.
    Conflict(Option<Snapshot<V>>),
    /// The store is overloaded, and has rejected the write. dlock retries after a backoff. If too little time is left
    /// for a retry, dlock returns this error.
    Throttled(crate::Error),
}

/// A copy of a stored record and its version.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Snapshot<V> {
    /// The record, or the default record if the key has none.
    pub record: Record,
    /// The version of the record. `None` if the key has no record.
    pub version: Option<V>,
    /// A reading of the store's clock, if the reply contains the time.
    pub reading: Option<ClockReading>,
    /// Holders and waiters whose process has ended.
    pub dead: Vec<HolderId>,
    /// Holders and waiters whose expiry time does not come from the store's clock. Such an entry counts as expired
    /// after a full TTL without a renewal.
    pub other_clock: Vec<HolderId>,
}

impl<V> Snapshot<V> {
    /// Creates a snapshot of a record and its version. `found` is `None` if the key has no record.
    pub fn new(found: Option<(V, Record)>, reading: Option<ClockReading>) -> Self {
        let (version, record) = found.unzip();
        Self { record: record.unwrap_or_default(), version, reading, dead: Vec::new(), other_clock: Vec::new() }
    }

    /// Creates a snapshot from the output of [`Record::encode`]. `found` is `None` if the key has no record.
    ///
    /// # Errors
    /// The same errors as [`Record::decode`].
    pub fn decode(found: Option<(V, impl AsRef<[u8]>)>, reading: Option<ClockReading>) -> Result<Self> {
        let found = found
            .map(|(version, record)| Ok::<_, crate::Error>((version, Record::decode(record.as_ref())?)))
            .transpose()?;
        Ok(Self::new(found, reading))
    }
}
