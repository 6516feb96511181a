//! A service that is not root keeps its locks on a full ext4 disk. Root's files also fill root's reserve, so the
//! service never gets back a block that it frees.

use crate::forks::{Child, FOLDER_IN_CHILD, LIMIT, runtime};
use crate::locks;
use crate::log::{hold_new_keys, hold_snapshot, log, wait_until_short};
use dlock_core::{LockGuard, Locks};
use dlock_fixtures::wait_until;
use rusqlite::Connection;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;
use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

const DISK_SIZE: u64 = 160 << 20;
const TTL: Duration = Duration::from_secs(6);

/// An ext4 file system, half of which is reserved for root.
struct Disk {
    /// Contains the mount point, and the files through which the test's processes signal each other.
    folder: PathBuf,
}

impl Disk {
    /// Runs a test in a process and a mount namespace of its own, so that the mount ends with the test.
    fn with(test: impl FnOnce(&Self)) {
        if let Some(folder) = std::env::var_os(FOLDER_IN_CHILD) {
            return test(&Self { folder: folder.into() });
        }
        let folder = tempfile::tempdir().unwrap();
        std::fs::set_permissions(&folder, Permissions::from_mode(0o777)).unwrap();
        File::create(folder.path().join("image")).unwrap().set_len(DISK_SIZE).unwrap();
        let script = "mkdir disk; mkfs.ext4 -q -b 4096 -m 50 image; mount -o loop image disk; chmod 777 disk; \
                      touch mounted; exec \"$@\"";
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-ec", script, "sh"]).arg(std::env::current_exe().unwrap());
        command.args(["--nocapture", "--include-ignored", "--exact", std::thread::current().name().unwrap()]);
        let status = command.current_dir(&folder).env(FOLDER_IN_CHILD, folder.path()).status().unwrap();
        if !folder.path().join("mounted").exists() {
            dlock_fixtures::lacks("mkfs.ext4, or the right to mount a loop device");
        }
        assert!(status.success());
        assert!(folder.path().join("full").exists(), "the test has not run");
    }

    fn lock_file(&self) -> PathBuf {
        self.folder.join("disk/locks.db")
    }

    fn signal(&self, event: &str) {
        File::create(self.folder.join(event)).unwrap();
    }

    fn has_happened(&self, event: &str) -> bool {
        self.folder.join(event).exists()
    }

    fn wait_for(&self, event: &str) {
        wait_until(event, LIMIT, || self.has_happened(event));
    }

    fn fill(&self) {
        let file = File::create(self.folder.join("disk/data")).unwrap();
        assert_eq!(fallocate(&file, FallocateFlags::empty(), 0, DISK_SIZE), Err(Errno::NOSPC));
        assert_eq!(statvfs(self.folder.join("disk")).unwrap().f_bavail, 0);
        self.signal("full");
    }

    /// Runs a service that holds a lock. Root fills the disk between `before` and `after`.
    fn serve<T>(&self, before: impl AsyncFnOnce(&Locks) -> T, after: impl AsyncFnOnce(&Locks, T)) {
        let service = as_user(async || {
            let locks = locks(&self.lock_file()).await;
            let held = locks.lock("held").ttl(TTL).acquire().await.unwrap();
            let state = before(&locks).await;
            self.signal("ready");
            self.wait_for("full");
            after(&locks, state).await;
            renew_and_release(&locks, held).await;
        });
        self.wait_for("ready");
        self.fill();
        assert!(service.succeeds());
    }
}

fn as_user(work: impl AsyncFnOnce()) -> Child {
    Child::fork(|| {
        nix::unistd::setuid(65_534.into()).unwrap();
        runtime().block_on(work());
    })
}

/// Waits for two renewals, because a client may shorten the log a second after the first one.
async fn renew_and_release(locks: &Locks, held: LockGuard) {
    for _ in 0..2 {
        held.renewed(held.valid_until()).await;
        held.check().unwrap();
    }
    let key = held.key().clone();
    held.release().await.unwrap();
    assert!(!locks.inspect(key.as_str()).await.unwrap().is_held());
}

/// A backup lets the log grow to `length`, and ends when the disk is full.
fn locks_outlast_a_backup(length: u64) {
    Disk::with(|disk| {
        let path = &disk.lock_file();
        let before = async |locks: &Locks| {
            let backup = hold_snapshot(path);
            while log(path).len() < length {
                hold_new_keys(locks, 10, Duration::ZERO).await;
            }
            backup
        };
        let after = async |locks: &Locks, backup| {
            drop(backup);
            wait_until_short(path);
            // These holds write more than the log has space for.
            hold_new_keys(locks, 500, Duration::ZERO).await;
        };
        disk.serve(before, after);
    });
}

