//! A process that uses a lock file forks.

use crate::{locks, look_at};
use dlock_core::backend::record::RecordStore;
use dlock_core::{ErrorKind, LockKey, Locks, Moment};
use dlock_local::{LocalBackend, LocalStore};
use fork::Fork;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{File, Permissions};
use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

pub(crate) const LIMIT: Duration = Duration::from_secs(120);
pub(crate) const FOLDER_IN_CHILD: &str = "DLOCK_TEST_FOLDER_IN_CHILD";
const HOUR: Duration = Duration::from_secs(3_600);

/// Runs a test in a process of its own, because a mutex that another test holds would block the children.
pub(crate) fn alone(test: impl FnOnce(&Path)) {
    if let Some(folder) = std::env::var_os(FOLDER_IN_CHILD) {
        return test(&Path::new(&folder).join("locks.db"));
    }
    let folder = tempfile::tempdir().unwrap();
    let mut command = std::process::Command::new(std::env::current_exe().unwrap());
    command.args(["--nocapture", "--exact", std::thread::current().name().unwrap()]);
    assert!(command.env(FOLDER_IN_CHILD, folder.path()).status().unwrap().success());
    assert!(folder.path().join("locks.db").exists(), "the test has not run");
}

/// A forked process, which is killed when this value is dropped.
pub(crate) struct Child(i32);

impl Child {
    pub(crate) fn fork(work: impl FnOnce()) -> Self {
        match fork::fork().unwrap() {
            Fork::Parent(pid) => Self(pid),
            Fork::Child => std::process::exit(catch_unwind(AssertUnwindSafe(work)).is_err().into()),
        }
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_raw(self.0).unwrap()
    }

    pub(crate) fn succeeds(self) -> bool {
        let mut status = None;
        dlock_fixtures::wait_until("the child ends", LIMIT, || {
            status = fork::waitpid_nohang(self.0).unwrap();
            status.is_some()
        });
        std::mem::forget(self);
        status == Some(0)
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        let _ = kill_process(self.pid(), Signal::KILL);
        let _ = fork::waitpid(self.0);
    }
}

/// Its threads never end, because the standard library holds a mutex while a thread starts or ends.
pub(crate) fn runtime() -> Runtime {
    Builder::new_current_thread().thread_keep_alive(HOUR).enable_time().build().unwrap()
}

pub(crate) async fn patient(path: &Path) -> Locks {
    let backend = LocalBackend::with_store(LocalStore::open(path).await.unwrap());
    Locks::builder(Arc::new(backend)).op_timeout(LIMIT).ttl(HOUR).build().unwrap()
}

/// Adds one to the length of a file, which loses a count if two holders overlap.
async fn count(locks: &Locks, counter: &File) {
    let guard = locks.lock("counter").acquire().await.unwrap();
    let length = counter.metadata().unwrap().len();
    std::thread::sleep(Duration::from_micros(200));
    counter.set_len(length + 1).unwrap();
    guard.release().await.unwrap();
}

#[test]
fn two_hundred_workers_of_a_busy_parent_connect_and_exclude_each_other() {
    alone(|path| {
        let counter = tempfile::tempfile().unwrap();
        let main = runtime();
        let held = main.block_on(async { patient(path).await.lock("held").acquire().await }).unwrap();
        let is_over = AtomicBool::new(false);
        let started = std::sync::Barrier::new(5);
        let busy = |own: u32| {
            runtime().block_on(async {
                let locks = patient(path).await;
                // This wait starts the last of the store's threads.
                locks.lock("held").wait_at_most(Duration::from_millis(200)).acquire().await.unwrap_err();
                started.wait();
                let mut counted = 0;
                while !is_over.load(Ordering::Relaxed) {
                    if own == 0 {
                        count(&locks, &counter).await;
                        counted += 1;
                    } else {
                        locks.lock(own.to_string()).run(async |_| ()).await.unwrap();
                    }
                }
                counted
            })
        };
        let worker = || {
            runtime().block_on(async {
                let locks = patient(path).await;
                assert!(locks.lock("held").try_acquire().await.unwrap().is_none());
                count(&locks, &counter).await;
            })
        };
        std::thread::scope(|scope| {
            let threads = [0, 1, 2, 3].map(|own| scope.spawn(move || busy(own)));
            started.wait();
            let workers = (0..20).flat_map(|_| [(); 10].map(|()| Child::fork(worker)));
            let succeeded = catch_unwind(AssertUnwindSafe(|| workers.map(Child::succeeds).filter(|ok| *ok).count()));
            is_over.store(true, Ordering::Relaxed);
            let by_parent: u64 = threads.into_iter().map(|thread| thread.join().unwrap()).sum();
            assert_eq!((succeeded.unwrap(), counter.metadata().unwrap().len()), (200, 200 + by_parent));
        });
        main.block_on(held.release()).unwrap();
        let sql = rusqlite::Connection::open(path).unwrap();
        assert_eq!(sql.query_row("PRAGMA integrity_check", [], |row| row.get(0)), Ok("ok".to_owned()));
    });
}

