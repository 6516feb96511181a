//! [`LocalStore`]: stores lock records in a SQLite file.

use crate::busy;
use crate::db_thread::DbThread;
use crate::doorbell::{Doorbell, Hearing};
use crate::error::{JobError, JobResult};
use crate::liveness::{Liveness, LivenessFile};
use crate::parked::Uptime;
use crate::rows::{read_row, try_write, write, write_front, write_queue};
use crate::schema;
use async_trait::async_trait;
use dlock_core::record::{
    Change, ClockReading, Connect, HandOver, Record, RecordBackend, RecordStore, Snapshot, SwapOutcome, WaiterNotifier,
};
use dlock_core::{
    Capabilities, Clock, Error, ErrorKind, HolderId, InspectFields, LockKey, Moment, Result, StoreUrl, TokenSurvives,
    Ttl, TtlRange, Wake, locked,
};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use rusqlite::Connection;
use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, Weak};
use std::time::Duration;

/// Locks for processes on a single machine, stored in a SQLite file.
pub type LocalBackend = RecordBackend<LocalStore>;

/// The poll interval of waiters behind an older client, which wakes nobody.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often a waiter checks whether the holder's process has ended.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(100);
/// How long a read waits for a writer.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// If `dlock run` is killed but its command keeps running, the command still needs the lock. So a client that finds an expired lease
/// extends it by this amount instead of taking the lock.
const COMMAND_EXTENSION: Duration = Duration::from_millis(100);

/// Stores lock records in a SQLite file. All stores that a process opens for the same file share one connection.
#[derive(Clone, Debug)]
pub struct LocalStore(Arc<StoreInner>);

#[derive(Debug)]
struct StoreInner {
    path: PathBuf,
    /// The device and the inode, which change if the file is replaced.
    identity: (u64, u64),
    db: DbThread,
    liveness: LivenessFile,
    uptime: Uptime,
    /// `None` if this process may not use sockets.
    doorbell: Option<Doorbell>,
    notifier: WaiterNotifier,
    clock: Clock,
    /// SQLite's `data_version`, and when it was read.
    data_version: Mutex<(Moment, i64)>,
}

type OpenFiles = HashMap<(u64, u64), Weak<StoreInner>>;

