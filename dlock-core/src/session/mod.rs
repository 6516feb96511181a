//! The engine for stores with sessions. [`crate::backend::session`] explains it.

mod backend;
#[cfg(test)]
pub(crate) mod fake_store;
mod finished_job;
mod keep_alive;
mod lease;
mod names;
mod open_session;
mod parking;
mod pool;
mod queue;
#[cfg(test)]
mod tests;
mod watching;

pub use backend::SessionBackend;
pub use names::EntryNames;
pub use parking::EntryMove;
pub use queue::{EntryMetadata, Queue, QueueEntry};

use crate::backend::NoteStore;
use crate::{Capabilities, Diagnosis, HolderId, LockInfo, LockKey, Mode, Request, Result, StoreUrl};
use async_trait::async_trait;
use futures_core::future::BoxFuture;
use std::fmt;
use std::time::Duration;

/// A store that represents locks as queues of entries, and deletes the entries of a session when the session ends.
///
/// Choose each error from the [table of error kinds](crate::backend#error-kinds), and go through the
/// [checklist](crate::backend#checklist).
///
/// **Timeouts.** The methods wait for replies without a timeout. [`SessionBackend`] drops the future of a method that
/// takes too long. The store may still carry out a request after its future is dropped.
///
/// **Silent connections.** A connection can stop carrying data without ever breaking, for example if a firewall forgets
/// it. A dropped future is the only sign of that. So if a future is dropped while the connection has answered nothing
/// for a while, replace the connection, and end its watches. Otherwise, every retry, withdrawal and keep-alive waits on
/// the same connection. Pings of the driver also work, if they close a silent connection within about `op_timeout`.
///
/// **Errors.** [`Effect::NotApplied`](crate::Effect::NotApplied) means that the call has not added an entry, and that
/// no request in flight can still add one. If the session no longer exists in the store, return
/// [`Unavailable`](crate::ErrorKind::Unavailable) and make [`ended`](Self::ended) resolve. The client then opens a new
/// session.
#[async_trait]
pub trait SessionStore: fmt::Debug + Send + Sync + Sized + 'static {
    /// The handle of an open session, such as its id or its connection. Its `Debug` output should show the same id as
    /// the store's own tools.
    ///
    /// **Show nothing but the id**, because this output appears in the `Debug` of [`SessionBackend`] and in the log.
    type Session: fmt::Debug + Send + Sync + 'static;

    /// A short name for errors, metrics and the conformance suite, such as `etcd`.
    const NAME: &'static str;

    /// The store's capabilities with the default server configuration.
    ///
    /// [`SessionBackend`] provides shared locks, permits, the order of the queue and fence floors. It passes these
    /// capabilities on unchanged, so declare them here:
    ///
    /// ```
    /// use dlock_core::backend::{Capabilities, InspectFields, Lifetime, Wake};
    ///
    /// const CAPABILITIES: Capabilities = Capabilities {
    ///     lifetime: Lifetime::Session,
    ///     shared: true,
    ///     permits: true,
    ///     fifo: true,
    ///     fence_floor: true,
    ///     wake: Wake::Event,
    ///     shows: InspectFields { label: true, since: true, waiters: true, remaining: false },
    ///     ..Capabilities::BASE
    /// };
    /// ```
    ///
    /// `label` and `since` need the [`EntryMetadata`] in each entry. Set `remaining` if [`inspect`](Self::inspect)
    /// fills it. `ttl`, `expires_after_ttls` and `lateness` describe the server's sessions. `leases_survive_restart`
    /// and `token_survives.restart` say whether sessions and revisions survive its restart.
    const CAPABILITIES: Capabilities;

    /// Connects to the servers that a URL specifies.
    async fn connect(url: &StoreUrl) -> Result<Self>;

    /// The store's capabilities with the current server configuration.
    fn capabilities(&self) -> Capabilities {
        Self::CAPABILITIES
    }

    /// Opens a session. Returns the session and its TTL, which is at least the requested TTL. Return the TTL that the
    /// server granted, or fail if it is shorter than requested.
    async fn open(&self, ttl: Duration) -> Result<(Self::Session, Duration)>;

    /// How many entries of this lock would fill a session. If the store limits the size of a session, the client opens
    /// further sessions, and ends them when they are empty again. By default, there is no limit.
    fn entries_per_session(&self, _key: &LockKey) -> usize {
        usize::MAX
    }

    // Rules V6, V5.
    /// Keeps a session alive for another TTL. The reply must come from a server that has up-to-date session state.
    ///
    /// If a reply is slow, dlock calls this again while the first call is in flight. Each call needs the reply to its
    /// own request.
    async fn keep_alive(&self, session: &Self::Session) -> Result<()>;

    /// How long an answered keep-alive may take to reach the server that ends sessions. `None` if the reply proves that
    /// it has arrived.
    ///
    /// With a delay, a keep-alive counts only if [`confirm`](Self::confirm) succeeds after that time. The delay should
    /// be less than a third of the TTL.
    fn confirmation_delay(&self, _session: &Self::Session) -> Option<Duration> {
        None
    }

    // Rule V6.
    /// Succeeds only if a quorum of the servers still has the session, and has learned of its earlier keep-alives: see
    /// [`confirmation_delay`](Self::confirmation_delay). After a failure, dlock repeats the call without a new
    /// keep-alive.
    async fn confirm(&self, _session: &Self::Session) -> Result<()> {
        Ok(())
    }

    /// How long the driver may need to move a session with this TTL away from a silent server. If that is more than a
    /// third of the TTL, dlock sends up to twelve keep-alives per TTL, so that holders still have a third left.
    fn time_to_change_servers(&self, _ttl: Duration) -> Duration {
        Duration::ZERO
    }

    /// Resolves as soon as the client knows that the store has ended the session. Resolves immediately if an earlier
    /// request has already found that the session is gone.
    async fn ended(&self, session: &Self::Session);

    /// Ends a session and deletes its entries. Succeeds even if the session has already ended.
    async fn end(&self, session: &Self::Session) -> Result<()>;

    /// See [`LockBackend::notes`](crate::LockBackend::notes). A note belongs to no session.
    ///
    /// If the store's keys are paths, keep each note under [`EntryNames::note`]. To list notes, read all keys that
    /// begin with [`EntryNames::entry_prefix`], and keep those for which [`EntryNames::read_note`] returns a name.
    fn notes(&self) -> Option<&dyn NoteStore> {
        None
    }

    /// See [`LockBackend::diagnose`](crate::LockBackend::diagnose).
    ///
    /// # Errors
    /// Fails if the store could not be reached.
    async fn diagnose(&self) -> Result<Diagnosis> {
        Ok(Diagnosis::default())
    }

    /// Closes connections that do not belong to a session. [`SessionBackend`] closes each session with
    /// [`end`](Self::end).
    async fn close(&self) {}

    /// Lists all entries of a session. The `revision` and `metadata` of the returned entries may be missing. The client
    /// passes these entries to [`delete`](Self::delete), so that method must work without the two fields.
    async fn entries(&self, session: &Self::Session) -> Result<Vec<QueueEntry>>;

    /// Appends the request's entry to the lock's queue. Returns the entry with its revision, and the queue.
    ///
    /// If `is_repeated` is `true`, an earlier call may have added the entry, and this call must not add a second one.
    /// An existing entry keeps its revision and its place in the queue.
    ///
    /// If a request can overtake an earlier one, each addition must compare the session's marker key in the same
    /// transaction. [`withdraw`](Self::withdraw) explains that key.
    async fn enqueue(
        &self,
        session: &Self::Session,
        request: &Request,
        is_repeated: bool,
    ) -> Result<(QueueEntry, Queue)>;

    /// Adds the request's entry only if the request would get the lock immediately. Otherwise, returns the holders with
    /// every field of [`Capabilities::shows`]. [`Queue::info`] fills all of them except `remaining`.
    ///
    /// If `is_repeated` is `true`, an earlier call may have added the entry. If that entry exists and holds the lock,
    /// return it instead of adding another. Like [`enqueue`](Self::enqueue), it must compare the marker key.
    async fn try_enqueue(&self, session: &Self::Session, request: &Request, is_repeated: bool) -> Result<TryEnqueue>;

    /// Reads the queue of a lock. The result must include every entry that the session has added. It must not include
    /// an entry whose deletion the store has confirmed.
    async fn queue(&self, session: &Self::Session, key: &LockKey) -> Result<Queue>;

    /// Watches some entries of a queue. The returned future resolves when one of these entries may have been deleted.
    /// Dropping the future ends the watch.
    ///
    /// - If one of the entries is already gone, return the current queue or a future that resolves immediately.
    /// - The watch must not miss a deletion that happens while it is being set up.
    /// - For a held lock, `queue` contains only the watched entry, and `queue.revision` is the revision that created
    ///   it. The store may have been restored from a backup without the entry, and have reached any revision since.
    /// - The store may have compacted its history since `queue.revision`, and the watch must work anyway. etcd cancels
    ///   a watch that starts at a compacted revision, but leaves its stream open. So start at the present, and return
    ///   the queue from a read after that. If the server cancels a watch, the future must resolve.
    /// - The future must also resolve if the watch loses its connection.
    /// - The future should also resolve when an entry is [moved](Self::move_entry). Otherwise, a waiter may see the end
    ///   of a finished job 30 s late.
    async fn watch(
        &self,
        session: &Self::Session,
        key: &LockKey,
        queue: &Queue,
        entries: &[QueueEntry],
    ) -> Result<(BoxFuture<'static, ()>, Option<Queue>)>;

    /// Whether the store implements [`watch_hand_over`](Self::watch_hand_over). An exclusive lock then passes to its
    /// next waiter in one round trip instead of two.
    fn can_watch_hand_over(&self) -> bool {
        false
    }

    // Rule Q2.
    /// Watches the entry `own` and the entry `ahead` of it. Returns a future, and the lock's queue at a moment at which
    /// the watch was in place. `queue` is the caller's last read. Return it only if nothing has changed since. The
    /// future resolves in the same cases as that of [`watch`](Self::watch), and dropping it ends the watch.
    ///
    /// **If the future returns `true`, the caller may take the lock without another read**. So it must prove that the
    /// first change of these two entries since the returned queue has deleted `ahead`, and has left `own` alone.
    /// `false` is always safe. Return it if an event may be missing or out of order, as after a new connection or a
    /// compaction. Also return it if `ahead` has only [moved](Self::move_entry), or if one change has deleted both.
    ///
    /// That proof is enough, because no entry is ever added in front of another. The caller relies on it only if the
    /// returned queue begins with `ahead` and `own`. So when `ahead` was deleted, `own` existed and became the first
    /// entry, which is all that a read would show.
    ///
    /// The events of both entries must arrive in the order of the changes. If the store orders only the events of one
    /// watch, cover both entries with one watch. Don't implement this method behind a proxy that merges watches.
    async fn watch_hand_over(
        &self,
        _session: &Self::Session,
        _key: &LockKey,
        _queue: &Queue,
        _ahead: &QueueEntry,
        _own: &QueueEntry,
    ) -> Result<(BoxFuture<'static, bool>, Queue)> {
        let message = "the store returns true from can_watch_hand_over, but lacks watch_hand_over";
        Err(crate::Error::new(crate::ErrorKind::Unsupported, message))
    }

    // Rule P2.
    /// Deletes an entry. Returns whether the store still had the entry. In a store that [moves](Self::move_entry)
    /// entries, it deletes the entry only while `session` has it.
    async fn delete(&self, session: &Self::Session, entry: &QueueEntry) -> Result<bool>;

    // Rule R3.
    /// Deletes the request's entry if it exists. An earlier call that is still in flight must not add the entry
    /// afterwards.
    ///
    /// A store that carries out the requests of a session in order gets that for free. Other stores give each session
    /// a marker key, such as [`EntryNames::mark`], and use it in three steps:
    ///
    /// 1. `withdraw` rewrites the marker in the transaction that deletes the entry, even if there is no entry.
    ///    [`break_lock`](Self::break_lock) does the same with the marker of the entry's session.
    /// 2. **Each addition of an entry compares the marker** with the revision that the client knew when it sent the
    ///    request. So a late addition fails. Without this comparison, the marker has no effect.
    /// 3. If that comparison fails while the call is still running, another request was withdrawn. The call then reads
    ///    the marker's new revision, and tries again.
    ///
    /// The marker belongs to its session, but is no entry, so [`entries`](Self::entries) leaves it out.
    async fn withdraw(&self, session: &Self::Session, request: &Request) -> Result<()>;

    /// Returns the lock's state, including every field listed in [`Capabilities::shows`]. `session` is one of the
    /// client's open sessions, if there is one.
    ///
    /// A holder's `remaining` is the time that its session has left. It may be rounded down, but by no more than
    /// [`TtlRange::step`](crate::backend::TtlRange::step) and [`Capabilities::lateness`]. Never round it up.
    ///
    /// If the details of an entry need a second request, the entry may be gone by then, and a newer one may hold the
    /// lock. So never report the lock as free because all entries of an earlier listing have vanished.
    async fn inspect(&self, session: Option<&Self::Session>, key: &LockKey) -> Result<LockInfo>;

    /// Like [`inspect`](Self::inspect), for up to 100 locks of a listing. Implement it if one request can read several
    /// locks.
    ///
    /// The result may be in any order, and may leave out any lock, for example after an error. The listing then calls
    /// `inspect` for that lock, which reports the error.
    async fn inspect_page(&self, _session: Option<&Self::Session>, _keys: &[LockKey]) -> Vec<LockInfo> {
        Vec::new()
    }

    /// Lists the keys that begin with `prefix` and may have a holder or a waiter. A key may appear more than once.
    async fn keys(&self, session: Option<&Self::Session>, prefix: &str) -> Result<Vec<LockKey>>;

    // Rule R3.
    /// Deletes the entry with this id from a lock's queue, no matter which client added it. Returns `false` if there is
    /// none.
    ///
    /// A request that is still in flight must not add the entry again.
    async fn break_lock(&self, session: Option<&Self::Session>, key: &LockKey, holder: &HolderId) -> Result<bool>;

    /// Whether the store implements [`move_entry`](Self::move_entry). Locks can then be [parked](crate::Lease::park).
    fn can_move_entries(&self) -> bool {
        false
    }

    /// The longest TTL that [`open`](Self::open) accepts for a parked lock. The default is the longest TTL of a lease.
    fn longest_parking(&self) -> Duration {
        self.capabilities().ttl.max
    }

    // Rules P2, R5.
    /// Gives an entry to another session and replaces its value, in one atomic step. The entry keeps its name, its
    /// revision and its place. Returns `false` and changes nothing unless [`EntryMove::applies_to`] the present
    /// entry.
    ///
    /// Afterwards, no [`delete`](Self::delete) or [`withdraw`](Self::withdraw) of the earlier session may remove the
    /// entry, and no late request of that session may add it again. A move that arrives after a `withdraw` of the
    /// session `to` should have no effect. Otherwise, the entry blocks others until that session's next clean-up.
    async fn move_entry(&self, _step: &EntryMove<'_, Self::Session>) -> Result<bool> {
        Err(crate::backend::parked::cannot_park())
    }
}

/// The result of [`SessionStore::try_enqueue`].
#[derive(Clone, Debug)]
pub enum TryEnqueue {
    /// The entry was added and holds the lock.
    Holds(QueueEntry),
    /// Other clients hold the lock or are waiting for it. No entry was added.
    Held(LockInfo),
    /// The lock is in use in this mode, which is incompatible with the requested mode. No entry was added.
    Disagrees(Mode),
}
