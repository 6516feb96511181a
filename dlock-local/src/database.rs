//! [`Database`]: the connection to a lock file, which is opened again after a `fork`.

use crate::companions::Companions;
use crate::error::JobResult;
use crate::log::{Log, Occasion};
use crate::{looking, schema};
use dlock_core::backend::{Process, locked};
use dlock_core::{Clock, Error, ErrorKind, Result};
use rusqlite::Connection;
use rusqlite::config::DbConfig;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError, RwLock, RwLockReadGuard};

/// The device and the inode, which change if a file is replaced.
pub(crate) type Identity = (u64, u64);

/// No `fork` may happen during a call of a method that uses the connection.
#[derive(Debug)]
pub(crate) struct Database {
    path: PathBuf,
    /// `None` if the client only looks. It then opens the file for each job.
    identity: Option<Identity>,
    connection: Mutex<Option<Open>>,
    wants_full_sync: AtomicBool,
    has_written: AtomicBool,
    log: Mutex<Log>,
    pub(crate) process: Process,
}

#[derive(Debug)]
struct Open {
    connection: Connection,
    has_full_sync: bool,
    companions: Companions,
}

impl Open {
    fn new(connection: Connection, path: &Path) -> Self {
        Self { connection, has_full_sync: false, companions: Companions::of(path) }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.companions.prepare_to_close(&self.connection);
    }
}

/// The connections of a process share one index. So a connection gets a new index only while no other one is open.
static FURTHER_CONNECTIONS: RwLock<()> = RwLock::new(());

/// Keep the result for as long as a connection is open that no [`Database`] owns.
pub(crate) fn announce_further_connection() -> RwLockReadGuard<'static, ()> {
    FURTHER_CONNECTIONS.read().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn identity(path: &Path) -> Result<Identity> {
    let found = std::fs::metadata(path).map_err(|error| {
        Error::new(ErrorKind::Unexpected, format!("can't read the metadata of {}", path.display())).with_source(error)
    })?;
    Ok((found.dev(), found.ino()))
}

impl Database {
    /// Without a connection, the client only looks.
    pub(crate) fn new(path: &Path, opened: Option<(Identity, Connection)>) -> Self {
        let (identity, connection) = opened.unzip();
        let connection = Mutex::new(connection.map(|connection| Open::new(connection, path)));
        Self {
            path: path.to_owned(),
            identity,
            connection,
            wants_full_sync: AtomicBool::new(false),
            has_written: AtomicBool::new(false),
            log: Mutex::new(Log::of(path)),
            process: Process::current(),
        }
    }

    /// Makes each later change wait for the disk.
    pub(crate) fn sync_fully(&self) {
        self.wants_full_sync.store(true, Ordering::Relaxed);
    }

    pub(crate) fn run<T>(&self, job: impl FnOnce(&mut Connection) -> JobResult<T>) -> JobResult<T> {
        if self.identity.is_none() {
            let _further = announce_further_connection();
            return looking::run(&self.path, job);
        }
        self.check_identity()?;
        let mut slot = locked(&self.connection);
        drop(slot.take_if(|open| !open.companions.are_in_place()));
        let open = match &mut *slot {
            Some(open) => open,
            closed => {
                let _alone = FURTHER_CONNECTIONS.write().unwrap_or_else(PoisonError::into_inner);
                let connection = schema::reopen(&self.path)?;
                self.check_identity()?;
                closed.insert(Open::new(connection, &self.path))
            }
        };
        if self.wants_full_sync.load(Ordering::Relaxed) && !open.has_full_sync {
            open.connection.pragma_update(None, "synchronous", "full")?;
            open.has_full_sync = true;
        }
        job(&mut open.connection)
    }

    /// Notes that the present job has changed the file.
    pub(crate) fn note_write(&self) {
        self.has_written.store(true, Ordering::Relaxed);
    }

    /// Returns whether a job has changed the file since the last call.
    pub(crate) fn take_write(&self) -> bool {
        self.has_written.swap(false, Ordering::Relaxed)
    }

    /// Tries to shorten the log if it is too long. Returns `false` if there was nothing to do.
    pub(crate) fn shorten_log(&self, occasion: Occasion) -> bool {
        let mut log = locked(&self.log);
        if !log.check(occasion, Clock::system().now()) {
            return false;
        }
        let shorten = |connection: &mut Connection| {
            log.shorten(connection, occasion);
            Ok(())
        };
        self.run(shorten).is_ok()
    }

    fn check_identity(&self) -> Result<()> {
        if identity(&self.path).ok() == self.identity {
            return Ok(());
        }
        let message =
            format!("{} was deleted or replaced while it was in use; restart this program", self.path.display());
        Err(Error::new(ErrorKind::Unexpected, message))
    }

    pub(crate) fn close(&self) {
        locked(&self.connection).take();
    }

    /// A process that has given up its rights to the file keeps the connection, because it could not open another one.
    pub(crate) fn close_for_fork(&self) {
        let can_close = |_: &mut Open| self.process.is_current() && !schema::is_write_protected(&self.path);
        if let Some(open) = locked(&self.connection).take_if(can_close) {
            // Emptying the log would make the `fork` wait for the disk.
            let _ = open.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
        }
    }

    pub(crate) fn is_inherited(&self, file: Identity) -> bool {
        !self.process.is_current() && self.identity == Some(file) && locked(&self.connection).is_some()
    }
}
