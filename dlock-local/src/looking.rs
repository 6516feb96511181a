//! Reads a lock file for a client that only looks. Such a client leaves no file behind, and needs only the right to
//! read.

use crate::error::{JobError, JobResult};
use crate::{busy, schema};
use dlock_core::{Effect, Error, ErrorKind};
use rusqlite::{Connection, OpenFlags};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// A missing file counts as an empty one.
pub(crate) fn run<T>(path: &Path, job: impl FnOnce(&mut Connection) -> JobResult<T>) -> JobResult<T> {
    let modified = || path.metadata().and_then(|file| file.modified()).ok();
    let before = modified();
    // Without a log, no process uses the file. SQLite would create a log that the file's owner can't write, so read
    // without file locks.
    let is_unlocked = schema::is_write_protected(path) && !schema::log_of(path).exists();
    let result = open(path, is_unlocked).and_then(|mut connection| {
        connection.pragma_update(None, "query_only", true)?;
        job(&mut connection)
    });
    if is_unlocked && modified() != before {
        let message = format!("{} changed while it was read; try again", path.display());
        return Err(JobError::Other(Error::new(ErrorKind::Unavailable, message).with_effect(Effect::NotApplied)));
    }
    result
}

fn open(path: &Path, is_unlocked: bool) -> JobResult<Connection> {
    if !matches!(path.try_exists(), Ok(false)) {
        #[allow(unused_mut, reason = "only newer versions of rusqlite need it")]
        let mut connection = if is_unlocked {
            let escaped: Vec<_> = path.as_os_str().as_bytes().iter().map(|byte| format!("%{byte:02x}")).collect();
            let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
            Connection::open_with_flags(format!("file:{}?immutable=1", escaped.concat()), flags)?
        } else {
            // Only a connection that may write removes the log when it closes. Without the right, SQLite opens the file
            // for reading.
            Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?
        };
        connection.busy_handler(Some(busy::handler))?;
        if schema::has_tables(&connection, path)? {
            return Ok(connection);
        }
    }
    let empty = Connection::open_in_memory()?;
    schema::create_tables(&empty)?;
    Ok(empty)
}
