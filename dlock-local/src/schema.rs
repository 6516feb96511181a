//! Opens the SQLite file, creates it if it is missing, and checks it.

use crate::error::JobResult;
use crate::{busy, log};
use dlock_core::{Clock, Error, ErrorKind};
use rusqlite::{Connection, ErrorCode, OpenFlags, TransactionBehavior};
use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::io::Errno;
use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Marks a SQLite file as a lock file: "dlck" in ASCII.
const APPLICATION_ID: i64 = 0x646c_636b;
/// The format that this version reads and writes.
const FORMAT: i64 = 1;

/// How long this process waits for another process that is creating the file.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The disk space that a new lock file has for rows. The same amount is reserved for its write-ahead log. Locks can
/// therefore be renewed and released even if the disk is full.
pub(crate) const RESERVED_SPACE: u64 = 64 * 1024;

pub(crate) fn open(path: &Path) -> JobResult<Connection> {
    // Ignore errors, because the file may already exist. SQLite reports all other problems.
    let _ = create(path);
    // `SQLITE_OPEN_URI` is not set, so SQLite does not interpret the path as a URI.
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let mut connection = Connection::open_with_flags(path, flags)?;
    busy::wait_until(Clock::system().now() + OPEN_TIMEOUT);
    connection.busy_handler(Some(busy::handler))?;
    prepare(&mut connection, path)?;
    with_log(connection, path)
}

/// Opens a file that [`open`] has checked.
#[allow(unused_mut, reason = "only newer versions of rusqlite need it")]
pub(crate) fn reopen(path: &Path) -> JobResult<Connection> {
    let mut connection =
        Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX)?;
    connection.busy_handler(Some(busy::handler))?;
    with_log(connection, path)
}

/// The write-ahead log.
pub(crate) fn log_of(path: &Path) -> PathBuf {
    beside(path, "-wal")
}

/// The log's index, through which SQLite's connections also exclude each other.
pub(crate) fn index_of(path: &Path) -> PathBuf {
    beside(path, "-shm")
}

/// Adds an ending to the name of the real file, so that all symbolic links to a lock file lead to the same result.
pub(crate) fn beside(path: &Path, ending: &str) -> PathBuf {
    let mut name = path.canonicalize().unwrap_or_else(|_| path.to_owned()).into_os_string();
    name.push(ending);
    name.into()
}

pub(crate) fn is_write_protected(path: &Path) -> bool {
    matches!(accessat(CWD, path, Access::WRITE_OK, AS_EFFECTIVE_USER), Err(Errno::ACCESS | Errno::ROFS))
}

#[cfg(not(target_os = "android"))]
const AS_EFFECTIVE_USER: AtFlags = AtFlags::EACCESS;
#[cfg(target_os = "android")]
const AS_EFFECTIVE_USER: AtFlags = AtFlags::empty();

fn with_log(connection: Connection, path: &Path) -> JobResult<Connection> {
    // A checkpoint moves notes out of the log, so on macOS it must also empty the disk's cache.
    connection.execute_batch("PRAGMA synchronous = normal; PRAGMA checkpoint_fullfsync = on")?;
    connection.pragma_update_and_check(None, "journal_size_limit", log::USUAL_LENGTH.cast_signed(), |_| Ok(()))?;
    // This read makes SQLite create the log.
    connection.query_row("SELECT count(*) FROM removed", [], |_| Ok(()))?;
    reserve_space_of_log(&log_of(path));
    Ok(connection)
}

/// Writes a page to the log, and changes nothing.
pub(crate) fn touch(connection: &Connection) -> rusqlite::Result<()> {
    connection.pragma_update(None, "application_id", APPLICATION_ID)
}

/// A log that was just created or truncated has no reserved space.
pub(crate) fn reserve_space_of_log(log: &Path) {
    // Closing a file releases all of this process's locks on it. This is harmless here, because SQLite does not lock
    // the write-ahead log.
    if let Ok(log) = File::options().write(true).open(log) {
        reserve_space(&log);
    }
}

