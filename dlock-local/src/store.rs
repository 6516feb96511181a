//! [`LocalStore`]: stores lock records in a SQLite file.

use crate::busy;
use crate::connect::driver;
use crate::doorbell::Hearing;
use crate::error::JobResult;
use crate::lock_file::{Access, LockFile};
use crate::notes::Notes;
use crate::rows::{read_row, try_write, write, write_queue};
use async_trait::async_trait;
use dlock_core::backend::record::{
    Change, ClockReading, Connect, Record, RecordBackend, RecordStore, Snapshot, SwapOutcome, WaiterNotifier,
};
use dlock_core::backend::{Capabilities, InspectFields, NoteStore, TokenSurvives, TtlRange, Wake, locked};
use dlock_core::{Clock, Error, ErrorKind, HolderId, LockKey, Moment, Result, StoreUrl, Ttl};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use rusqlite::Connection;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Locks for processes on a single machine, stored in a SQLite file.
pub type LocalBackend = RecordBackend<LocalStore>;

/// The poll interval of waiters behind a process without sockets, which wakes nobody.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often a waiter checks whether the holder's process has ended.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(100);

/// Stores lock records in a SQLite file. All stores that a process opens for the same file share one connection.
///
/// # Files
///
/// The file has one row per lock in use, and the largest token of the removed rows. Each process keeps a file locked in
/// the folder `<file>-alive` to show that it is alive. A process that has waited also has a socket there, through which
/// others wake it. Without sockets, a waiter polls every 10 ms.
///
/// The records of jobs and moves are notes: rows of the table `notes (name, text)`, which the first note creates. A
/// power failure loses no note, because these writes wait for the disk.
///
/// dlock does not change the permissions of an existing file. A read-only command, such as `dlock ls`, needs only read
/// permission. It treats a missing file as empty, and does not create it. A user who can't read the folder
/// `<file>-alive` sees each holder until its lease expires.
///
/// # Forks
///
/// A process may fork while it holds or takes locks. Each child must create its own client. The parent's locks stay the
/// parent's, and end with it.
///
/// - `fork` waits for the parent's current access to the file, which can take seconds if a paused process blocks the
///   file.
/// - No other thread may be using SQLite outside dlock at that moment, or the child may hang when it connects.
/// - A child may close all its descriptors, as a daemon does. But if tokio has the feature `signal` or `process`, it
///   keeps one of them for the whole process. Such a child then needs a runtime without I/O and `own_thread=false`, and
///   can't use a blocking client.
///
/// # Reboots and pauses
///
/// - **After a reboot**, the lock of a finished job expires according to the wall clock. A ticket also lasts until the
///   machine has been up for the ticket's lifetime, because the wall clock may be wrong. `dlock release` or `dlock
///   break` ends it sooner.
/// - **A paused process in its own time namespace** may keep its lock for one more TTL.
#[derive(Clone, Debug)]
pub struct LocalStore {
    file: Arc<LockFile>,
    notes: Notes,
}

impl LocalStore {
    /// The capabilities of the backend.
    pub const CAPABILITIES: Capabilities = Capabilities {
        shared: true,
        permits: true,
        fifo: true,
        wake: Wake::Event,
        ttl: TtlRange { min: Duration::from_millis(50), step: Duration::from_millis(1), max: Ttl::MAX_DURATION },
        lateness: Duration::from_millis(50),
        death_seen_within: Some(Duration::from_millis(250)),
        token_survives: TokenSurvives { restart: true, data_loss: true },
        leases_survive_restart: true,
        fence_floor: true,
        shows: InspectFields { label: true, remaining: true, since: true, waiters: true },
        ..Capabilities::BASE
    };

    /// Opens a lock file, and creates it if it is missing. The file's parent folder must exist.
    ///
    /// ```no_run
    /// # mod dlocks { pub use dlock_core::*; pub use dlock_local as local; }
    /// use dlocks::Locks;
    /// use dlocks::local::{LocalBackend, LocalStore};
    /// # async fn open() -> dlock_core::Result<()> {
    /// let locks = Locks::new(LocalBackend::with_store(LocalStore::open("/var/lib/app/locks.db").await?))?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// - [`InvalidConfig`](ErrorKind::InvalidConfig): the path is a folder, or the file's folder is missing or on a
    ///   network file system.
    /// - [`Unauthorized`](ErrorKind::Unauthorized): this user is not allowed to write to the file or its folder.
    /// - [`Corrupt`](ErrorKind::Corrupt): the file belongs to another program.
    /// - [`Unsupported`](ErrorKind::Unsupported): a newer version of dlock created the file.
    pub async fn open(path: impl AsRef<Path>) -> Result<Self> {
        Self::open_with(path.as_ref().to_owned(), Access::Write).await
    }

    async fn open_with(path: PathBuf, access: Access) -> Result<Self> {
        let opened = tokio::task::spawn_blocking(move || LockFile::open(&path, access)).await;
        let file = opened
            .map_err(|error| Error::new(ErrorKind::Closed, "the tokio runtime has shut down").with_source(error))??;
        Ok(Self { notes: Notes(file.clone()), file })
    }

    /// Returns a number that changes when another process writes to the file. All waiters of this process share one
    /// poll.
    async fn data_version(&self) -> Result<i64> {
        let now = self.file.clock.now();
        {
            let mut last = locked(&self.file.data_version);
            if now.since(last.0) < POLL_INTERVAL {
                return Ok(last.1);
            }
            last.0 = now;
        }
        let version = self.file.run(self.file.read_deadline(), |_, connection| {
            Ok(connection.pragma_query_value(None, "data_version", |row| row.get(0))?)
        });
        let version = version.await?;
        locked(&self.file.data_version).1 = version;
        Ok(version)
    }
}

