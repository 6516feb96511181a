//! SQLite's write-ahead log stays small, and no other process can stall the writers through it.

use crate::forks::{Child, LIMIT, alone, patient, runtime};
use dlock_core::Locks;
use dlock_fixtures::{is_full, pause_process, wait_until, warnings};
use rusqlite::Connection;
use std::fs::Metadata;
use std::path::Path;
use std::time::Duration;

const USUAL_LENGTH: u64 = 4 << 20;

pub(crate) fn log(path: &Path) -> Metadata {
    path.with_extension("db-wal").metadata().unwrap()
}

/// Appends to the log without a checkpoint, as another program might.
fn lengthen_log(path: &Path, megabytes: u32) {
    let sql = Connection::open(path).unwrap();
    sql.set_db_config(rusqlite::config::DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).unwrap();
    sql.execute_batch("PRAGMA wal_autocheckpoint = 0; PRAGMA synchronous = off; CREATE TABLE filler (bytes)").unwrap();
    sql.execute("INSERT INTO filler VALUES (zeroblob(?1))", [megabytes << 20]).unwrap();
    sql.execute_batch("DROP TABLE filler").unwrap();
    assert!(log(path).len() > u64::from(megabytes) << 20);
}

pub(crate) fn hold_snapshot(path: &Path) -> Connection {
    let reader = Connection::open(path).unwrap();
    reader.execute_batch("BEGIN").unwrap();
    reader.query_row("SELECT count(*) FROM locks", [], |_| Ok(())).unwrap();
    reader
}

pub(crate) async fn hold_new_keys(locks: &Locks, count: u32, hold: Duration) {
    for number in 0..count {
        let guard = locks.lock(format!("{}/{number}", std::process::id())).acquire().await.unwrap();
        std::thread::sleep(hold);
        guard.release().await.unwrap();
    }
}

pub(crate) fn wait_until_short(path: &Path) {
    wait_until("the log is short", LIMIT, || log(path).len() <= USUAL_LENGTH);
}

#[test]
fn log_stays_small_with_sixteen_busy_workers_and_shrinks_afterwards() {
    alone(|path| {
        let main = runtime();
        let parent = main.block_on(patient(path));
        let held = main.block_on(parent.lock("held").acquire()).unwrap();
        // A hold appends 12 kB, so all workers together append at least 98 MB.
        let holds = if is_full() { 3_000 } else { 500 };
        let work = || {
            runtime().block_on(async {
                let locks = patient(path).await;
                hold_new_keys(&locks, holds, Duration::from_millis(5)).await;
                assert!(locks.lock("held").try_acquire().await.unwrap().is_none());
            })
        };
        let workers = [(); 16].map(|()| Child::fork(work));
        // The last process that closes the file removes the log. The forks have closed it here, so open it again.
        assert!(main.block_on(parent.inspect("held")).unwrap().is_held());
        let mut longest = 0;
        std::thread::scope(|scope| {
            let workers = scope.spawn(|| workers.map(Child::succeeds));
            while !workers.is_finished() {
                longest = longest.max(path.with_extension("db-wal").metadata().map_or(0, |log| log.len()));
                std::thread::sleep(Duration::from_millis(5));
            }
            assert_eq!(workers.join().unwrap(), [true; 16]);
        });
        println!("the log has reached {longest} bytes");
        assert!(longest < 48_000_000, "the log has reached {longest} bytes");
        main.block_on(held.release()).unwrap();
        wait_until_short(path);
        let sql = Connection::open(path).unwrap();
        assert_eq!(sql.query_row("PRAGMA integrity_check", [], |row| row.get(0)), Ok("ok".to_owned()));
    });
}

#[test]
fn long_log_is_shortened_after_a_fork_and_keeps_its_usual_space() {
    alone(|path| {
        let main = runtime();
        let locks = main.block_on(patient(path));
        lengthen_log(path, 9);
        assert!(Child::fork(|| ()).succeeds());
        let held = main.block_on(locks.lock("held").acquire()).unwrap();
        wait_until_short(path);
        assert_eq!(log(path).len(), USUAL_LENGTH);
        let is_held = || runtime().block_on(async { patient(path).await.inspect("held").await }).unwrap().is_held();
        assert!(Child::fork(|| assert!(is_held())).succeeds());
        main.block_on(held.release()).unwrap();
    });
}

#[test]
fn single_writer_leaves_its_log_to_sqlite() {
    alone(|path| {
        runtime().block_on(async {
            let locks = patient(path).await;
            hold_new_keys(&locks, 500, Duration::ZERO).await;
            assert!((4_000_000..=USUAL_LENGTH).contains(&log(path).len()), "{} bytes", log(path).len());
        });
    });
}

/// Checks that locks work beside an obstacle to checkpoints, and that the log shrinks without a further write when the
/// obstacle is gone.
fn works_beside<T>(path: &Path, obstacle: impl FnOnce() -> T) {
    let main = runtime();
    let locks = main.block_on(patient(path));
    let obstacle = obstacle();
    lengthen_log(path, 9);
    main.block_on(hold_new_keys(&locks, 100, Duration::ZERO));
    assert!(log(path).len() > 10 << 20, "the obstacle has not blocked the checkpoints");
    drop(obstacle);
    wait_until_short(path);
}

#[test]
fn reader_with_a_snapshot_stalls_no_writer() {
    alone(|path| works_beside(path, || hold_snapshot(path)));
}

#[test]
fn large_log_that_cannot_be_emptied_is_reported_once() {
    alone(|path| {
        let reports = || warnings::count("can't be emptied");
        assert_eq!(reports(), 0);
        let main = runtime();
        let locks = main.block_on(patient(path));
        let _reader = hold_snapshot(path);
        lengthen_log(path, 65);
        main.block_on(hold_new_keys(&locks, 20, Duration::ZERO));
        assert_eq!(reports(), 1);
    });
}

#[test]
fn process_that_is_paused_in_a_checkpoint_stalls_no_writer() {
    alone(|path| {
        works_beside(path, || {
            let begin = path.with_extension("begin");
            let child = Child::fork(|| {
                wait_until("the parent has the write lock", LIMIT, || begin.exists());
                let sql = Connection::open(path).unwrap();
                sql.busy_timeout(LIMIT).unwrap();
                loop {
                    sql.query_row("PRAGMA wal_checkpoint(FULL)", [], |_| Ok(())).unwrap();
                }
            });
            // The child's checkpoint waits for this write lock, and keeps all other checkpoints out meanwhile.
            let writer = Connection::open(path).unwrap();
            writer.execute_batch("BEGIN IMMEDIATE").unwrap();
            std::fs::write(&begin, "").unwrap();
            let other = Connection::open(path).unwrap();
            let is_blocked = || other.query_row("PRAGMA wal_checkpoint", [], |row| row.get(0)).unwrap();
            wait_until("the child is in its checkpoint", LIMIT, is_blocked);
            pause_process(child.pid());
            child
        });
    });
}
