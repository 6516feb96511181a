//! [`Log`]: keeps SQLite's write-ahead log small.
//!
//! SQLite starts its log over only after a checkpoint that has copied all of it. Its own checkpoints let other
//! processes write meanwhile, so under a steady load they never reach the end.
//!
//! The log keeps its first [`USUAL_LENGTH`] bytes, because a full disk may not return a block that was freed.

use crate::{busy, schema};
use dlock_core::{Clock, Moment};
use rusqlite::Connection;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// SQLite starts its log over just below this length, unless something prevents that. It is also the
/// `journal_size_limit`: the first write after a restart cuts a longer log to this length.
pub(crate) const USUAL_LENGTH: u64 = 4 << 20;
/// From this length on, restarting the log is worth a short pause of the other writers.
const LONG: u64 = 2 * USUAL_LENGTH;
/// No load makes the log this long unless a process blocks the checkpoints.
const SUSPICIOUS: u64 = 16 * USUAL_LENGTH;
/// A writer reads the log's length at most this often, because doing so after each write costs throughput.
const CHECK_INTERVAL: Duration = Duration::from_millis(1);
/// How long a checkpoint waits for other processes. Writers can't write while it waits for a reader.
const WAIT: Duration = Duration::from_millis(50);
/// After a failed attempt, a process pauses this many times as long as the attempt took. So it spends at most a tenth
/// of its time on a log that can't be shortened.
const BACKOFF: u32 = 9;

/// When a process looks at the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Occasion {
    /// The process has just written.
    Write,
    /// The process has stopped writing, or closes the file.
    Rest,
}

impl Occasion {
    fn longest_log(self) -> u64 {
        match self {
            Self::Write => LONG,
            Self::Rest => USUAL_LENGTH,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Log {
    path: PathBuf,
    check_at: Moment,
    retry_at: Moment,
    has_warned: bool,
}

impl Log {
    pub(crate) fn of(lock_file: &Path) -> Self {
        Self { path: schema::log_of(lock_file), check_at: Moment::MIN, retry_at: Moment::MIN, has_warned: false }
    }

    fn length(&self) -> u64 {
        self.path.metadata().map_or(0, |log| log.len())
    }

    /// Returns whether the log should be shortened. Reserves its space again if another program has truncated it.
    pub(crate) fn check(&mut self, occasion: Occasion, now: Moment) -> bool {
        if occasion == Occasion::Write && now < self.check_at {
            return false;
        }
        self.check_at = now + CHECK_INTERVAL;
        let Ok(log) = self.path.metadata() else { return false };
        if lacks_reserve(&log) {
            schema::reserve_space_of_log(&self.path);
        }
        log.len() > occasion.longest_log()
    }

    /// Tries to shorten the log. A failure harms no call, because the log only stays as it is.
    pub(crate) fn shorten(&mut self, connection: &Connection, occasion: Occasion) {
        let clock = Clock::system();
        let began = clock.now();
        if began < self.retry_at {
            return;
        }
        // A passive checkpoint blocks nobody, and stops at the oldest reader's snapshot. After our own write, it
        // therefore fails for each reader that began before that write. So the writers don't wait for the same snapshot
        // again and again. Without such a write, the snapshot may be of any age, so don't wait at all.
        let wait = if occasion == Occasion::Write { WAIT } else { Duration::ZERO };
        if checkpoint(connection, "PASSIVE", Duration::ZERO) && checkpoint(connection, "RESTART", wait) {
            // If another process writes first, its write cuts the log.
            busy::wait_until(Moment::MIN);
            if schema::touch(connection).is_err() || self.length() <= occasion.longest_log() {
                self.has_warned = false;
                return;
            }
        }
        let ended = clock.now();
        self.retry_at = ended + ended.since(began) * BACKOFF;
        if !self.has_warned && self.length() > SUSPICIOUS {
            self.has_warned = true;
            tracing::warn!(
                file = %self.path.display(),
                "the lock file's log is large and can't be emptied; look for a process that keeps a transaction open \
                 on the lock file, or is paused"
            );
        }
    }
}

fn lacks_reserve(log: &Metadata) -> bool {
    log.len().max(log.blocks() * 512) < schema::RESERVED_SPACE
}

/// Returns whether the checkpoint has copied the whole log, and has done what its mode adds to that.
fn checkpoint(connection: &Connection, mode: &str, wait: Duration) -> bool {
    busy::wait_until(Clock::system().now() + wait);
    let result = connection.query_row(&format!("PRAGMA wal_checkpoint({mode})"), [], |row| row.try_into());
    result.is_ok_and(|(is_blocked, pages, copied): (bool, i64, i64)| !is_blocked && copied == pages)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    thread_local! {
        static HAS_WAITED: Cell<bool> = const { Cell::new(false) };
    }

    fn note_waits(tries: i32) -> bool {
        let waits = busy::handler(tries);
        HAS_WAITED.set(HAS_WAITED.get() || waits);
        waits
    }

    /// Makes an attempt as a new process would, which knows nothing of earlier attempts. Returns whether it has waited.
    fn waits(path: &Path, occasion: Occasion) -> bool {
        let mut connection = schema::open(path).unwrap();
        connection.busy_handler(Some(note_waits)).unwrap();
        Log::of(path).shorten(&connection, occasion);
        HAS_WAITED.take()
    }

    #[test]
    fn long_log_is_noticed_after_one_interval_or_at_rest() {
        let folder = tempfile::tempdir().unwrap();
        let mut log = Log::of(&folder.path().join("locks.db"));
        let start = Clock::system().now();
        assert!(!log.check(Occasion::Write, start));
        std::fs::File::create(&log.path).unwrap().set_len(LONG + 1).unwrap();
        assert!(!log.check(Occasion::Write, start + CHECK_INTERVAL / 2));
        assert!(log.check(Occasion::Write, start + CHECK_INTERVAL));
        assert!(log.check(Occasion::Rest, start + CHECK_INTERVAL));
    }

    #[test]
    fn writers_wait_for_a_snapshot_only_until_the_next_write() {
        let folder = tempfile::tempdir().unwrap();
        let path = &folder.path().join("locks.db");
        let writer = schema::open(path).unwrap();
        let write = || writer.execute_batch("UPDATE removed SET last_token = last_token + 1").unwrap();
        write();
        let reader = schema::open(path).unwrap();
        reader.execute_batch("BEGIN").unwrap();
        reader.query_row("SELECT * FROM removed", [], |_| Ok(())).unwrap();
        assert!(!waits(path, Occasion::Rest));
        // This attempt may wait, but it must end although the snapshot stays.
        waits(path, Occasion::Write);
        for _ in 0..20 {
            write();
            assert!(!waits(path, Occasion::Write) && !waits(path, Occasion::Rest));
        }
        std::fs::File::options().write(true).open(schema::log_of(path)).unwrap().set_len(LONG).unwrap();
        drop(reader);
        assert!(!waits(path, Occasion::Rest));
        assert_eq!(Log::of(path).length(), USUAL_LENGTH);
        assert_eq!(writer.query_row("SELECT last_token FROM removed", [], |row| row.get(0)), Ok(21));
    }
}
