//! What a service needs around its locks: fallible bodies, a leader in the background, a choice of locks, and faults
//! for its tests.

use crate::support::{SECOND, builder, client, expect_empty, queued};
use dlock_core::memory::Memory;
use dlock_core::{Clock, ErrorKind, Held, LostCause};
use futures_util::FutureExt;
use std::cell::Cell;
use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

type AppError = Box<dyn std::error::Error + Send + Sync>;

#[tokio::test]
async fn failed_body_gives_its_error_and_is_no_finished_job() {
    let lock = client(&Memory::new()).lock("a").at_least(SECOND * 60);
    let parse =
        async |text: &str| -> Result<_, AppError> { lock.try_run_fallible(async |_| Ok(text.parse::<u8>()?)).await };
    assert!(parse("x").await.unwrap_err().is::<std::num::ParseIntError>());
    assert_eq!((parse("7").await.unwrap(), parse("8").await.unwrap()), (Some(7), None));
}

#[tokio::test]
async fn no_kind_of_lock_keeps_a_finished_job_after_an_error_or_a_panic() {
    let body = async |panics: bool| -> Result<(), AppError> {
        assert!(!panics, "on purpose");
        Err("no disk".into())
    };
    let memory = Memory::new();
    let locks = client(&memory);
    let lock = |key| locks.lock(key).at_least(SECOND * 60);
    for panics in [false, true] {
        let calls = [
            lock("a").run_fallible(|_| body(panics)).boxed_local(),
            locks.all([lock("a"), lock("b")]).run_fallible(|_| body(panics)).boxed_local(),
            locks.all([lock("a")]).try_run_fallible(|_| body(panics)).map(|done| done.map(drop)).boxed_local(),
            locks.any([lock("a"), lock("b")]).run_fallible(|_| body(panics)).boxed_local(),
            locks.scope().run_fallible(lock("a"), |_| body(panics)).boxed_local(),
        ];
        for call in calls {
            let error = AssertUnwindSafe(call).catch_unwind().await.map(|done| done.unwrap_err().to_string());
            assert_eq!(error.ok().as_deref(), (!panics).then_some("no disk"));
            expect_empty(&memory).await;
        }
    }
}

#[test]
fn blocking_body_that_fails_or_panics_is_no_finished_job() {
    let locks = dlock_core::blocking::Locks::new(Memory::new()).unwrap();
    let lock = || locks.lock("a").at_least(SECOND * 60).wait_at_most(SECOND * 5);
    let fail = || Err::<(), AppError>("no disk".into());
    let panicking = AssertUnwindSafe(|| lock().run_fallible::<(), AppError>(|_| panic!("on purpose")));
    std::panic::catch_unwind(panicking).unwrap_err();
    for done in [
        locks.all([lock()]).run_fallible(|_| fail()),
        locks.any([lock()]).run_fallible(|_| fail()),
        locks.scope().run_fallible(lock(), |_| fail()),
        lock().run_fallible(|_| fail()),
    ] {
        assert_eq!(done.unwrap_err().to_string(), "no disk");
    }
}

#[tokio::test]
async fn leader_campaigns_again_only_if_its_work_has_seen_the_loss() {
    let memory = Memory::new();
    let election = client(&memory).election("a");
    for (looks, expected) in [(false, 1), (true, 2)] {
        let terms = Cell::new(0);
        let work = async |held: Held| {
            if terms.replace(terms.get() + 1) == 0 {
                assert!(memory.lose("a") && !(looks && held.is_valid()));
            }
        };
        election.run("here", work).await.unwrap();
        assert_eq!(terms.get(), expected);
    }
}

#[tokio::test]
async fn caller_gets_the_receipt_and_the_loss() {
    let memory = Memory::new();
    let guard = client(&memory).lock("a").acquire().await.unwrap();
    let finished = guard.run(async |_| memory.lose("a").then_some("receipt")).await.unwrap();
    assert_eq!((finished.output, finished.loss.unwrap().lost_cause()), (Some("receipt"), Some(LostCause::Revoked)));
}

