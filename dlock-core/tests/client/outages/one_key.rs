//! Many tasks of a client change one record of a remote store (rule E14).

use super::assert_seconds;
use crate::support::fake_store::FakeStore;
use crate::support::{SECOND, poll_once};
use dlock_core::{ErrorKind, Lock, LockGuard, Locks, Result};
use std::time::Duration;
use tokio::task::JoinSet;

const ROUND_TRIP: Duration = Duration::from_millis(60);

fn remote(round_trip: Duration) -> FakeStore {
    let store = FakeStore::new();
    store.delay_replies(round_trip);
    store
}

/// Runs each call in a task of its own. Also returns how long all have taken.
async fn together<T: Send + 'static>(
    store: &FakeStore,
    calls: impl IntoIterator<Item = impl Future<Output = Result<T>> + Send + 'static>,
) -> (Vec<T>, Duration) {
    let (results, time) = store.timed(JoinSet::from_iter(calls).join_all()).await;
    (results.into_iter().map(Result::unwrap).collect(), time)
}

async fn hold(store: &FakeStore, lock: &Lock, count: usize) -> Vec<LockGuard> {
    together(store, (0..count).map(|_| lock.try_acquire())).await.0.into_iter().map(Option::unwrap).collect()
}

async fn holders(store: &FakeStore) -> usize {
    store.healthy_client().inspect("a").await.unwrap().holders.len()
}

