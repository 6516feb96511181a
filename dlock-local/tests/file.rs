//! Tests how dlock handles files of other programs, replaced lock files, reboots and forks.
#![allow(clippy::unwrap_used)]

mod cleaner;
mod forks;
#[cfg(target_os = "linux")]
mod full_disk;
mod log;

use dlock_core::backend::LockBackend;
use dlock_core::backend::record::{Record, StoreTime};
use dlock_core::{Clock, Config, ErrorKind, Locks, Registry};
use dlock_local::{LocalBackend, LocalStore};
use rusqlite::Connection;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;

async fn locks(path: &Path) -> Locks {
    Locks::new(LocalBackend::with_store(LocalStore::open(path).await.unwrap())).unwrap()
}

async fn expect_refusal(path: &Path, kind: ErrorKind, word: &str) {
    let error = LocalStore::open(path).await.unwrap_err();
    assert_eq!(error.kind(), kind, "{}", error.chain());
    assert!(error.chain().to_string().contains(word), "{}", error.chain());
}

#[tokio::test]
async fn files_that_are_not_lock_files_are_refused_and_not_changed() {
    let folder = TempDir::new().unwrap();
    let at = |name: &str| folder.path().join(name);
    expect_refusal(folder.path(), ErrorKind::InvalidConfig, "folder").await;
    expect_refusal(&at("missing/locks.db"), ErrorKind::InvalidConfig, "create it first").await;

    std::fs::write(at("notes"), "not a database at all, ".repeat(100)).unwrap();
    let before = std::fs::read(at("notes")).unwrap();
    expect_refusal(&at("notes"), ErrorKind::Corrupt, "left as it is").await;
    assert_eq!(std::fs::read(at("notes")).unwrap(), before);

    let foreign = Connection::open(at("foreign.db")).unwrap();
    foreign.execute_batch("CREATE TABLE accounts (id)").unwrap();
    expect_refusal(&at("foreign.db"), ErrorKind::Corrupt, "another program").await;
    let tables: i64 = foreign.query_row("SELECT count(*) FROM sqlite_schema", [], |row| row.get(0)).unwrap();
    assert_eq!(tables, 1);

    drop(locks(&at("newer.db")).await);
    Connection::open(at("newer.db")).unwrap().pragma_update(None, "user_version", 2).unwrap();
    expect_refusal(&at("newer.db"), ErrorKind::Unsupported, "update dlock").await;
}

#[tokio::test]
async fn url_with_an_escaped_path_opens_the_file() {
    let folder = TempDir::new().unwrap();
    let registry = Registry::new().with(dlock_local::driver());
    let path = folder.path().join("with space.db");
    let url = format!("local:{}?sync=full", path.display().to_string().replace(' ', "%20"));
    let locks = registry.connect_with(&Config::new(url.parse().unwrap())).await.unwrap();
    locks.lock("a").acquire().await.unwrap().release().await.unwrap();
    assert!(path.is_file());
    let wrong = registry.connect(&format!("local:{}?sync=maybe", path.display())).await.unwrap_err();
    assert_eq!(wrong.kind(), ErrorKind::InvalidConfig);
}

#[tokio::test]
async fn two_clients_of_one_process_exclude_each_other_through_a_symlink() {
    let folder = TempDir::new().unwrap();
    std::os::unix::fs::symlink(folder.path(), folder.path().join("link")).unwrap();
    let one = locks(&folder.path().join("locks.db")).await;
    let two = locks(&folder.path().join("link/locks.db")).await;
    let guard = one.lock("a").acquire().await.unwrap();
    assert!(two.lock("a").try_acquire().await.unwrap().is_none());
    // The shared connection stays open until the last client is dropped.
    drop(one);
    assert!(two.lock("a").try_acquire().await.unwrap().is_none());
    guard.release().await.unwrap();
    assert!(two.lock("a").try_acquire().await.unwrap().is_some());
}

#[tokio::test]
async fn replaced_file_is_an_error() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("locks.db");
    let old = locks(&path).await;
    let _guard = old.lock("a").acquire().await.unwrap();
    for name in ["locks.db", "locks.db-wal", "locks.db-shm"] {
        let _ = std::fs::remove_file(folder.path().join(name));
    }
    let new = locks(&path).await;
    let guard = new.lock("a").acquire().await.unwrap();
    let error = old.lock("b").try_acquire().await.unwrap_err();
    assert!(error.to_string().contains("deleted or replaced"), "{error}");
    guard.release().await.unwrap();
}

