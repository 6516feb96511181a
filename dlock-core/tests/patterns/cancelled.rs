//! A cancelled call keeps its lock while its work still has `held`, but no longer than the lease (rule K9).

use crate::events;
use crate::support::{SECOND, builder, client, eventually, expect_empty, poll_once};
use dlock_core::memory::Memory;
use dlock_core::{AllHeld, Clock, Error, Held, Lock, Locks, LostCause, RunState};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;

const FORMS: [&str; 10] =
    ["run", "run_fallible", "try_run", "all", "any", "scope", "inner scope", "job", "leader", "candidate"];

fn manual() -> (Clock, Memory) {
    let clock = Clock::manual();
    (clock.clone(), Memory::with_clock(clock))
}

/// Starts endless work under `lock`. Returns the call, and the handle that the work has passed on.
async fn begin(form: &'static str, locks: &Locks, lock: Lock) -> (BoxFuture<'static, ()>, Held) {
    let (send, mut handles) = mpsc::unbounded_channel();
    let work = move |held: Held| {
        send.send(held).unwrap();
        pending::<Result<(), Error>>()
    };
    let locks = locks.clone();
    let mut call = async move {
        match form {
            "run" => drop(lock.run(work).await),
            "run_fallible" => drop(lock.run_fallible(work).await),
            "try_run" => drop(lock.try_run(work).await),
            "all" => drop(locks.all([lock]).run(|all: AllHeld| work(all.get("a").unwrap().clone())).await),
            "any" => drop(locks.any([lock]).run(work).await),
            "scope" => drop(locks.scope().run(lock, work).await),
            "inner scope" => {
                let scope = locks.scope();
                let _outer = scope.acquire(lock.clone()).await.unwrap();
                drop(scope.run(lock, work).await);
            }
            "job" => drop(locks.job(lock).once_for("1").run(work).await),
            "leader" => drop(locks.election("a").run("here", work).await),
            _ => {
                let _candidate = locks.election("a").spawn_fallible("here", work);
                pending().await
            }
        }
    }
    .boxed();
    let held = tokio::select! {
        () = &mut call => panic!("{form} has ended"),
        held = handles.recv() => held.unwrap(),
    };
    (call, held)
}

async fn cancel(form: &'static str, locks: &Locks, lock: Lock) -> Held {
    let (call, held) = begin(form, locks, lock).await;
    drop(call);
    assert_eq!(held.lost().await, LostCause::Released, "{form}");
    held
}

/// Lets the client's tasks run, and asks the store.
async fn stays_held(memory: &Memory) -> bool {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    client(memory).inspect("a").await.unwrap().is_held()
}