#[test]
#[ignore = "full: needs root, and waits for renewals"]
fn locks_work_after_a_log_of_five_megabytes() {
    locks_outlast_a_backup(5 << 20);
}

#[test]
#[ignore = "full: needs root, and waits for renewals"]
fn locks_work_after_a_log_of_twenty_megabytes() {
    locks_outlast_a_backup(20 << 20);
}

#[test]
#[ignore = "full: needs root, and waits for renewals"]
fn locks_work_after_another_program_has_truncated_the_log() {
    Disk::with(|disk| {
        let path = &disk.lock_file();
        let before = async |locks: &Locks| {
            let sql = Connection::open(path).unwrap();
            sql.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).unwrap();
            assert_eq!(log(path).len(), 0);
            // A client looks at the log at most once per millisecond.
            std::thread::sleep(Duration::from_millis(2));
            let other = locks.lock("other").acquire().await.unwrap();
            // The client looks at the log before it serves the next call.
            assert!(locks.inspect("other").await.unwrap().is_held());
            other
        };
        let after = async |locks: &Locks, other: LockGuard| {
            other.release().await.unwrap();
            hold_new_keys(locks, 100, Duration::ZERO).await;
        };
        disk.serve(before, after);
    });
}

/// The log can start over only if the file has space for the new rows.
#[test]
#[ignore = "full: needs root, and waits for renewals"]
fn further_locks_fit_into_the_file() {
    Disk::with(|disk| {
        let before = async |locks: &Locks| hold_new_keys(locks, 500, Duration::ZERO).await;
        let after = async |locks: &Locks, ()| {
            let mut guards = Vec::new();
            for number in 0..50 {
                guards.push(locks.lock(format!("further/{number}")).acquire().await.unwrap());
            }
            hold_new_keys(locks, 500, Duration::ZERO).await;
            for guard in guards {
                guard.release().await.unwrap();
            }
        };
        disk.serve(before, after);
    });
}

#[test]
#[ignore = "full: needs root, and waits for renewals"]
fn sixteen_busy_workers_keep_their_locks_whenever_the_disk_fills() {
    Disk::with(|disk| {
        let moment = Duration::from_millis(dlock_fixtures::seeds::random_below(3_000));
        let work = async |number: u32| {
            let locks = locks(&disk.lock_file()).await;
            let held = locks.lock(format!("held/{number}")).ttl(TTL).acquire().await.unwrap();
            disk.signal(&format!("ready {number}"));
            while !disk.has_happened("full") {
                hold_new_keys(&locks, 1, Duration::ZERO).await;
            }
            hold_new_keys(&locks, 200, Duration::ZERO).await;
            renew_and_release(&locks, held).await;
        };
        let workers: Vec<_> = (0..16).map(|number| as_user(async || work(number).await)).collect();
        (0..16).for_each(|number| disk.wait_for(&format!("ready {number}")));
        std::thread::sleep(moment);
        disk.fill();
        println!("the log has {} bytes", log(&disk.lock_file()).len());
        assert_eq!(workers.into_iter().map(Child::succeeds).collect::<Vec<_>>(), [true; 16]);
        let sql = Connection::open(disk.lock_file()).unwrap();
        assert_eq!(sql.query_row("PRAGMA integrity_check", [], |row| row.get(0)), Ok("ok".to_owned()));
    });
}

/// Each further inode or page lets the client fail at a later step.
#[test]
#[ignore = "full: needs root"]
fn new_client_names_the_lack_of_space_or_of_inodes() {
    Disk::with(|disk| {
        let folder = disk.folder.join("small");
        std::fs::create_dir(&folder).unwrap();
        let path = folder.join("locks.db");
        let mount = |options: &str| {
            assert!(
                Command::new("mount")
                    .args(["-t", "tmpfs", "-o", options, "tmpfs"])
                    .arg(&folder)
                    .status()
                    .unwrap()
                    .success()
            );
        };
        let inodes = (1..=5).map(|count| (format!("nr_inodes={count}"), "no free inodes"));
        let pages = [4, 64, 76, 88, 100].map(|size| (format!("size={size}k"), "disk is full"));
        for (options, cause) in inodes.chain(pages) {
            mount(&options);
            let error = runtime().block_on(dlock_local::LocalStore::open(&path)).unwrap_err();
            assert!(error.is_retryable() && error.to_string().contains(cause), "{options}: {}", error.chain());
        }
        disk.signal("full");
    });
}