#[tokio::test]
async fn liveness_files_of_ended_clients_are_removed() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("locks.db");
    let alive = folder.path().join("locks.db-alive");
    for _ in 0..5 {
        locks(&path).await.lock("a").acquire().await.unwrap().release().await.unwrap();
        // The client is dropped here, and closes its liveness file.
    }
    // At most two liveness files are left: one for `_last`, and one for the previous client.
    let _last = locks(&path).await;
    assert!(std::fs::read_dir(&alive).unwrap().count() <= 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_acquires_leave_the_key_free_and_no_rows() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("locks.db");
    let one = locks(&path).await;
    let two = locks(&path).await;
    let clock = Clock::system();
    let mut cut = 0;
    for round in 0..1_000_u64 {
        let holder = if round % 2 == 0 { two.lock("k").try_acquire().await.unwrap() } else { None };
        let moment = clock.now() + Duration::from_micros(u64::from(round_hash(round)) % 900);
        let acquired = clock.timeout_at(moment, one.lock("k").acquire()).await;
        cut += usize::from(acquired.is_none());
        drop(acquired);
        drop(holder);
        // A queue entry that was left behind would stay for 15 s.
        let guard = two.lock("k").wait_at_most(Duration::from_secs(10)).acquire().await.expect("the key is free");
        guard.release().await.unwrap();
    }
    println!("{cut} of 1000 calls were cancelled");
    assert!(cut > 300, "only {cut} calls were cancelled");
    let rows = || -> i64 {
        let sql = Connection::open(&path).unwrap();
        sql.query_row("SELECT count(*) FROM locks", [], |row| row.get(0)).unwrap()
    };
    dlock_fixtures::wait_until("no rows are left", Duration::from_secs(20), || rows() == 0);
}

/// The numbers look random, but are the same in each run of the test.
fn round_hash(round: u64) -> u32 {
    u32::try_from((round.wrapping_mul(0x9e37_79b9_7f4a_7c15)) >> 40).unwrap()
}

/// Applies `change` to the stored entry of the lock's holder.
fn change_holder(path: &Path, key: &str, change: impl FnOnce(&mut dlock_core::backend::record::Holder)) {
    let sql = Connection::open(path).unwrap();
    let text: String = sql.query_row("SELECT record FROM locks WHERE key = ?1", [key], |row| row.get(0)).unwrap();
    let mut record = Record::decode(text.as_bytes()).unwrap();
    change(&mut record.holders[0]);
    let update = "UPDATE locks SET record = ?2, version = version + 1 WHERE key = ?1";
    sql.execute(update, [key, &record.encode()]).unwrap();
}

#[tokio::test]
async fn locks_from_before_a_reboot_are_free() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("locks.db");
    let locks = locks(&path).await;
    // After a reboot, the liveness files are not locked. The clock restarts at zero, so old leases seem to expire far
    // in the future.
    let name = "0123456789abcdef0123456789abcdef";
    let liveness_file = folder.path().join("locks.db-alive").join(name);
    std::fs::write(&liveness_file, "").unwrap();
    let inode = std::fs::metadata(&liveness_file).unwrap().ino();
    let far_ahead = StoreTime(locks.clock().now().as_nanos() / 1_000 + 1_000_000_000_000);
    let clock = std::fs::read_link("/proc/self/ns/time").unwrap().display().to_string();
    for (key, file) in [("file is there", name), ("file is gone", "ffffffffffffffffffffffffffffffff")] {
        let guard = locks.lock(key).acquire().await.unwrap();
        change_holder(&path, key, |holder| {
            holder.entry.origin = Some(format!("{clock} {file} {inode}"));
            holder.expires = far_ahead;
        });
        assert!(locks.lock(key).try_acquire().await.unwrap().is_some(), "{key}");
        drop(guard);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn note_keeps_its_stored_layout_and_hides_foreign_data() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("locks.db");
    let backend = LocalBackend::with_store(LocalStore::open(&path).await.unwrap());
    let notes = backend.notes().unwrap();
    let name = dlock_core::LockKey::new("jobs/a.b").unwrap();
    assert!(notes.swap_note(&name, None, "done").await.unwrap());
    let sql = Connection::open(&path).unwrap();
    let all = "SELECT name, text, user_version, (SELECT count(*) FROM locks) FROM notes, pragma_user_version";
    assert_eq!(sql.query_row(all, [], |row| row.try_into()), Ok(("jobs/a.b".to_owned(), "done".to_owned(), 1, 0)));
    sql.execute("UPDATE notes SET text = ?1", ["hunter2\n"]).unwrap();
    let error = notes.read_note(&name).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Corrupt && !format!("{error:?}").contains("hunter2"), "{error:?}");
}

async fn look_at(path: &Path) -> Locks {
    let url: dlock_core::StoreUrl = format!("local:{}", path.display()).parse().unwrap();
    Registry::new().with(dlock_local::driver()).connect_with(&Config::new(url.read_only())).await.unwrap()
}

#[tokio::test]
async fn client_that_only_looks_creates_nothing_and_finds_the_file_later() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("locks.db");
    let observer = look_at(&path).await;
    assert!(!observer.inspect("k").await.unwrap().is_held());
    assert!(observer.job("j").history().await.unwrap().runs.is_empty());
    assert_eq!(observer.lock("k").try_acquire().await.unwrap_err().kind(), ErrorKind::Unauthorized);
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);
    let writer = locks(&path).await;
    let _guard = writer.lock("k").acquire().await.unwrap();
    let _ran = writer.job("j").run(async |_| Ok::<_, dlock_core::Error>(())).await.unwrap();
    assert!(observer.inspect("k").await.unwrap().is_held());
    assert_eq!(observer.job("j").history().await.unwrap().runs.len(), 1);
    assert_eq!(observer.lock("l").try_acquire().await.unwrap_err().kind(), ErrorKind::Unauthorized);
    assert_eq!(folder.path().join("locks.db-alive").read_dir().unwrap().count(), 1);
}
