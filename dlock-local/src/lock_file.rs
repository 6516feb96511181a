//! [`LockFile`]: an open lock file, which all clients of a process share.

use crate::database::{Database, Identity, announce_further_connection, identity};
use crate::db_thread::DbThread;
use crate::doorbell::Doorbell;
use crate::error::{JobError, JobResult};
use crate::liveness::{Liveness, LivenessFile};
use crate::parked::Uptime;
use crate::rows::read_row;
use crate::{busy, fork, schema};
use dlock_core::backend::record::{Change, ClockReading, Record, Snapshot, WaiterNotifier};
use dlock_core::backend::{Process, locked};
use dlock_core::{Clock, Error, ErrorKind, LockKey, Moment, Result};
use rusqlite::Connection;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, Weak};
use std::time::Duration;

/// How long a read waits for a writer.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// If `dlock run` is killed but its command keeps running, the command still needs the lock. So a client that finds an
/// expired lease extends it by this amount instead of taking the lock.
const COMMAND_EXTENSION: Duration = Duration::from_millis(100);

/// What a client does with the file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Look,
    Write,
    /// Each write waits for the disk. This then applies to all clients of the file in this process.
    WriteWithFullSync,
}

#[derive(Debug)]
pub(crate) struct LockFile {
    pub(crate) path: PathBuf,
    pub(crate) db: DbThread,
    pub(crate) liveness: LivenessFile,
    pub(crate) uptime: Uptime,
    /// `None` if this process may not use sockets.
    pub(crate) doorbell: Option<Doorbell>,
    pub(crate) notifier: WaiterNotifier,
    pub(crate) clock: Clock,
    /// SQLite's `data_version`, and when it was read.
    pub(crate) data_version: Mutex<(Moment, i64)>,
}

type OpenFiles = HashMap<Identity, (Process, Weak<LockFile>)>;

/// Locked only in `without_fork`, so that a child finds it unlocked.
static OPEN: LazyLock<Mutex<OpenFiles>> = LazyLock::new(Mutex::default);

/// Returns the absolute path, if a lock file can be there.
fn resolve(path: &Path) -> Result<PathBuf> {
    let folder = match path.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder,
        _ => Path::new("."),
    };
    let Ok(folder) = folder.canonicalize() else {
        let message = format!("the folder {} does not exist or can't be entered; create it first", folder.display());
        return Err(Error::new(ErrorKind::InvalidConfig, message));
    };
    #[cfg(any(target_os = "linux", target_os = "android"))]
    crate::filesystem::check(&folder)?;
    let Some(name) = path.file_name() else {
        let message = format!("{} names no file; write local:/path/to/locks.db", path.display());
        return Err(Error::new(ErrorKind::InvalidConfig, message));
    };
    let path = folder.join(name);
    if path.is_dir() {
        let message = format!("{} is a folder; use the path of a file in the folder", path.display());
        return Err(Error::new(ErrorKind::InvalidConfig, message));
    }
    Ok(path)
}

impl LockFile {
    /// Blocks its thread.
    pub(crate) fn open(path: &Path, access: Access) -> Result<Arc<Self>> {
        let path = resolve(path)?;
        fork::watch().map_err(|error| {
            Error::new(ErrorKind::Unexpected, "can't register a handler for fork").with_source(error)
        })?;
        if identity(&path).is_ok_and(fork::is_inherited) {
            let message = format!(
                "this process was forked while its parent used {} without the right to write it; allow the parent's \
                 user to write the file",
                path.display()
            );
            return Err(Error::new(ErrorKind::Unauthorized, message));
        }
        let open = if access == Access::Look { Self::open_to_look } else { Self::open_to_write };
        let file = fork::without_fork(|| open(&path)).map_err(|error| error.describe(&path))?;
        if access == Access::WriteWithFullSync {
            file.db.database.sync_fully();
        }
        Ok(file)
    }

    fn open_to_look(path: &Path) -> JobResult<Arc<Self>> {
        #[cfg(any(target_os = "linux", target_os = "android"))]
        crate::filesystem::check_file(path)?;
        let database = Database::new(path, None);
        busy::wait_until(Clock::system().now() + schema::OPEN_TIMEOUT);
        database.run(|_| Ok(()))?;
        Self::start(path, database, LivenessFile::for_looking(path), None)
    }