#[async_trait]
impl Connect for LocalStore {
    const CAPABILITIES: Capabilities = Self::CAPABILITIES;

    async fn connect(url: &StoreUrl) -> Result<Self> {
        let (path, access) = crate::config::read(&driver().translate(url)?)?;
        Self::open_with(path, access).await
    }
}

#[async_trait]
impl RecordStore for LocalStore {
    type Version = i64;

    fn name(&self) -> &'static str {
        "local"
    }

    fn capabilities(&self) -> Capabilities {
        Self::CAPABILITIES
    }

    fn clock(&self) -> Clock {
        self.file.clock.clone()
    }

    fn read_clock(&self) -> Option<ClockReading> {
        Some(ClockReading::of_this_machine(&self.file.clock))
    }

    fn origin(&self) -> Option<String> {
        Some(self.file.liveness.origin().to_owned())
    }

    fn parked_origin(&self) -> Option<String> {
        Some(self.file.uptime.origin(&ClockReading::of_this_machine(&self.file.clock)))
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<i64>> {
        let key = key.clone();
        self.file
            .run(answer_by.min(self.file.read_deadline()), move |shared, connection| shared.read(connection, &key))
            .await
    }

    async fn swap(&self, change: &Change<i64>) -> Result<SwapOutcome<i64>> {
        let answer_by = change.answer_by;
        let change = change.clone();
        let swap = move |shared: &LockFile, connection: &mut Connection| {
            let Change { key, expected, next, .. } = &change;
            if expected.is_none() {
                // The lock is probably free, so try to create its record without reading first. If another connection
                // is writing to the database, don't wait for it yet, because the read below may show
                // that no write is needed.
                busy::wait_until(Moment::MIN);
                if let Ok(Some(written)) = try_write(connection, key, None, next) {
                    return Ok(written);
                }
                busy::wait_until(answer_by);
            }
            if let Some(version) = write_queue(connection, &change)? {
                return Ok(SwapOutcome::Written { version: Some(version), reading: None });
            }
            let mut present = Snapshot::decode(read_row(connection, key)?, None)?;
            if present.version == *expected {
                // If `dlock run` was killed but its command is still running, extend the command's lease and reject the
                // change.
                if shared.extend_for_commands(&mut present.record) {
                    write(connection, key, *expected, &present.record)?;
                } else if let Some(written) = write(connection, key, *expected, next)? {
                    shared.wake_granted(&change);
                    return Ok(written);
                }
            }
            Ok(SwapOutcome::Conflict(Some(shared.read(connection, key)?)))
        };
        self.file.write(answer_by, swap, |outcome| matches!(outcome, SwapOutcome::Written { .. })).await
    }

    fn notifier(&self) -> WaiterNotifier {
        self.file.notifier.clone()
    }

    fn expect_turn(&self, _: &LockKey, waiter: &HolderId, record: &Record) -> Option<Duration> {
        let shared = &self.file;
        let mut may_grant = record.holders.iter().map(|holder| &holder.entry).chain(record.in_front_of(waiter));
        if !may_grant.all(|entry| shared.liveness.rings(entry.origin.as_deref())) {
            return None;
        }
        match shared.doorbell.as_ref()?.listen(&shared.notifier) {
            Hearing::Yes => Some(LIVENESS_INTERVAL),
            Hearing::FromNow => Some(Duration::ZERO),
            Hearing::No => None,
        }
    }

    fn poll_interval(&self) -> Option<Duration> {
        Some(POLL_INTERVAL)
    }

    async fn wait_for_change(&self, key: &LockKey, _: &HolderId, since: Option<&i64>, at_most: Duration) -> Result<()> {
        let key = key.clone();
        let clock = &self.file.clock;
        let end = clock.now() + at_most.min(LIVENESS_INTERVAL);
        let data_version = self.data_version().await?;
        // The record may have changed after the caller read it.
        let row =
            self.file.run(self.file.read_deadline(), move |_, connection| Ok(read_row(connection, &key)?)).await?;
        let mut is_changed = row.map(|(version, _)| version) != since.copied();
        while !is_changed && clock.now() < end {
            clock.sleep_until((clock.now() + POLL_INTERVAL).min(end)).await;
            is_changed = self.data_version().await? != data_version;
        }
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<i64>)>> {
        let store = self.clone();
        let prefix = prefix.to_owned();
        let all = async move {
            let found = store.file.run(store.file.read_deadline(), move |shared, connection| {
                let mut statement = connection
                    .prepare_cached("SELECT key, version, record FROM locks WHERE substr(key, 1, length(?1)) = ?1")?;
                let rows =
                    statement.query_map([prefix], |row| Ok((row.get::<_, String>(0)?, row.get(1)?, row.get(2)?)))?;
                rows.map(|row| {
                    let (key, version, text) = row?;
                    let key = LockKey::new(key)?;
                    // If a record can't be decoded, return its error, and continue with the other records.
                    let snapshot = shared.snapshot(Some((version, text)), 0);
                    Ok(snapshot.map_err(|error| error.during("list", Some(&key))).map(|snapshot| (key, snapshot)))
                })
                .collect::<JobResult<Vec<_>>>()
            });
            Ok::<_, Error>(futures_util::stream::iter(found.await?))
        };
        futures_util::stream::once(all).try_flatten().boxed()
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(&self.notes)
    }

    fn is_kept_by_command(&self, origin: &str) -> bool {
        self.file.liveness.is_kept_by_command(origin)
    }

    fn liveness_fd(&self) -> Option<std::os::fd::OwnedFd> {
        self.file.liveness.for_command().ok().map(Into::into)
    }
}
