//! Tests crowds of tasks, holders and keys, and the limits of tokens.

use crate::support::fake_backend::{FakeBackend, Step};
use crate::support::{SECOND, client, expect_empty, queued};
use dlock_core::backend::record::Record;
use dlock_core::backend::{Attempt, LockBackend, Request};
use dlock_core::memory::Memory;
use dlock_core::{Clock, ErrorKind, Lock, LockKey, Locks, Moment};
use futures_util::FutureExt;
use futures_util::future::try_join_all;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;

/// Lets each of the locks wait behind another client, and checks how many entries they have in the store's queue.
async fn serve_crowd(entries: usize, lock: impl Fn(Lock, u32) -> Lock) {
    let memory = Memory::new();
    let locks = client(&memory);
    let guard = client(&memory).lock("a").acquire().await.unwrap();
    let mut tasks: JoinSet<_> = (0..1_000).map(|task| lock(locks.lock("a"), task).run(async |_| ())).collect();
    queued(&locks, entries).await;
    tokio::time::sleep(SECOND / 20).await;
    assert_eq!(locks.inspect("a").await.unwrap().waiters.unwrap().len(), entries);
    guard.release().await.unwrap();
    while let Some(served) = tasks.join_next().await {
        served.unwrap().unwrap();
    }
    expect_empty(&memory).await;
}

#[tokio::test]
async fn tasks_with_a_label_each_share_one_entry() {
    serve_crowd(1, |lock, task| lock.label(format!("request {task}"))).await;
}

#[tokio::test]
async fn tasks_with_a_ttl_each_have_only_a_few_entries() {
    serve_crowd(8, |lock, task| lock.ttl(SECOND * (30 + task))).await;
}

#[tokio::test(start_paused = true)]
async fn burst_of_keys_has_a_limited_number_of_unanswered_requests() {
    let in_flight = Arc::new(AtomicUsize::new(0));
    let most = Arc::new(AtomicUsize::new(0));
    let counted = most.clone();
    // With real time, a busy machine would make some requests look overtaken, and these lose their slots.
    let backend = FakeBackend::with_clock(&Clock::manual()).on(&[Step::Try, Step::Acquire], move |_| {
        let (in_flight, most) = (in_flight.clone(), most.clone());
        async move {
            most.fetch_max(in_flight.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            tokio::time::sleep(SECOND / 10).await;
            in_flight.fetch_sub(1, Ordering::SeqCst);
            Ok(())
        }
    });
    let locks = Locks::new(backend).unwrap();
    let waited = try_join_all((0..1_500).map(|key| locks.lock(format!("w{key}")).acquire()));
    let tried = try_join_all((0..1_500).map(|key| locks.lock(format!("t{key}")).try_acquire()));
    let (_, tried) = tokio::try_join!(waited, tried).unwrap();
    assert!(tried.iter().all(Option::is_some));
    assert!((2..=512).contains(&counted.load(Ordering::SeqCst)), "{counted:?} requests at once");
}

#[tokio::test]
async fn holder_beyond_the_limit_of_a_record_gets_an_error_that_names_the_limit() {
    let locks = client(&Memory::with_clock(Clock::manual()));
    for lock in [locks.lock("readers").shared(), locks.lock("permits").permits(100_000)] {
        let mut guards = Vec::new();
        for _ in 0..512 {
            guards.push(lock.acquire().await.unwrap());
        }
        for error in [lock.acquire().await.unwrap_err(), lock.try_acquire().await.unwrap_err()] {
            assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("512"), "{error}");
        }
        guards.pop().unwrap().release().await.unwrap();
        guards.push(lock.acquire().await.unwrap());
    }
}

#[tokio::test]
async fn timeout_names_only_a_few_holders() {
    let locks = client(&Memory::new());
    let reader = locks.lock("a").shared();
    let _readers = try_join_all((0..50).map(|_| reader.try_acquire())).await.unwrap();
    let error = locks.lock("a").wait_at_most(Duration::ZERO).acquire().await.unwrap_err();
    assert!(error.kind() == ErrorKind::TimedOut && error.to_string().ends_with("and 47 more"), "{error}");
    assert_eq!(error.lock_info().unwrap().holders.len(), 50);
}

#[tokio::test]
async fn shared_lease_reserves_only_the_tokens_of_its_tasks() {
    let requested = Arc::new(Mutex::new(Vec::new()));
    let recorded = requested.clone();
    let backend = FakeBackend::new().on(Step::ACQUISITION, move |call| {
        recorded.lock().unwrap().extend((call.step == Step::Acquire).then_some(call.request().tokens()));
        tokio::task::yield_now().map(Ok)
    });
    let reader = Locks::new(backend).unwrap().lock("a").shared();
    drop(try_join_all((0..400).map(|_| reader.acquire())).await.unwrap());
    requested.lock().unwrap().clear();
    // The lock always has a holder.
    let mut last = reader.acquire().await.unwrap();
    for _ in 0..20 {
        std::mem::replace(&mut last, reader.acquire().await.unwrap()).release().await.unwrap();
    }
    assert_eq!(*requested.lock().unwrap(), [1; 21]);
}

#[tokio::test]
async fn new_client_does_not_begin_inside_the_range_of_a_removed_record() {
    let memory = Memory::new();
    let mut last = 0;
    for _ in 0..500 {
        let request = Request::new(LockKey::new("a").unwrap()).with_tokens(1024);
        let Attempt::Acquired(lease) = memory.another_client().try_acquire(&request).await.unwrap() else { panic!() };
        assert!(lease.token().0 > std::mem::replace(&mut last, lease.last_token().0));
        lease.release(Moment::MAX).await.unwrap();
    }
}

#[tokio::test]
async fn record_whose_tokens_are_used_up_is_reported() {
    let memory = Memory::new();
    for last_token in [u64::MAX, i64::MAX.cast_unsigned()] {
        let record = Record { last_token, ..Record::default() };
        memory.store().put_bytes(&LockKey::new("a").unwrap(), record.encode().as_bytes());
        let error = client(&memory).lock("a").acquire().await.unwrap_err();
        assert!(error.kind() == ErrorKind::Corrupt && error.to_string().contains("2^63"), "{error}");
    }
}