    fn open_to_write(path: &Path) -> JobResult<Arc<Self>> {
        // Open one file at a time, so that this process creates only one liveness file per lock file.
        let mut open = locked(&OPEN);
        open.retain(|_, (process, file)| process.is_current() && file.strong_count() > 0);
        let _further = announce_further_connection();
        let connection = schema::open(path)?;
        #[cfg(any(target_os = "linux", target_os = "android"))]
        crate::filesystem::check_file(path)?;
        let identity = identity(path)?;
        if let Some(file) = open.get(&identity).and_then(|(_, file)| file.upgrade()) {
            return Ok(file);
        }
        let liveness = LivenessFile::create(path, |name| {
            let named = "SELECT EXISTS (SELECT 1 FROM locks WHERE instr(record, ?1))";
            connection.query_row(named, [name], |row| row.get(0)).map_err(|error| JobError::from(error).describe(path))
        })?;
        let doorbell = Doorbell::new(liveness.folder(), liveness.name()).ok().inspect(|_| liveness.announce_ringing());
        let file = Self::start(path, Database::new(path, Some((identity, connection))), liveness, doorbell)?;
        open.insert(identity, (Process::current(), Arc::downgrade(&file)));
        Ok(file)
    }

    fn start(
        path: &Path,
        database: Database,
        liveness: LivenessFile,
        doorbell: Option<Doorbell>,
    ) -> JobResult<Arc<Self>> {
        Ok(Arc::new(Self {
            path: path.to_owned(),
            db: DbThread::start(database)?,
            liveness,
            uptime: Uptime::of_this_process(),
            doorbell,
            notifier: WaiterNotifier::default(),
            clock: Clock::system(),
            data_version: Mutex::new((Moment::MIN, 0)),
        }))
    }

    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        answer_by: Moment,
        job: impl FnOnce(&Self, &mut Connection) -> JobResult<T> + Send + 'static,
    ) -> Result<T> {
        let this = self.clone();
        let result = self.db.run(&self.clock, answer_by, move |connection| job(&this, connection)).await;
        result.map_err(|error| error.describe(&self.path))
    }

    /// Like [`run`](Self::run), for a job that may change the file. `has_written` says whether it did.
    pub(crate) async fn write<T: Send + 'static>(
        self: &Arc<Self>,
        answer_by: Moment,
        job: impl FnOnce(&Self, &mut Connection) -> JobResult<T> + Send + 'static,
        has_written: fn(&T) -> bool,
    ) -> Result<T> {
        self.run(answer_by, move |this, connection| {
            let outcome = job(this, connection)?;
            if has_written(&outcome) {
                this.db.database.note_write();
            }
            Ok(outcome)
        })
        .await
    }

    pub(crate) fn read_deadline(&self) -> Moment {
        self.clock.now() + READ_TIMEOUT
    }

    pub(crate) fn read(&self, connection: &Connection, key: &LockKey) -> JobResult<Snapshot<i64>> {
        let row = read_row(connection, key)?;
        let last_removed: i64 = connection
            .prepare_cached("SELECT last_token FROM removed")
            .and_then(|mut statement| statement.query_row([], |row| row.get(0)))?;
        Ok(self.snapshot(row, u64::try_from(last_removed).unwrap_or_default())?)
    }

    /// `last_removed` is the largest fencing token of all removed records.
    pub(crate) fn snapshot(&self, row: Option<(i64, String)>, last_removed: u64) -> Result<Snapshot<i64>> {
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
            // A reboot resets the clock to zero, so expiry times from before the reboot may appear to be far in the
            // future. If an entry expires more than two TTLs from now, it was written before the reboot.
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
    pub(crate) fn wake_granted(&self, change: &Change<i64>) {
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
    pub(crate) fn extend_for_commands(&self, record: &mut Record) -> bool {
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

impl Drop for LockFile {
    fn drop(&mut self) {
        if !self.db.is_in_this_process() {
            // A forked child may have given the sockets' descriptors to other files.
            std::mem::forget(self.doorbell.take());
        }
    }
}