static OPEN: LazyLock<Mutex<OpenFiles>> = LazyLock::new(Mutex::default);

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
    /// use dlock_core::Locks;
    /// use dlock_local::{LocalBackend, LocalStore};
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
    /// - [`InvalidConfig`](ErrorKind::InvalidConfig): the path is a folder, or the file's folder is missing or on a network file
    ///   system.
    /// - [`Unauthorized`](ErrorKind::Unauthorized): this user is not allowed to write to the file or its folder.
    /// - [`Corrupt`](ErrorKind::Corrupt): the file belongs to another program.
    /// - [`Unsupported`](ErrorKind::Unsupported): a newer version of dlock created the file.
    pub async fn open(path: impl AsRef<Path>) -> Result<Self> {
        Self::open_with(path.as_ref().to_owned(), false).await
    }

    pub(crate) async fn open_with(path: PathBuf, full_sync: bool) -> Result<Self> {
        let opened = tokio::task::spawn_blocking(move || Self::open_now(&path, full_sync)).await;
        opened.map_err(|error| Error::new(ErrorKind::Closed, "the tokio runtime has shut down").with_source(error))?
    }

    fn open_now(path: &Path, full_sync: bool) -> Result<Self> {
        let folder = match path.parent() {
            Some(folder) if !folder.as_os_str().is_empty() => folder,
            _ => Path::new("."),
        };
        let Ok(folder) = folder.canonicalize() else {
            let message =
                format!("the folder {} does not exist or can't be entered; create it first", folder.display());
            return Err(Error::new(ErrorKind::InvalidConfig, message));
        };
        #[cfg(any(target_os = "linux", target_os = "android"))]
        crate::filesystem::check(&folder)?;
        let Some(name) = path.file_name() else {
            let message = format!("{} names no file; write local:/path/to/locks.db", path.display());
            return Err(Error::new(ErrorKind::InvalidConfig, message));
        };
        let path = folder.join(name);
        Self::open_in_folder(&path, full_sync).map_err(|error| error.describe(&path))
    }

    fn open_in_folder(path: &Path, full_sync: bool) -> JobResult<Self> {
        // Open one file at a time, so that this process creates only one liveness file per lock file.
        let mut open = locked(&OPEN);
        let inherited = open.values().filter_map(Weak::upgrade).filter(|shared| !shared.db.is_in_this_process());
        inherited.collect::<Vec<_>>().iter().try_for_each(|shared| shared.db.close_after_fork())?;
        open.retain(|_, shared| shared.upgrade().is_some_and(|shared| shared.db.is_in_this_process()));
        let mut connection = schema::open(path, full_sync)?;
        #[cfg(any(target_os = "linux", target_os = "android"))]
        crate::filesystem::check_file(path)?;
        let identity = identity(path)?;
        if let Some(shared) = open.get(&identity).and_then(Weak::upgrade) {
            if full_sync {
                // All clients in this process share one connection to the file, so `sync=full` applies to all of them.
                shared.db.send(schema::sync_fully);
            }
            return Ok(Self(shared));
        }
        let liveness = LivenessFile::create(path, |name| {
            let named = "SELECT EXISTS (SELECT 1 FROM locks WHERE instr(record, ?1))";
            connection.query_row(named, [name], |row| row.get(0)).map_err(|error| JobError::from(error).describe(path))
        })?;
        connection.busy_handler(Some(busy::handler))?;
        let doorbell = Doorbell::new(liveness.folder(), liveness.name()).ok().inspect(|_| liveness.announce_ringing());
        let shared = Arc::new(StoreInner {
            path: path.to_owned(),
            identity,
            db: DbThread::start(connection)?,
            liveness,
            uptime: Uptime::of_this_process(),
            doorbell,
            notifier: WaiterNotifier::default(),
            clock: Clock::system(),
            data_version: Mutex::new((Moment::MIN, 0)),
        });
        open.insert(identity, Arc::downgrade(&shared));
        Ok(Self(shared))
    }

    async fn run<T: Send + 'static>(
        &self,
        answer_by: Moment,
        job: impl FnOnce(&StoreInner, &mut Connection) -> JobResult<T> + Send + 'static,
    ) -> Result<T> {
        let shared = self.0.clone();
        let checked = move |connection: &mut Connection| {
            if identity(&shared.path).ok() != Some(shared.identity) {
                let file = shared.path.display();
                let message = format!("{file} was deleted or replaced while it was in use; restart this program");
                return Err(Error::new(ErrorKind::Unexpected, message).into());
            }
            busy::wait_until(answer_by);
            job(&shared, connection)
        };
        self.0.db.run(&self.0.clock, answer_by, checked).await.map_err(|error| error.describe(&self.0.path))
    }

    /// Returns a number that changes when another process writes to the file. All waiters of this process share one poll.
    async fn data_version(&self) -> Result<i64> {
        let now = self.0.clock.now();
        {
            let mut last = locked(&self.0.data_version);
            if now.since(last.0) < POLL_INTERVAL {
                return Ok(last.1);
            }
            last.0 = now;
        }
        let version = self.run(self.read_deadline(), |_, connection| {
            Ok(connection.pragma_query_value(None, "data_version", |row| row.get(0))?)
        });
        let version = version.await?;
        locked(&self.0.data_version).1 = version;
        Ok(version)
    }

    fn read_deadline(&self) -> Moment {
        self.0.clock.now() + READ_TIMEOUT
    }
}

#[async_trait]
impl dlock_core::record::HasOpen for LocalStore {
    async fn open_file(path: &Path) -> Result<Self> {
        Self::open(path).await
    }
}

fn identity(path: &Path) -> Result<(u64, u64)> {
    let found = std::fs::metadata(path).map_err(|error| {
        Error::new(ErrorKind::Unexpected, format!("can't read the metadata of {}", path.display())).with_source(error)
    })?;
    Ok((found.dev(), found.ino()))
}

impl StoreInner {
    fn read(&self, connection: &Connection, key: &LockKey) -> JobResult<Snapshot<i64>> {
        let row = read_row(connection, key)?;
        let last_removed: i64 = connection
            .prepare_cached("SELECT last_token FROM removed")
            .and_then(|mut statement| statement.query_row([], |row| row.get(0)))?;
        Ok(self.snapshot(row, u64::try_from(last_removed).unwrap_or_default())?)
    }

    /// `last_removed` is the largest fencing token of all removed records.
    fn snapshot(&self, row: Option<(i64, String)>, last_removed: u64) -> Result<Snapshot<i64>> {
        let mut snapshot = Snapshot::decode(row, None)?;
        if snapshot.version.is_none() {
            snapshot.record.last_token = last_removed;
        }
        self.extend_for_commands(&mut snapshot.record);
        let reading = ClockReading::of_this_machine(&self.clock);
        snapshot.record.holders.iter_mut().for_each(|holder| self.uptime.convert(holder, &reading));
        let now = reading.at;
        let in_front = snapshot.record.holders.len() + 1;
        for (index, (entry, end)) in snapshot.record.entries().enumerate() {
            // A reboot resets the clock to zero, so expiry times from before the reboot may appear to be far in the future.
            // If an entry expires more than two TTLs from now, it was written before the reboot.
            let is_from_earlier_boot = end > now + entry.ttl() * 2;
            let origin = entry.origin.as_deref();
            match if index < in_front { self.liveness.liveness(origin) } else { self.liveness.recent_liveness(origin) }
            {
                Liveness::Alive if !is_from_earlier_boot => {}
                Liveness::Alive | Liveness::Dead => snapshot.dead.push(entry.id.clone()),
                Liveness::OtherClock => snapshot.other_clock.push(entry.id.clone()),
            }
        }
        Ok(snapshot)
    }

