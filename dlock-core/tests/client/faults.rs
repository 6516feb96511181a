//! Tests with a store that rejects requests, or loses or delays its replies.

use crate::stopwatch::timed;
use crate::support::fake_backend::{FakeBackend, Step};
use crate::support::{SECOND, client, poll_once, queued};
use dlock_core::{Clock, Effect, Error, ErrorKind, HolderId, Locks, Result};
use futures_util::FutureExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;

fn unavailable() -> Error {
    Error::new(ErrorKind::Unavailable, "the server has no memory left")
}

fn lost_reply() -> Result<()> {
    Err(unavailable().with_effect(Effect::Unknown))
}

/// Creates a store that rejects all requests for locks while `refuses` is `true`. The returned receiver contains the
/// number of rejected requests.
fn refusing(clock: &Clock, refuses: &watch::Sender<bool>) -> (Arc<FakeBackend>, watch::Receiver<usize>) {
    let refuses = refuses.subscribe();
    let (count, refused) = watch::channel(0);
    let backend = FakeBackend::with_clock(clock).on(Step::ACQUISITION, move |call| {
        let mut refuses = refuses.clone();
        let count = count.clone();
        async move {
            if call.step == Step::Wait {
                // A call that is already waiting fails when the store begins to reject requests.
                refuses.wait_for(|refuses| *refuses).await.unwrap();
            }
            if !*refuses.borrow() {
                return Ok(());
            }
            count.send_modify(|count| *count += 1);
            Err(unavailable())
        }
    });
    (Arc::new(backend), refused)
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_requests_are_never_reported_as_contention() {
    let (backend, _) = refusing(&Clock::system(), &watch::Sender::new(true));
    let locks = Locks::builder(backend).op_timeout(SECOND / 5).build().unwrap();
    let error = crate::refusals::assert_never_contended(&locks, "no memory").await;
    assert!(error.chain().to_string().contains("no memory left"), "the cause is missing: {}", error.chain());
}

#[tokio::test]
async fn an_outage_during_the_wait_is_not_reported_as_contention() {
    let refuses = watch::Sender::new(false);
    let (backend, _) = refusing(&Clock::system(), &refuses);
    let locks = Locks::builder(backend.clone()).build().unwrap();
    let _holder = client(&backend.memory).lock("a").acquire().await.unwrap();
    let waiting = tokio::spawn(locks.lock("a").wait_at_most(3 * SECOND).acquire());
    queued(&locks, 1).await;
    refuses.send_replace(true);
    let error = waiting.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.chain().to_string().contains("no memory left"), "the cause is missing: {}", error.chain());
}