/// Reserves disk space without changing the length of the file.
fn reserve_space(file: &File) {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let _ = rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, RESERVED_SPACE);
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let _ = (file, RESERVED_SPACE);
}

/// Creates the lock file. Only users with write access get read access. Any user who can read a SQLite file can also
/// lock it and block everyone else.
///
/// An existing file must not be opened here, because closing it would release SQLite's file locks.
fn create(path: &Path) -> io::Result<()> {
    let file = File::options().write(true).create_new(true).mode(0o622).open(path)?;
    let mode = file.metadata()?.permissions().mode();
    file.set_permissions(Permissions::from_mode(mode | (mode & 0o022) << 1))
}

pub(crate) fn create_tables(connection: &Connection) -> rusqlite::Result<()> {
    connection.execute_batch(&format!(
        "PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {FORMAT};
             CREATE TABLE locks (key TEXT PRIMARY KEY, version INTEGER NOT NULL, record TEXT NOT NULL)
             STRICT, WITHOUT ROWID;
             CREATE TABLE removed (last_token INTEGER NOT NULL) STRICT;
             INSERT INTO removed VALUES (0);"
    ))
}

/// Gives a new file free pages. Space beyond the file's end would not last, because each checkpoint truncates the file.
fn add_free_pages(connection: &Connection) -> rusqlite::Result<()> {
    // Without `secure_delete`, SQLite would not write the pages, and the file would have a hole.
    let set_secure_delete = |is_on: bool| connection.pragma_update_and_check(None, "secure_delete", is_on, |_| Ok(()));
    set_secure_delete(true)?;
    connection.execute_batch(&format!(
        "INSERT INTO locks VALUES ('', 0, hex(zeroblob({RESERVED_SPACE} / 2))); DELETE FROM locks"
    ))?;
    set_secure_delete(false)
}

/// Returns `false` for an empty file, and fails for any other file that this version can't use.
pub(crate) fn has_tables(connection: &Connection, path: &Path) -> JobResult<bool> {
    let sql = "SELECT application_id, user_version, (SELECT count(*) FROM sqlite_schema) FROM pragma_application_id, \
               pragma_user_version";
    let (application, format, tables): (i64, i64, i64) = connection.query_row(sql, [], |row| row.try_into())?;
    if (application, format, tables) == (0, 0, 0) {
        return Ok(false);
    } else if application != APPLICATION_ID {
        let message = format!(
            "{} is a SQLite file of another program; it was left as it is, so choose another path",
            path.display()
        );
        return Err(Error::new(ErrorKind::Corrupt, message).into());
    } else if format > FORMAT {
        let message = format!(
            "a newer version of dlock created {}, in format {format}; update dlock on this machine, which reads up to \
             format {FORMAT}",
            path.display()
        );
        return Err(Error::new(ErrorKind::Unsupported, message).into());
    }
    Ok(true)
}

fn prepare(connection: &mut Connection, path: &Path) -> JobResult<()> {
    // A client of a busy file might wait long for the write lock. Take it only to create the tables, or to get SQLite's
    // refusal.
    if !has_tables(connection, path)? || is_write_protected(path) {
        let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        if !has_tables(&transaction, path)? {
            create_tables(&transaction)?;
            add_free_pages(&transaction)?;
        }
        transaction.commit()?;
    }
    // With a write-ahead log, readers do not wait for the writer. Turn on the write-ahead log last, so that the
    // application id and the format version are stored in the lock file itself. SQLite does not wait if another
    // process does the same.
    let mut tries = 0;
    loop {
        match connection.pragma_update_and_check(None, "journal_mode", "wal", |_| Ok(())) {
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) && busy::handler(tries) => {
                tries += 1
            }
            result => return Ok(result?),
        }
    }
}