#[tokio::test]
async fn cancelled_handler_loses_no_update_of_its_thread() {
    let locks = client(&Memory::new());
    let counter = Arc::new(AtomicU32::new(0));
    let (checked, has_checked) = tokio::sync::oneshot::channel();
    let (go_on, may_go_on) = std::sync::mpsc::channel::<()>();
    let shared = counter.clone();
    let add = move |held: Held| {
        let before = shared.load(Ordering::SeqCst);
        checked.send(held.check()).unwrap();
        let _ = may_go_on.recv();
        shared.store(before + 1, Ordering::SeqCst);
    };
    let handler = tokio::spawn(locks.lock("a").run(|held| tokio::task::spawn_blocking(|| add(held))));
    has_checked.await.unwrap().unwrap();
    let shared = counter.clone();
    let mut next = tokio::spawn(locks.lock("a").run(async move |_| shared.fetch_add(1, Ordering::SeqCst)));
    handler.abort();
    assert!(tokio::time::timeout(SECOND / 5, &mut next).await.is_err());
    drop(go_on);
    next.await.unwrap().unwrap();
    assert_eq!(counter.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn lock_is_released_with_the_last_handle() {
    for form in FORMS {
        let (_, memory) = manual();
        let locks = client(&memory);
        let held = cancel(form, &locks, locks.lock("a")).await;
        let clone = held.clone();
        drop(held);
        assert!(stays_held(&memory).await, "{form}");
        drop(clone);
        expect_empty(&memory).await;
        if form == "job" {
            assert_eq!(locks.job("a").history().await.unwrap().runs[0].state, RunState::Cancelled);
        }
    }
}

#[tokio::test]
async fn lock_ends_with_its_lease_and_a_warning_if_the_handle_stays() {
    for form in FORMS {
        let (clock, memory) = manual();
        let locks = client(&memory);
        let _held = cancel(form, &locks, locks.lock("a")).await;
        events::take();
        clock.advance(25 * SECOND);
        assert!(stays_held(&memory).await, "{form}");
        clock.advance(6 * SECOND);
        assert!(!stays_held(&memory).await, "{form}");
        events::expect("WARN the lease has ended, although cancelled or failed work still has");
    }
}

#[tokio::test]
async fn work_without_a_handle_delays_nothing() {
    for form in FORMS {
        let (_, memory) = manual();
        let locks = client(&memory);
        let (call, held) = begin(form, &locks, locks.lock("a")).await;
        drop((held, call));
        expect_empty(&memory).await;
    }
}

#[tokio::test]
async fn handle_of_a_finished_body_or_of_a_guard_delays_nothing() {
    let (_, memory) = manual();
    let locks = client(&memory);
    let _returned = locks.lock("a").run(async |held| held).await.unwrap();
    assert!(memory.is_empty());
    let guard = locks.lock("a").await.unwrap();
    let _kept = guard.held();
    let mut run = Box::pin(guard.run(|_| pending::<()>()));
    assert!(poll_once(&mut run).await.is_none());
    drop(run);
    expect_empty(&memory).await;
}

#[tokio::test]
async fn handle_without_its_loan_delays_nothing() {
    let (_, memory) = manual();
    let locks = client(&memory);
    let (call, held) = begin("candidate", &locks, locks.lock("a")).await;
    let _kept = dlock_core::__private::without_loan(held);
    drop(call);
    expect_empty(&memory).await;
}

#[tokio::test]
async fn reader_keeps_the_lease_that_it_shares_with_another_task() {
    let (_, memory) = manual();
    let locks = client(&memory);
    let writer = client(&memory).lock("a").await.unwrap();
    // The first reader's request serves only that reader, so the next request serves both of the others.
    let mut first = locks.lock("a").shared().acquire();
    assert!(poll_once(&mut first).await.is_none());
    let mut other = locks.lock("a").shared().acquire();
    assert!(poll_once(&mut other).await.is_none());
    let ((call, held), ()) = tokio::join!(begin("run", &locks, locks.lock("a").shared()), async {
        drop(first);
        writer.release().await.unwrap();
    });
    let other = other.await.unwrap();
    assert_eq!(other.holder(), held.holder());
    drop(call);
    other.release().await.unwrap();
    assert!(stays_held(&memory).await);
    drop(held);
    expect_empty(&memory).await;
}

#[tokio::test]
async fn minimum_hold_outlasts_the_handle() {
    for seconds in [20, 600] {
        let (clock, memory) = manual();
        let locks = client(&memory);
        drop(cancel("run", &locks, locks.lock("a").at_least(seconds * SECOND)).await);
        assert!(stays_held(&memory).await);
        clock.advance((seconds - 1) * SECOND);
        assert!(stays_held(&memory).await, "{seconds}");
        clock.advance(2 * SECOND);
        assert!(!stays_held(&memory).await, "{seconds}");
    }
}

#[tokio::test]
async fn spawned_job_that_exceeds_max_hold_keeps_its_lock_for_its_thread() {
    let (clock, memory) = manual();
    let locks = client(&memory);
    let (send, mut handles) = mpsc::unbounded_channel();
    let work = move |held| {
        send.send(held).unwrap();
        pending::<Result<(), Error>>()
    };
    let _job = locks.job("a").once_for("1").max_hold(SECOND).spawn(work).unwrap();
    let held: Held = handles.recv().await.unwrap();
    clock.advance(2 * SECOND);
    assert_eq!(held.lost().await, LostCause::MaxHold);
    assert!(stays_held(&memory).await);
    drop(held);
    expect_empty(&memory).await;
}

#[tokio::test]
async fn resign_returns_a_free_lock_if_the_leaders_tasks_watch_their_handles() {
    let memory = Memory::new();
    let work = async |held: Held| tokio::spawn(held.lost()).map(drop).await;
    let mut candidate = client(&memory).election("a").spawn("here", work);
    candidate.changed().await.unwrap();
    candidate.resign().await.unwrap();
    assert!(memory.is_empty());
}

#[tokio::test]
async fn close_waits_for_the_work() {
    for form in FORMS {
        let (_, memory) = manual();
        let locks = builder(&memory).op_timeout(Duration::from_secs(300)).build().unwrap();
        let held = cancel(form, &locks, locks.lock("a")).await;
        let close = tokio::spawn(locks.close());
        assert!(stays_held(&memory).await && !close.is_finished(), "{form}");
        drop(held);
        close.await.unwrap().unwrap();
        assert!(memory.is_empty(), "{form}");
    }
}

#[tokio::test]
async fn close_warns_of_work_that_outlasts_it_and_leaves_its_lock() {
    let (_, memory) = manual();
    let locks = builder(&memory).op_timeout(SECOND / 10).build().unwrap();
    let held = cancel("run", &locks, locks.lock("a")).await;
    events::take();
    locks.close().await.unwrap();
    events::expect("WARN the lock outlasts `close`");
    assert!(stays_held(&memory).await);
    drop(held);
    eventually("the release", async || memory.is_empty()).await;
}