#[tokio::test]
async fn holder_in_memory_notices_a_loss_although_no_time_passes() {
    let memory = Memory::with_clock(Clock::manual());
    let locks = client(&memory);
    let first = locks.lock("a").acquire().await.unwrap();
    let second = tokio::spawn(client(&memory).lock("a").acquire());
    queued(&locks, 1).await;
    assert!(memory.lose("a") && !first.is_valid());
    let second = second.await.unwrap().unwrap();
    assert!(second.token() > first.token());
    locks.break_lock("a", &second.holder()).await.unwrap();
    assert_eq!(second.lost().await, LostCause::Revoked);
    assert!(!memory.lose("a"));
}

#[tokio::test(start_paused = true)]
async fn store_in_memory_can_be_switched_off() {
    let memory = Memory::new();
    let lock = builder(&memory).op_timeout(Duration::from_millis(100)).build().unwrap().lock("a");
    memory.set_available(false);
    assert_eq!(lock.acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
    memory.set_available(true);
    assert!(lock.try_acquire().await.unwrap().is_some());
}

#[tokio::test]
async fn candidate_leads_again_after_a_loss_and_stops_its_work_before_it_resigns() {
    struct Work(Held, std::sync::mpsc::Sender<bool>);
    impl Drop for Work {
        fn drop(&mut self) {
            self.1.send(self.0.is_valid()).unwrap();
        }
    }
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let (send, stops) = std::sync::mpsc::channel();
    let mut candidate = client(&memory).election("a").max_hold(SECOND).spawn("here", move |held| {
        let work = Work(held, send.clone());
        async move {
            pending::<()>().await;
            drop(work);
        }
    });
    let first = candidate.changed().await.unwrap().unwrap();
    clock.advance(SECOND);
    assert_eq!(candidate.changed().await.unwrap(), None);
    assert!(crate::with_time(&clock, candidate.changed()).await.unwrap().unwrap() > first);
    candidate.clone().resign().await.unwrap();
    assert_eq!(stops.try_iter().collect::<Vec<_>>(), [false, true]);
    assert_eq!(candidate.changed().await.unwrap(), None);
    assert_eq!(candidate.changed().await.unwrap_err().kind(), ErrorKind::Closed);
    expect_empty(&memory).await;
}

#[tokio::test]
async fn candidate_reports_why_it_has_left() {
    let memory = Memory::new();
    let locks = client(&memory);
    let error = locks.election("").spawn("here", |_| pending()).changed().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidKey);
    let error = locks.election("a").spawn("here", async |_| panic!("on purpose")).changed().await.unwrap_err();
    assert!(error.to_string().contains("panicked"), "{error}");
    assert!(locks.election("a").spawn("here", |_| pending()).changed().await.unwrap().is_some());
    expect_empty(&memory).await;
}

#[tokio::test]
async fn waiter_for_any_lock_takes_the_first_free_one_and_leaves_the_other_queues() {
    let memory = Memory::new();
    let locks = client(&memory);
    let any = client(&memory).any(["a", "b"]);
    let _a = locks.lock("a").acquire().await.unwrap();
    let b = locks.lock("b").acquire().await.unwrap();
    for limit in [Duration::ZERO, Duration::from_millis(20)] {
        assert_eq!(any.clone().wait_at_most(limit).acquire().await.unwrap_err().kind(), ErrorKind::TimedOut);
    }
    let waiter = tokio::spawn(any.acquire());
    queued(&locks, 1).await;
    drop(b);
    assert_eq!(waiter.await.unwrap().unwrap().name(), "b");
    queued(&locks, 0).await;
    assert_eq!(locks.any([""; 0]).acquire().await.unwrap_err().kind(), ErrorKind::InvalidConfig);
}

#[tokio::test]
async fn cut_label_is_marked() {
    let locks = client(&Memory::new());
    let _guard = locks.lock("a").label("ä".repeat(100)).acquire().await.unwrap();
    assert_eq!(locks.inspect("a").await.unwrap().holders[0].label, Some("ä".repeat(62) + "…"));
}
