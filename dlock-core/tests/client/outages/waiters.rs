//! Calls that wait for a lock while the store refuses.

use super::{FOR_EVER, REFUSALS, assert_seconds};
use crate::support::SECOND;
use crate::support::fake_backend::{FakeBackend, Step};
use crate::support::fake_store::FakeStore;
use dlock_core::ErrorKind::{InvalidConfig, Unauthorized, Unavailable};
use dlock_core::backend::record::RecordStore;
use dlock_core::{Error, Locks};
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn queued_waiter_keeps_its_place_through_each_short_refusal() {
    for kind in REFUSALS {
        let store = FakeStore::new();
        let holder = store.healthy_client().lock("a").acquire().await.unwrap();
        let first = tokio::spawn(store.builder().outage(SECOND).build().unwrap().lock("a").acquire());
        store.pass(SECOND).await;
        let second = tokio::spawn(store.healthy_client().lock("a").acquire());
        for _ in 0..3 {
            store.fail(kind, 2 * SECOND);
            store.pass(5 * SECOND).await;
        }
        holder.release().await.unwrap();
        let guard = store.timed(first).await.0.unwrap().unwrap();
        assert!(guard.is_valid() && !second.is_finished(), "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn revoked_right_ends_a_wait_and_its_client_soon() {
    let store = FakeStore::new();
    let _holder = store.healthy_client().lock("a").acquire().await.unwrap();
    let locks = store.new_client();
    let waiting = tokio::spawn(locks.lock("a").wait_at_most(3_600 * SECOND).acquire());
    store.pass(SECOND).await;
    store.fail(Unauthorized, FOR_EVER);
    let (waited, time) = store.timed(waiting).await;
    assert_eq!(waited.unwrap().unwrap_err().kind(), Unauthorized);
    assert_seconds(time, 3.0..=3.2);
    assert_seconds(store.timed(locks.close()).await.1, 0.0..=3.2);
}

#[tokio::test(start_paused = true)]
async fn waiting_calls_of_a_served_client_outlast_a_short_refusal() {
    let store = FakeStore::new();
    let locks = store.served_client().await;
    store.fail(Unauthorized, 2 * SECOND);
    assert!(store.timed(locks.lock("a").acquire()).await.0.unwrap().is_valid());
    store.fail(Unauthorized, 2 * SECOND);
    assert!(store.timed(locks.any(["b", "c"]).acquire()).await.0.unwrap().is_valid());
    store.fail_keys("e", Unauthorized, 2 * SECOND);
    assert!(store.timed(locks.all(["d", "e", "f"]).acquire()).await.0.unwrap().is_valid());
    store.fail_keys("h", Unauthorized, FOR_EVER);
    let (refused, time) = store.timed(locks.all(["g", "h"]).acquire()).await;
    assert_eq!(refused.unwrap_err().kind(), Unauthorized);
    assert_seconds(time, 3.0..=3.2);
    assert!(!locks.inspect("g").await.unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn limit_ends_a_refused_wait_with_the_stores_error() {
    let store = FakeStore::new();
    let locks = store.served_client().await;
    store.fail(Unauthorized, FOR_EVER);
    let (refused, time) = store.timed(locks.lock("a").wait_at_most(SECOND).acquire()).await;
    assert_eq!(refused.unwrap_err().kind(), Unauthorized);
    assert_seconds(time, 1.0..=1.2);
}

#[tokio::test(start_paused = true)]
async fn wrong_password_missing_table_and_single_attempts_fail_at_once() {
    let store = FakeStore::new();
    let served = store.served_client().await;
    for (locks, kind) in [(store.new_client(), Unauthorized), (served.clone(), InvalidConfig)] {
        store.fail(kind, FOR_EVER);
        let (refused, time) = store.timed(locks.lock("a").wait_at_most(60 * SECOND).acquire()).await;
        assert_eq!((refused.unwrap_err().kind(), time), (kind, Duration::ZERO));
    }
    store.fail(Unauthorized, FOR_EVER);
    let (refused, time) = store.timed(served.lock("a").try_acquire()).await;
    assert_eq!((refused.unwrap_err().kind(), time), (Unauthorized, Duration::ZERO));
    assert_eq!(store.timed(served.close()).await.1, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn waiter_that_may_join_the_queue_but_not_watch_it_gives_up() {
    let store = FakeStore::new();
    let backend = FakeBackend::with_clock(&store.clock())
        .yield_at(Step::ACQUISITION)
        .check(&[Step::Wait], |_| Err(Error::new(Unauthorized, "no right to watch")));
    let _holder = crate::support::client(&backend.memory).lock("a").acquire().await.unwrap();
    let (refused, time) = store.timed(Locks::new(backend).unwrap().lock("a").acquire()).await;
    assert_eq!(refused.unwrap_err().kind(), Unauthorized);
    assert_seconds(time, 3.0..=3.2);
}

#[tokio::test(start_paused = true)]
async fn adopter_without_the_right_to_the_steps_is_not_delayed() {
    let store = FakeStore::new();
    let locks = store.served_client().await;
    let ticket = locks.lock("a").acquire().await.unwrap().into_ticket(600 * SECOND).await.unwrap();
    store.fail_keys("/dlock-steps", Unauthorized, FOR_EVER);
    let (adopted, time) = store.timed(locks.adopt(&ticket)).await;
    assert_eq!((adopted.unwrap().is_valid(), time), (true, Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn one_refusal_does_not_let_an_adopter_skip_the_steps() {
    let store = FakeStore::new();
    let refusals = std::sync::atomic::AtomicUsize::new(0);
    let backend = FakeBackend::with_clock(&store.clock()).check(&[Step::Acquire], move |_| {
        let is_refused = refusals.fetch_add(1, std::sync::atomic::Ordering::SeqCst) == 0;
        if is_refused { Err(Error::new(Unauthorized, "by mistake")) } else { Ok(()) }
    });
    let owner = crate::support::client(&backend.memory);
    let ticket = owner.lock("a").acquire().await.unwrap().into_ticket(600 * SECOND).await.unwrap();
    let _step = owner.borrow_ticket(&ticket, None).await.unwrap();
    let adopter = Locks::new(backend).unwrap();
    let adopting = tokio::spawn(async move { adopter.adopt(&ticket).await });
    store.pass(5 * SECOND).await;
    assert!(!adopting.is_finished());
    assert_eq!(owner.inspect("a/dlock-steps").await.unwrap().waiters.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn all_waits_through_the_outage_of_a_later_key() {
    let store = FakeStore::new();
    let locks = store.builder().wait_through_outages(true).build().unwrap();
    store.fail_keys("b", Unavailable, 10 * SECOND);
    let (guard, time) = store.timed(locks.all(["a", "b", "c"]).wait_at_most(60 * SECOND).acquire()).await;
    assert!(guard.unwrap().is_valid());
    assert_seconds(time, 10.0..=13.0);
}

#[tokio::test(start_paused = true)]
async fn all_keeps_its_limit_if_a_later_key_gets_no_answer() {
    let store = FakeStore::new();
    let locks = store.new_client();
    store.lose_replies(1..2);
    let (guard, time) = store.timed(locks.all(["a", "b", "c"]).wait_at_most(SECOND / 2).acquire()).await;
    let error = guard.unwrap_err();
    assert_eq!((error.kind(), error.key().unwrap().as_str()), (Unavailable, "b"), "{error}");
    assert_seconds(time, 0.5..=0.6);
    store.pass(6 * SECOND).await;
    assert!(store.healthy_client().all(["a", "b", "c"]).try_acquire().await.unwrap().is_some());
}