#[tokio::test]
async fn an_outage_is_reported_to_all_tasks_at_once() {
    let refuses = watch::Sender::new(false);
    let clock = Clock::manual();
    let (backend, _) = refusing(&clock, &refuses);
    let locks = Locks::builder(backend.clone()).outage(SECOND).build().unwrap();
    let _holder = client(&backend.memory).lock("a").acquire().await.unwrap();
    let waiting: Vec<_> = (0..10).map(|_| tokio::spawn(locks.lock("a").acquire())).collect();
    queued(&locks, 1).await;
    refuses.send_replace(true);
    let (results, took) = timed(&clock, futures_util::future::join_all(waiting)).await;
    for result in results {
        assert_eq!(result.unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    }
    // If the tasks failed one by one, they would take ten seconds.
    assert!(took < 5 * SECOND, "after {took:?}");
}

#[tokio::test]
async fn waiting_task_survives_an_outage_that_begins_between_two_leases() {
    // The store grants the first task's request and rejects the next five requests.
    let requests = AtomicUsize::new(0);
    let backend = Arc::new(FakeBackend::new().check(&[Step::Acquire], move |_| {
        let is_refused = (1..=5).contains(&requests.fetch_add(1, Ordering::SeqCst));
        if is_refused { Err(unavailable()) } else { Ok(()) }
    }));
    let locks = Locks::builder(backend.clone()).op_timeout(SECOND / 100).local_window(Duration::ZERO).build().unwrap();
    let holder = client(&backend.memory).lock("a").acquire().await.unwrap();
    let first = tokio::spawn(locks.lock("a").acquire());
    queued(&locks, 1).await;
    let mut second = locks.lock("a").acquire();
    assert!(poll_once(&mut second).await.is_none());
    holder.release().await.unwrap();
    first.await.unwrap().unwrap().release().await.unwrap();
    second.await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn a_cancelled_call_does_not_fail_the_next_one() {
    let refuses = watch::Sender::new(true);
    let (backend, mut refused) = refusing(&Clock::system(), &refuses);
    let locks = Locks::builder(backend).build().unwrap();
    let mut cancelled = locks.lock("a").acquire();
    tokio::select! {
        _ = &mut cancelled => panic!("the store refuses, and the call must try again"),
        _ = refused.wait_for(|refused| *refused > 0) => {}
    }
    drop(cancelled);
    // The call was dropped, but its request is still in flight.
    let mut next = locks.lock("a").acquire();
    assert!(poll_once(&mut next).await.is_none());
    let before = *refused.borrow();
    let recovery = async {
        refused.wait_for(|refused| *refused > before).await.unwrap();
        refuses.send_replace(false);
    };
    let (next, ()) = tokio::join!(next, recovery);
    next.expect("the store answers again within op_timeout").release().await.unwrap();
}

#[tokio::test]
async fn withdrawals_after_an_outage_do_not_flood_the_store() {
    const CALLS: usize = 100;
    let in_flight = Arc::new(AtomicUsize::new(0));
    let most = Arc::new(AtomicUsize::new(0));
    let total = watch::Sender::new(0);
    let mut received = total.subscribe();
    let counted = most.clone();
    let backend = FakeBackend::new().check(&[Step::TryReply], |_| lost_reply()).on(&[Step::Withdraw], move |_| {
        let in_flight = in_flight.clone();
        let most = most.clone();
        let total = total.clone();
        async move {
            most.fetch_max(in_flight.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            // Reply slowly, so that the test notices if the client sends too many requests at once.
            for _ in 0..2 * CALLS {
                tokio::task::yield_now().await;
            }
            in_flight.fetch_sub(1, Ordering::SeqCst);
            total.send_modify(|total| *total += 1);
            Ok(())
        }
    });
    let locks = Locks::builder(Arc::new(backend)).op_timeout(Duration::from_millis(10)).build().unwrap();
    let calls = (0..CALLS).map(|key| locks.lock(key.to_string()).try_acquire());
    for call in futures_util::future::join_all(calls).await {
        assert_eq!(call.unwrap_err().kind(), ErrorKind::Unavailable);
    }
    received.wait_for(|received| *received == CALLS).await.unwrap();
    assert_eq!(counted.load(Ordering::SeqCst), 16);
}

#[tokio::test]
async fn old_holder_id_is_withdrawn_while_the_new_one_waits() {
    // The first request may still be in flight. The backend gives the retry a new holder id.
    let attempts = AtomicUsize::new(0);
    let withdrawals = watch::Sender::new(0);
    let mut withdrawn = withdrawals.subscribe();
    let backend = Arc::new(FakeBackend::new().check(&[Step::Acquire, Step::Withdraw], move |call| {
        match call.step {
            Step::Acquire if attempts.fetch_add(1, Ordering::SeqCst) == 0 => return lost_reply(),
            Step::Acquire => drop(call.request().restart_with_new_id()),
            _ => withdrawals.send_modify(|count| *count += 1),
        }
        Ok(())
    }));
    let _holder = client(&backend.memory).lock("a").acquire().await.unwrap();
    let _waiting = tokio::spawn(Locks::builder(backend).build().unwrap().lock("a").acquire());
    let withdrawn = tokio::time::timeout(30 * SECOND, withdrawn.changed()).await;
    withdrawn.expect("the client did not withdraw the old id").unwrap();
}

#[tokio::test]
async fn withdrawing_an_expired_acquisition_leaves_the_next_one_alone() {
    const TTL: Duration = Duration::from_secs(3);
    // The first reply is lost. The second reply arrives after the lease has expired.
    let attempts = AtomicUsize::new(0);
    let may_withdraw = watch::Sender::new(false);
    let tried = Arc::new(Mutex::new(Vec::<HolderId>::new()));
    let withdrawn = watch::Sender::new(Vec::<HolderId>::new());
    let tries = tried.clone();
    let withdrawals = withdrawn.clone();
    let permission = may_withdraw.subscribe();
    let backend = FakeBackend::new()
        .check(&[Step::Try], move |call| {
            tries.lock().unwrap().push(call.request().holder());
            Ok(())
        })
        .on(&[Step::TryReply], move |_| {
            let attempt = attempts.fetch_add(1, Ordering::SeqCst);
            async move {
                match attempt {
                    0 => lost_reply(),
                    1 => tokio::time::sleep(TTL).map(Ok).await,
                    _ => Ok(()),
                }
            }
        })
        .on(&[Step::Withdraw], move |call| {
            let holder = call.request().holder();
            let withdrawals = withdrawals.clone();
            let mut permission = permission.clone();
            async move {
                permission.wait_for(|may| *may).await.unwrap();
                withdrawals.send_modify(|withdrawn| withdrawn.push(holder));
                Ok(())
            }
        });
    let locks = Locks::builder(Arc::new(backend)).op_timeout(30 * SECOND).build().unwrap();
    let guard = locks.lock("a").ttl(TTL).try_acquire().await.unwrap().expect("the lock is free");
    may_withdraw.send_replace(true);
    withdrawn.subscribe().wait_for(|withdrawn| !withdrawn.is_empty()).await.unwrap();
    locks.close().await.unwrap();
    let tried = tried.lock().unwrap().clone();
    let withdrawn = withdrawn.borrow().clone();
    assert_eq!((tried.len(), &tried[0], &tried[2]), (3, &tried[1], &guard.holder()));
    assert!(withdrawn.iter().all(|id| *id == tried[0]), "of {tried:?} these were withdrawn: {withdrawn:?}");
}
