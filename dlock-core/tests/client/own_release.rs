//! What `try_acquire` does about its own client's releases, and about the other tasks of its thread.

use crate::support::fake_backend::{FakeBackend, Step};
use crate::support::{SECOND, builder, client, poll_once};
use dlock_core::memory::Memory;
use dlock_core::{Clock, ErrorKind, Locks};
use futures_util::{FutureExt, StreamExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

fn counting_tries() -> (Locks, Arc<AtomicUsize>) {
    let requests = Arc::new(AtomicUsize::new(0));
    let backend = FakeBackend::new().count(&[Step::Try], &requests);
    (Locks::new(backend).unwrap(), requests)
}

#[tokio::test]
async fn only_a_release_of_the_same_key_causes_a_second_request() {
    let (locks, requests) = counting_tries();
    let _reader = locks.lock("a").shared().acquire().await.unwrap();
    for (released, expected) in [("b", 1), ("a", 2)] {
        drop(locks.lock(released).shared().acquire().await.unwrap());
        assert!(locks.lock("a").try_acquire().await.unwrap().is_none());
        assert_eq!(requests.swap(0, Ordering::Relaxed), expected, "{released}");
    }
}

#[tokio::test]
async fn cancelled_waiter_does_not_keep_a_reader_out() {
    let locks = client(&Memory::new());
    let _reader = locks.lock("a").shared().acquire().await.unwrap();
    assert!(locks.lock("a").acquire().now_or_never().is_none());
    assert!(locks.lock("a").shared().try_acquire().await.unwrap().is_some());
}

#[tokio::test]
async fn hanging_release_means_busy_within_the_timeout() {
    let locks = builder(&Memory::with_clock(Clock::manual())).op_timeout(5 * SECOND).build().unwrap();
    let lock = locks.lock("a");
    let _never_polled = lock.acquire().await.unwrap().release();
    let mut call = lock.try_acquire();
    assert!(poll_once(&mut call).await.is_none());
    locks.clock().advance(5 * SECOND);
    assert!(matches!(poll_once(&mut call).await, Some(Ok(None))));

    let mut call = lock.try_acquire();
    assert!(poll_once(&mut call).await.is_none());
    drop(locks.close().now_or_never());
    assert_eq!(call.await.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test]
async fn hanging_release_does_not_delay_a_waiting_call_of_any() {
    let locks = client(&Memory::with_clock(Clock::manual()));
    let _never_polled = locks.lock("a").acquire().await.unwrap().release();
    let mut call = Box::pin(locks.any(["a", "b"]).acquire());
    assert_eq!(poll_once(&mut call).await.unwrap().unwrap().name(), "b");
}

#[tokio::test]
async fn hanging_release_does_not_delay_a_try_of_any() {
    let locks = client(&Memory::with_clock(Clock::manual()));
    let _never_polled = locks.lock("a").acquire().await.unwrap().release();
    let any = locks.any(["a", "b"]);
    let guard = any.try_acquire().now_or_never().unwrap().unwrap().unwrap();
    assert_eq!(guard.name(), "b");
    guard.release().await.unwrap();
    assert_eq!(any.wait_at_most(Default::default()).acquire().now_or_never().unwrap().unwrap().name(), "b");
}

#[test]
fn hanging_release_does_not_delay_a_blocking_try_of_any() {
    let locks = dlock_core::blocking::Locks::new(Memory::with_clock(Clock::manual())).unwrap();
    let lock = locks.as_async().lock("a");
    let release = lock.try_acquire().now_or_never().unwrap().unwrap().unwrap().release();
    // A call that waited for the release would get `a`, because it never gives up while the clock stands still.
    std::thread::scope(|scope| {
        let (done, is_done) = std::sync::mpsc::channel::<()>();
        scope.spawn(move || {
            let _ = is_done.recv_timeout(30 * SECOND);
            drop(release);
        });
        let guard = locks.any(["a", "b"]).try_acquire().unwrap().unwrap();
        assert_eq!(guard.name(), "b", "the call has waited for the release");
        drop(done);
    });
}

#[tokio::test]
async fn any_of_busy_locks_takes_the_first_one_that_its_client_releases() {
    let locks = client(&Memory::with_clock(Clock::manual()));
    let _never_polled = locks.lock("a").acquire().await.unwrap().release();
    let _held = locks.lock("b").acquire().await.unwrap();
    let release = locks.lock("c").acquire().await.unwrap().release();
    let mut call = Box::pin(locks.any(["a", "b", "c"]).try_acquire());
    assert!(poll_once(&mut call).await.is_none());
    release.await.unwrap();
    assert_eq!(poll_once(&mut call).await.unwrap().unwrap().unwrap().name(), "c");
}

#[tokio::test]
async fn hanging_releases_share_one_timeout_of_any() {
    let locks = builder(&Memory::with_clock(Clock::manual())).op_timeout(5 * SECOND).build().unwrap();
    let _never_polled =
        [locks.lock("a").acquire().await.unwrap().release(), locks.lock("b").acquire().await.unwrap().release()];
    let mut call = Box::pin(locks.any(["a", "b"]).try_acquire());
    for _ in 0..16 {
        assert!(poll_once(&mut call).await.is_none());
        locks.clock().advance(SECOND / 4);
    }
    assert!(matches!(poll_once(&mut call).await, Some(Ok(None))));
}

#[tokio::test]
async fn any_asks_again_only_for_the_locks_that_its_client_was_releasing() {
    let (locks, requests) = counting_tries();
    let _readers = locks.all(["a", "b"]).shared().acquire().await.unwrap();
    for (released, expected) in [("c", 2), ("a", 3)] {
        drop(locks.lock(released).shared().acquire().await.unwrap());
        requests.store(0, Ordering::Relaxed);
        assert!(locks.any(["a", "b"]).try_acquire().await.unwrap().is_none());
        assert_eq!(requests.load(Ordering::Relaxed), expected, "{released}");
    }
}

#[tokio::test]
async fn failed_release_means_busy_even_if_the_clock_stands_still() {
    let memory = Memory::with_clock(Clock::manual());
    let lock = builder(&memory).op_timeout(SECOND / 5).build().unwrap().lock("a");
    let guard = lock.acquire().await.unwrap();
    memory.set_available(false);
    drop(guard.release().now_or_never());
    memory.set_available(true);
    assert!(lock.try_acquire().await.unwrap().is_none());
}

#[tokio::test]
async fn polling_loop_lets_other_tasks_run() {
    for call in ["try_acquire", "wait_at_most", "inspect", "list", "done", "history"] {
        let locks = client(&Memory::new());
        let _guard = locks.lock("a").acquire().await.unwrap();
        let other = tokio::spawn(async {});
        for _ in 0..300 {
            match call {
                "try_acquire" => drop(locks.lock("a").try_acquire().await.unwrap()),
                "wait_at_most" => drop(locks.lock("a").wait_at_most(Default::default()).acquire().await.unwrap_err()),
                "inspect" => drop(locks.inspect("a").await.unwrap()),
                "list" => assert_eq!(locks.list("").count().await, 1),
                "done" => drop(locks.job("b").done().await.unwrap()),
                _ => drop(locks.job("b").history().await.unwrap()),
            }
        }
        assert!(other.is_finished(), "{call}");
    }
}

#[tokio::test]
async fn grants_releases_and_close_never_yield() {
    // With the real clock, a preempted call gets help from a task, and `close` waits for that task.
    let locks = client(&Memory::with_clock(Clock::manual()));
    for _ in 0..300 {
        let guard = locks.lock("a").try_acquire().now_or_never().unwrap().unwrap().unwrap();
        guard.release().now_or_never().unwrap().unwrap();
    }
    locks.close().now_or_never().unwrap().unwrap();
}