#[test]
fn daemon_keeps_the_files_that_got_the_descriptors_of_its_parent() {
    alone(|path| {
        let parent = runtime();
        let client = parent.block_on(patient(path));
        let guard = parent.block_on(client.lock("held").acquire()).unwrap();
        let store = parent.block_on(LocalStore::open(path.with_file_name("other.db"))).unwrap();
        let mut inherited = Some((guard, client, store));
        let daemon = Child::fork(|| {
            (3..256_i32).for_each(|descriptor| _ = nix::unistd::close(descriptor));
            let files = [(); 64].map(|()| tempfile::tempfile().unwrap());
            let state = || files.each_ref().map(|file| file.metadata().map(|found| (found.ino(), found.len())).ok());
            let before = state();
            let works = || {
                runtime().block_on(async {
                    let locks = patient(path).await;
                    assert!(locks.lock("held").try_acquire().await.unwrap().is_none());
                    locks.lock("k").run(async |_| ()).await.unwrap();
                    assert_eq!(state(), before);
                })
            };
            assert!(Child::fork(works).succeeds(), "the second fork of a daemon");
            works();
            let (guard, client, store) = inherited.take().unwrap();
            let refused = runtime().block_on(store.read(&LockKey::new("k").unwrap(), Moment::MAX));
            assert_eq!(refused.unwrap_err().kind(), ErrorKind::Closed);
            drop((guard, client, store));
            works();
        });
        assert!(daemon.succeeds());
        parent.block_on(inherited.unwrap().0.release()).unwrap();
    });
}

#[test]
fn idle_child_does_not_keep_the_locks_of_its_dead_parent() {
    alone(|path| {
        let (mut here, mut there) = UnixStream::pair().unwrap();
        [&here, &there].iter().for_each(|end| end.set_read_timeout(Some(LIMIT)).unwrap());
        let parent = Child::fork(|| {
            let runtime = runtime();
            let _guard = runtime.block_on(async { patient(path).await.lock("k").acquire().await }).unwrap();
            let echo = || {
                for _ in 0..2 {
                    there.read_exact(&mut [0]).unwrap();
                    there.write_all(b"!").unwrap();
                }
            };
            Child::fork(echo).succeeds();
        });
        let mut child_answers = || here.write_all(b"?").and_then(|()| here.read_exact(&mut [0])).is_ok();
        assert!(child_answers());
        runtime().block_on(async {
            let lock = locks(path).await.lock("k");
            assert!(lock.try_acquire().await.unwrap().is_none(), "the fork has freed the lock");
            drop(parent);
            assert!(lock.try_acquire().await.unwrap().is_some());
        });
        assert!(child_answers());
    });
}

/// Leaves this process only the right to read the lock file.
fn give_up_writing(path: &Path) {
    std::fs::set_permissions(path.parent().unwrap(), Permissions::from_mode(0o777)).unwrap();
    for file in ["db", "db-wal", "db-shm"].map(|end| path.with_extension(end)).iter().filter(|file| file.exists()) {
        std::fs::set_permissions(file, Permissions::from_mode(0o444)).unwrap();
    }
    // Root ignores permissions. For other users, this call fails.
    let _ = nix::unistd::setuid(65_534.into());
}

#[test]
fn holder_that_has_given_up_its_rights_keeps_its_lock_through_a_fork() {
    alone(|path| {
        let parent = runtime();
        let guard = parent.block_on(async { patient(path).await.lock("k").acquire().await }).unwrap();
        give_up_writing(path);
        let is_refused =
            || assert!(runtime().block_on(LocalStore::open(path)).unwrap_err().to_string().contains("forked"));
        assert!(Child::fork(is_refused).succeeds());
        parent.block_on(guard.release()).unwrap();
    });
}

#[test]
fn looking_needs_only_the_right_to_read() {
    alone(|closed| {
        let with_log = &closed.with_file_name("with-log.db");
        let park = |path| {
            runtime().block_on(async {
                let locks = patient(path).await;
                let _ticket = locks.lock("k").acquire().await.unwrap().into_ticket(HOUR).await.unwrap();
                std::mem::forget(locks);
            })
        };
        assert!([closed, with_log].into_iter().all(|path| Child::fork(|| park(path)).succeeds()));
        rusqlite::Connection::open(closed).unwrap().execute_batch("DELETE FROM locks WHERE 0").unwrap();
        for (path, has_log) in [(closed, false), (with_log, true)] {
            let look = || {
                give_up_writing(path);
                assert!(runtime().block_on(async { look_at(path).await.inspect("k").await }).unwrap().is_held());
            };
            assert!(Child::fork(look).succeeds());
            assert_eq!(path.with_extension("db-wal").exists(), has_log);
        }
    });
}