    /// Wakes the waiters of other processes to which a change has granted the lock.
    fn wake_granted(&self, change: &Change<i64>) {
        let Some(doorbell) = &self.doorbell else { return };
        let mut processes = HashMap::new();
        for holder in change.granted.iter().filter_map(|id| change.next.holder(id)) {
            if let Some(name) = self.liveness.other_process(holder.entry.origin.as_deref()) {
                // A socket has room for only a few messages, so each process gets one.
                processes.entry(name).and_modify(|waiter| *waiter = None).or_insert(Some(&holder.entry.id));
            }
        }
        processes.iter().for_each(|(name, waiter)| doorbell.ring(name, *waiter));
    }

    /// Keeps a lease valid as long as its command is running, even if the `dlock run` process was killed or paused.
    /// Returns whether an expiry time was changed.
    fn extend_for_commands(&self, record: &mut Record) -> bool {
        let now = ClockReading::of_this_machine(&self.clock).at;
        let mut is_extended = false;
        for holder in &mut record.holders {
            let ttl = holder.entry.ttl();
            // If an expiry time is more than one TTL away, it must have come from a different clock.
            let is_current = now < holder.expires && holder.expires <= now + ttl;
            if !is_current && self.liveness.runs_command(holder.entry.origin.as_deref()) {
                holder.expires = now + ttl.min(COMMAND_EXTENSION);
                is_extended = true;
            }
        }
        is_extended
    }
}

#[async_trait]
impl Connect for LocalStore {
    const CAPABILITIES: Capabilities = Self::CAPABILITIES;

    async fn connect(url: &StoreUrl) -> Result<Self> {
        crate::config::open(url).await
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
        self.0.clock.clone()
    }

    fn read_clock(&self) -> Option<ClockReading> {
        Some(ClockReading::of_this_machine(&self.0.clock))
    }

    fn origin(&self) -> Option<String> {
        Some(self.0.liveness.origin().to_owned())
    }

    fn parked_origin(&self) -> Option<String> {
        Some(self.0.uptime.origin(&ClockReading::of_this_machine(&self.0.clock)))
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<i64>> {
        let key = key.clone();
        self.run(answer_by.min(self.read_deadline()), move |shared, connection| shared.read(connection, &key)).await
    }

    async fn swap(&self, change: &Change<i64>) -> Result<SwapOutcome<i64>> {
        let answer_by = change.answer_by;
        let change = change.clone();
        let swap = move |shared: &StoreInner, connection: &mut Connection| {
            let Change { key, expected, next, .. } = &change;
            if expected.is_none() {
                // The lock is probably free, so try to create its record without reading first. If another connection is writing to the
                // database, don't wait for it yet, because the read below may show that no write is needed.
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
                // If `dlock run` was killed but its command is still running, extend the command's lease and reject the change.
                if shared.extend_for_commands(&mut present.record) {
                    write(connection, key, *expected, &present.record)?;
                } else if let Some(written) = write(connection, key, *expected, next)? {
                    shared.wake_granted(&change);
                    return Ok(written);
                }
            }
            Ok(SwapOutcome::Conflict(Some(shared.read(connection, key)?)))
        };
        self.run(answer_by, swap).await
    }

    fn can_hand_over(&self) -> bool {
        true
    }

    async fn hand_over(&self, change: &Change<i64>, front: &HandOver) -> Result<Option<Snapshot<i64>>> {
        let answer_by = change.answer_by;
        let (change, front) = (change.clone(), front.clone());
        let hand_over = move |shared: &StoreInner, connection: &mut Connection| {
            if !write_front(connection, &change.key, &front)? {
                return Ok(None);
            }
            shared.wake_granted(&change);
            shared.read(connection, &change.key).map(Some)
        };
        self.run(answer_by, hand_over).await
    }

    fn notifier(&self) -> WaiterNotifier {
        self.0.notifier.clone()
    }

    fn expect_turn(&self, _: &LockKey, waiter: &HolderId, record: &Record) -> Option<Duration> {
        let shared = &self.0;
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
        let clock = &self.0.clock;
        let end = clock.now() + at_most.min(LIVENESS_INTERVAL);
        let data_version = self.data_version().await?;
        // The record may have changed after the caller read it.
        let row = self.run(self.read_deadline(), move |_, connection| Ok(read_row(connection, &key)?)).await?;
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
            let found = store.run(store.read_deadline(), move |shared, connection| {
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

    fn liveness_fd(&self) -> Option<std::os::fd::OwnedFd> {
        self.0.liveness.for_command().ok().map(Into::into)
    }
}
