//! A cleaner of old files removes the files next to a lock file that is in use.

use crate::forks::{Child, LIMIT, alone, runtime};
use crate::locks;
use dlock_core::Locks;
use dlock_fixtures::wait_until;
use std::path::Path;

fn remove(path: &Path, endings: &[&str]) {
    endings.iter().for_each(|ending| std::fs::remove_file(format!("{}{ending}", path.display())).unwrap());
}

fn signal(path: &Path, event: &str) {
    std::fs::write(path.with_file_name(event), "").unwrap();
}

fn wait_for(path: &Path, event: &str) {
    wait_until(event, LIMIT, || path.with_file_name(event).exists());
}

/// Forks before the test opens the file, because a fork makes the parent open it again.
fn later_process(path: &Path, work: impl AsyncFnOnce(Locks)) -> Child {
    Child::fork(|| {
        wait_for(path, "start");
        runtime().block_on(async { work(locks(path).await).await });
    })
}

async fn run_job(locks: &Locks, name: &str) {
    let _ran = locks.job(name).once_for("1").run(async |_| Ok::<_, dlock_core::Error>(())).await.unwrap();
}

async fn has_run(locks: &Locks, name: &str) -> bool {
    !locks.job(name).history().await.unwrap().runs.is_empty()
}

#[test]
fn removed_index_gives_no_second_holder() {
    alone(|path| {
        let later = later_process(path, async |locks| {
            assert!(locks.lock("earlier").try_acquire().await.unwrap().is_none());
            let guard = locks.lock("k").acquire().await.unwrap();
            signal(path, "held");
            wait_for(path, "tried");
            guard.release().await.unwrap();
        });
        runtime().block_on(async {
            let locks = locks(path).await;
            let earlier = locks.lock("earlier").acquire().await.unwrap();
            remove(path, &["-shm"]);
            signal(path, "start");
            wait_for(path, "held");
            assert!(locks.lock("k").try_acquire().await.unwrap().is_none(), "two processes hold the lock");
            signal(path, "tried");
            assert!(later.succeeds(), "the other holder was valid until now");
            earlier.release().await.unwrap();
        });
    });
}

#[test]
fn process_with_a_removed_index_undoes_no_write_when_it_ends() {
    alone(|path| {
        let later = later_process(path, async |locks| run_job(&locks, "later").await);
        runtime().block_on(async {
            let idle = locks(path).await;
            run_job(&idle, "earlier").await;
            remove(path, &["-shm"]);
            signal(path, "start");
            assert!(later.succeeds());
        });
        runtime().block_on(async {
            let locks = locks(path).await;
            assert!(has_run(&locks, "earlier").await && has_run(&locks, "later").await);
        });
    });
}

#[test]
fn removed_log_loses_nothing_if_its_process_uses_the_file_first() {
    alone(|path| {
        let later = later_process(path, async |locks| {
            assert!(has_run(&locks, "job").await);
            for key in ["k", "1", "2"] {
                assert!(locks.lock(key).try_acquire().await.unwrap().is_none(), "two processes hold {key}");
            }
        });
        runtime().block_on(async {
            let locks = locks(path).await;
            run_job(&locks, "job").await;
            let mut guards = vec![locks.lock("k").acquire().await.unwrap()];
            for endings in [&["-wal"][..], &["-wal", "-shm"]] {
                remove(path, endings);
                guards.push(locks.lock(endings.len().to_string()).acquire().await.unwrap());
            }
            signal(path, "start");
            assert!(later.succeeds());
            assert!(guards.iter().all(|guard| guard.is_valid()));
        });
    });
}