#[tokio::test(start_paused = true)]
async fn sixty_tries_and_their_releases_take_few_writes() {
    for round_trip in [ROUND_TRIP, 10 * ROUND_TRIP] {
        let store = remote(round_trip);
        let guards = hold(&store, &store.new_client().lock("a").permits(100), 60).await;
        let (_, time) = together(&store, guards.into_iter().map(LockGuard::release)).await;
        // Four writes, and a gap for other clients.
        assert!(time <= 6 * round_trip && store.writes() <= 14, "{time:?}, {} writes", store.writes());
        assert_eq!(holders(&store).await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn members_of_a_round_stay_together_if_some_are_a_moment_late() {
    let store = remote(10 * ROUND_TRIP);
    let locks = store.new_client();
    let work = async |locks: Locks, number: u32| {
        let guard = locks.lock("a").permits(10).try_acquire().await?.expect("a permit is free");
        locks.clock().sleep(Duration::from_millis(20) * (number % 2)).await;
        guard.release().await
    };
    together(&store, (0..10).map(|number| work(locks.clone(), number))).await;
    // The first task goes alone, and releases together with the grants of the others.
    assert_eq!(store.writes(), 3);
}

#[tokio::test(start_paused = true)]
async fn four_busy_clients_serve_every_call_with_few_writes() {
    for (per_second, hides_record) in [(30, false), (30, true), (150, true)] {
        let store = remote(ROUND_TRIP / 3);
        store.hide_record_in_conflicts(hides_record);
        store.shuffle_requests();
        let clients = [(); 4].map(|()| store.new_client());
        let call = |number: u32| {
            let locks = clients[number as usize % 4].clone();
            async move {
                locks.clock().sleep(SECOND * number / per_second).await;
                let guard = locks.lock("a").permits(per_second * 5 / 3).try_acquire().await?.expect("a permit is free");
                locks.clock().sleep(SECOND / 5).await;
                guard.release().await
            }
        };
        let (_, time) = together(&store, (0..10 * per_second).map(call)).await;
        println!("{per_second} calls a second: {} writes in {time:?}", store.writes());
        assert!(store.writes() <= 1_300, "{per_second} calls a second took {} writes", store.writes());
        assert_seconds(time, 10.0..=12.0);
    }
}

#[tokio::test(start_paused = true)]
async fn client_that_always_has_a_change_leaves_gaps_for_the_renewals_of_others() {
    let store = remote(ROUND_TRIP / 3);
    store.hide_record_in_conflicts(true);
    let quiet = hold(&store, &store.new_client().lock("a").permits(50).ttl(SECOND), 1).await;
    let busy = store.new_client().lock("a").permits(50);
    let work = async |lock: Lock| {
        for _ in 0..40 {
            lock.try_run(async |_| {}).await?.expect("a permit is free");
        }
        Ok(())
    };
    let (_, time) = together(&store, (0..30).map(|_| work(busy.clone()))).await;
    assert!(time > 2 * SECOND && quiet[0].is_valid(), "{time:?}");
    assert!(store.writes() < 30 * 40, "{} writes", store.writes());
}

#[tokio::test(start_paused = true)]
async fn release_and_renewal_overtake_a_write_that_hangs() {
    let store = remote(ROUND_TRIP / 3);
    let lock = store.new_client().lock("a").shared().ttl(SECOND);
    let mut guards = hold(&store, &lock, 2).await;
    for releases in [true, false] {
        store.lose_replies(0..1);
        let mut hanging = lock.try_acquire();
        assert!(poll_once(&mut hanging).await.is_none());
        if releases {
            assert_seconds(together(&store, guards.pop().map(LockGuard::release)).await.1, 0.0..=0.2);
        }
        store.pass(3 * SECOND).await;
        assert!(guards[0].is_valid());
    }
}

#[tokio::test(start_paused = true)]
async fn hundred_tasks_get_a_hundred_free_permits_within_ten_round_trips() {
    let store = remote(ROUND_TRIP);
    let lock = store.new_client().lock("a").permits(100).wait_at_most(3 * SECOND);
    let (guards, time) = together(&store, (0..100).map(|_| lock.acquire())).await;
    together(&store, guards.into_iter().map(LockGuard::release)).await;
    println!("{time:?} for the permits, and {} writes with their releases", store.writes());
    assert!(time <= 10 * ROUND_TRIP && store.writes() <= 20);
    assert_eq!(holders(&store).await, 0);
}

#[tokio::test(start_paused = true)]
async fn tasks_beyond_the_free_permits_share_one_queue_entry() {
    let store = remote(ROUND_TRIP);
    let _others = hold(&store, &store.healthy_client().lock("a").permits(100), 80).await;
    let lock = store.new_client().lock("a").permits(100).wait_at_most(3 * SECOND);
    let tasks: JoinSet<_> = (0..100).map(|_| lock.acquire()).collect();
    store.pass(2 * SECOND).await;
    let info = store.healthy_client().inspect("a").await.unwrap();
    assert_eq!((info.holders.len(), info.waiters.unwrap().len()), (100, 1));
    let (results, _) = store.timed(tasks.join_all()).await;
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).map(|error| error.kind()).collect();
    assert_eq!(errors, [ErrorKind::TimedOut; 80]);
}

#[tokio::test(start_paused = true)]
async fn slow_store_is_not_reported_as_other_holders() {
    let store = remote(SECOND * 2 / 5);
    let locks = store.new_client();
    for lock in [locks.lock("a").permits(100), locks.lock("b").shared()] {
        let lock = lock.wait_at_most(SECOND / 2);
        let ((first, second), _) = store.timed(async { tokio::join!(lock.acquire(), lock.acquire()) }).await;
        assert_eq!((first.is_ok(), second.unwrap_err().kind()), (true, ErrorKind::Unavailable));
    }
}

#[tokio::test(start_paused = true)]
async fn readers_get_a_free_lock_together_without_a_local_window() {
    let store = remote(ROUND_TRIP);
    let lock = store.builder().local_window(Duration::ZERO).build().unwrap().lock("a").shared();
    let (_guards, time) = together(&store, (0..100).map(|_| lock.acquire())).await;
    assert!(time <= 4 * ROUND_TRIP, "{time:?}");
}

/// Each scope has a request of its own, and only eight for one key go to the store at a time.
async fn errors_of_a_hundred_scopes(store: &FakeStore, lock: impl Fn(Lock) -> Lock) -> Vec<ErrorKind> {
    let locks = store.new_client();
    let wait = |_| locks.scope().acquire(lock(locks.lock("a")).wait_at_most(SECOND / 2));
    let (results, _) = store.timed(JoinSet::from_iter((0..100).map(wait)).join_all()).await;
    results.into_iter().filter_map(Result::err).map(|error| error.kind()).collect()
}

#[tokio::test(start_paused = true)]
async fn scopes_that_wait_in_the_client_blame_holders_only_if_there_are_some() {
    let slow = remote(ROUND_TRIP);
    let errors = errors_of_a_hundred_scopes(&slow, |lock| lock.permits(100)).await;
    assert!(errors.len() < 100 && errors.iter().all(|kind| *kind == ErrorKind::Unavailable), "{errors:?}");

    let down = remote(ROUND_TRIP);
    down.fail(ErrorKind::Unavailable, 60 * SECOND);
    assert_eq!(errors_of_a_hundred_scopes(&down, |lock| lock).await, [ErrorKind::Unavailable; 100]);

    let busy = remote(ROUND_TRIP);
    let _guard = busy.healthy_client().lock("a").acquire().await.unwrap();
    assert_eq!(errors_of_a_hundred_scopes(&busy, |lock| lock).await, [ErrorKind::TimedOut; 100]);
}
