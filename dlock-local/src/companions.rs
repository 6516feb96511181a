//! [`Companions`]: notices that someone has removed SQLite's files next to a lock file.
//!
//! A cleaner of old files removes the index, because on tmpfs a write to a mapped file does not change its times. The
//! next process creates another index, and the connections to the two don't see each other's writes.

use crate::database::Identity;
use crate::schema;
use rusqlite::Connection;
use rusqlite::config::DbConfig;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The write-ahead log and its index, as a connection has opened them.
#[derive(Debug)]
pub(crate) struct Companions {
    log: Companion,
    index: Companion,
}

#[derive(Debug)]
struct Companion {
    path: PathBuf,
    opened: Option<Identity>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Same,
    Missing,
    Replaced,
}

impl Companion {
    fn at(path: PathBuf) -> Self {
        Self { opened: find(&path), path }
    }

    fn state(&self) -> State {
        match find(&self.path) {
            None => State::Missing,
            found if found == self.opened => State::Same,
            Some(_) => State::Replaced,
        }
    }
}

fn find(path: &Path) -> Option<Identity> {
    path.metadata().ok().map(|file| (file.dev(), file.ino()))
}

impl Companions {
    /// Call this right after the connection's first read.
    pub(crate) fn of(lock_file: &Path) -> Self {
        Self { log: Companion::at(schema::log_of(lock_file)), index: Companion::at(schema::index_of(lock_file)) }
    }

    pub(crate) fn are_in_place(&self) -> bool {
        self.index.state() == State::Same && self.log.state() == State::Same
    }

    /// Keeps the end of the connection from losing writes.
    pub(crate) fn prepare_to_close(&self, connection: &Connection) {
        let index = self.index.state();
        let log = self.log.state();
        if log == State::Missing && index != State::Replaced {
            // No other process has come since, and only the open connections still have the log's writes.
            let _ = connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()));
        }
        if index != State::Same || log != State::Same {
            // A checkpoint by the old index would undo the writes of other processes.
            let _ = connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
        }
    }
}
