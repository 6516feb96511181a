//! Tests calls that the client's runtime finishes for their callers, with real threads and real time (rule T4).

use crate::support::SECOND;
use crate::support::fake_backend::{FakeBackend, Step};
use dlock_core::Locks;
use futures_util::FutureExt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use tokio::runtime::Builder;

/// Each request waits for another thread, as those of `local:` do.
fn with_own_thread() -> FakeBackend {
    FakeBackend::new().on(Step::ACQUISITION, |_| {
        let (reply, replied) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || reply.send(Ok(())));
        replied.map(Result::unwrap)
    })
}

#[test]
fn late_caller_on_another_runtime_does_not_need_the_idle_runtime_of_the_client() {
    let idle = Builder::new_current_thread().build().unwrap();
    let locks = idle.block_on(async { Locks::builder(Arc::new(with_own_thread())).op_timeout(60 * SECOND).build() });
    let locks = locks.unwrap();
    Builder::new_current_thread().build().unwrap().block_on(async {
        let mut tried = locks.lock("a").try_acquire();
        let early = (&mut tried).now_or_never();
        std::thread::sleep(SECOND / 10);
        let guard = if let Some(early) = early { early } else { tried.await };
        assert!(locks.inspect("a").await.unwrap().is_held());
        guard.unwrap().unwrap().release().await.unwrap();
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn try_that_is_dropped_at_any_moment_of_its_help_leaves_nothing_behind() {
    let backend = with_own_thread();
    let memory = backend.memory.clone();
    let locks = Locks::builder(Arc::new(backend)).op_timeout(60 * SECOND).build().unwrap();
    let call = |number: u32| {
        let mut tried = locks.lock(format!("k{number}")).try_acquire();
        async move {
            if (&mut tried).now_or_never().is_none() {
                tokio::time::sleep(SECOND * (number % 20) / 1_000).await;
                if number.is_multiple_of(3) {
                    assert!(tried.await.unwrap().is_some());
                }
            }
        }
    };
    (0..200).map(call).collect::<tokio::task::JoinSet<_>>().join_all().await;
    locks.close().await.unwrap();
    assert!(memory.is_empty());
}

#[tokio::test]
async fn panic_of_the_backend_reaches_a_caller_that_polls_late() {
    let (about_to_panic, mut panics) = tokio::sync::mpsc::unbounded_channel();
    let backend = FakeBackend::new().yield_at(&[Step::Try]).check(&[Step::Try], move |_| {
        about_to_panic.send(()).unwrap();
        panic!("a bug")
    });
    let mut tried = Locks::new(backend).unwrap().lock("a").try_acquire();
    assert!((&mut tried).now_or_never().is_none());
    panics.recv().await;
    assert_eq!(AssertUnwindSafe(tried).catch_unwind().await.unwrap_err().downcast_ref(), Some(&"a bug"));
}
