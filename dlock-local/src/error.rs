//! [`JobError`]: errors from operations on the lock file.

use crate::lock_owner::lock_owner;
use crate::shortage::Shortage;
use dlock_core::{Effect, Error, ErrorKind};
use rusqlite::ErrorCode;
use std::path::Path;

/// An error from an operation on the lock file. [`JobError::describe`] adds the file's name.
#[derive(Debug)]
pub(crate) enum JobError {
    Sqlite(rusqlite::Error),
    /// The job did not finish before its deadline.
    TooLate(Effect),
    Panicked,
    /// An error that [`JobError::describe`] returns unchanged.
    Other(Error),
}

pub(crate) type JobResult<T> = std::result::Result<T, JobError>;

impl From<rusqlite::Error> for JobError {
    fn from(error: rusqlite::Error) -> Self {
        Self::Sqlite(error)
    }
}

impl From<Error> for JobError {
    fn from(error: Error) -> Self {
        Self::Other(error)
    }
}

impl JobError {
    #[allow(clippy::useless_conversion, reason = "the code is a `NonZero` from rusqlite 0.44 on")]
    pub(crate) fn is_disk_full(&self) -> bool {
        // SQLite reports an exceeded disk quota as a failed write.
        let Self::Sqlite(rusqlite::Error::SqliteFailure(error, _)) = self else { return false };
        error.code == ErrorCode::DiskFull || i32::from(error.extended_code) == rusqlite::ffi::SQLITE_IOERR_WRITE
    }

    pub(crate) fn describe(self, path: &Path) -> Error {
        let file = path.display();
        match self {
            Self::Other(error) => error,
            Self::Panicked => {
                Error::new(ErrorKind::Unexpected, format!("a job on {file} panicked")).with_effect(Effect::Unknown)
            }
            Self::TooLate(effect) => Error::new(ErrorKind::Unavailable, busy(path)).with_effect(effect),
            Self::Sqlite(error) => {
                let code = error.sqlite_error_code();
                // After a disk error, SQLite may have committed the transaction.
                let effect =
                    if code == Some(ErrorCode::SystemIoFailure) { Effect::Unknown } else { Effect::NotApplied };
                if let Some(shortage) = shortage(&error, path) {
                    return shortage.error(path).with_effect(effect).with_source(error);
                }
                let Some((kind, problem)) = classify(code) else {
                    return Error::new(ErrorKind::Unavailable, busy(path));
                };
                Error::new(kind, format!("{file} {problem}")).with_effect(effect).with_source(error)
            }
        }
    }
}

#[allow(clippy::useless_conversion, reason = "the code is a `NonZero` from rusqlite 0.44 on")]
fn shortage(error: &rusqlite::Error, path: &Path) -> Option<Shortage> {
    let rusqlite::Error::SqliteFailure(error, _) = error else { return None };
    match error.code {
        ErrorCode::DiskFull => Some(Shortage::Space),
        // The first process could not create the log's index. The disk's figures don't show a quota.
        _ if i32::from(error.extended_code) == rusqlite::ffi::SQLITE_IOERR_SHMSIZE => Some(Shortage::Space),
        ErrorCode::SystemIoFailure | ErrorCode::CannotOpen | ErrorCode::ReadOnly => Shortage::of_disk(path),
        _ => None,
    }
}

/// Returns `None` if another process has locked the file.
fn classify(code: Option<ErrorCode>) -> Option<(ErrorKind, &'static str)> {
    Some(match code {
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => return None,
        Some(ErrorCode::SystemIoFailure) => {
            (ErrorKind::Unavailable, "can't be read or written, because its disk failed; check the disk")
        }
        Some(ErrorCode::NotADatabase | ErrorCode::DatabaseCorrupt) => {
            (ErrorKind::Corrupt, "is not a lock file; it was left as it is, so choose another path")
        }
        Some(ErrorCode::ReadOnly | ErrorCode::PermissionDenied) => {
            (ErrorKind::Unauthorized, "can't be written; allow this user to write the file and its folder")
        }
        Some(ErrorCode::CannotOpen) => {
            (ErrorKind::Unauthorized, "can't be opened or created; allow this user to write the file and its folder")
        }
        _ => (ErrorKind::Unexpected, "can't be used, because SQLite failed"),
    })
}

/// If possible, the message names the process that blocks all writes.
fn busy(path: &Path) -> String {
    let file = path.display();
    match lock_owner(path) {
        Some(owner) => {
            format!("{owner} kept {file} locked for too long; if that process is paused, resume it or end it")
        }
        None => format!(
            "{file} was busy for too long; look for a slow disk, or for a paused process that uses the file, also in \
             other containers"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_sqlite_error_has_its_kind() {
        let failure = |code| JobError::Sqlite(rusqlite::Error::SqliteFailure(rusqlite::ffi::Error::new(code), None));
        let kind = |code| failure(code).describe(Path::new("locks.db")).kind();
        assert_eq!(kind(rusqlite::ffi::SQLITE_BUSY), ErrorKind::Unavailable);
        assert_eq!(kind(rusqlite::ffi::SQLITE_FULL), ErrorKind::Unavailable);
        assert!(
            failure(rusqlite::ffi::SQLITE_FULL).is_disk_full() && !failure(rusqlite::ffi::SQLITE_BUSY).is_disk_full()
        );
        for (code, kind) in [
            (ErrorCode::SystemIoFailure, ErrorKind::Unavailable),
            (ErrorCode::NotADatabase, ErrorKind::Corrupt),
            (ErrorCode::ReadOnly, ErrorKind::Unauthorized),
            (ErrorCode::CannotOpen, ErrorKind::Unauthorized),
            (ErrorCode::TypeMismatch, ErrorKind::Unexpected),
        ] {
            assert_eq!(classify(Some(code)).unwrap().0, kind);
        }
    }
}
