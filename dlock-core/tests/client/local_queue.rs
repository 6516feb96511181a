//! Tests how the tasks of one client pass a lock to each other (rules T1 to T5).

use crate::stopwatch::timed;
use crate::support::{SECOND, builder, eventually, expect_empty, poll_once, queued};
use dlock_core::memory::Memory;
use dlock_core::{Clock, ErrorKind, FencingToken, Locks, LostCause, Moment};
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

fn client(memory: &Memory, window: Duration) -> Locks {
    builder(memory).local_window(window).build().unwrap()
}

fn two_clients() -> (Memory, Locks, Locks) {
    let memory = Memory::new();
    let one = client(&memory, SECOND / 100);
    let two = client(&memory, SECOND / 100);
    (memory, one, two)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_task_holds_at_a_time_and_tokens_only_grow() {
    let memory = Memory::new();
    let clients = [client(&memory, 10 * SECOND), client(&memory, SECOND / 100), client(&memory, Duration::ZERO)];
    let is_held = Arc::new(AtomicBool::new(false));
    let last_token = Arc::new(AtomicU64::new(0));
    let mut tasks = JoinSet::new();
    let end = Instant::now() + SECOND;
    for task in 0..24 {
        let is_held = is_held.clone();
        let last_token = last_token.clone();
        let locks = clients[task % 3].clone();
        tasks.spawn(async move {
            while Instant::now() < end {
                let guard = locks.lock("a").acquire().await.unwrap();
                assert!(!is_held.swap(true, Ordering::SeqCst), "two tasks hold the lock");
                assert!(last_token.swap(guard.token().0, Ordering::SeqCst) < guard.token().0, "a token did not grow");
                if task % 5 == 0 {
                    tokio::task::yield_now().await;
                }
                assert!(guard.is_valid());
                is_held.store(false, Ordering::SeqCst);
                if task % 2 == 0 { guard.release().await.unwrap() } else { drop(guard) }
            }
        });
    }
    tasks.join_all().await;
    expect_empty(&memory).await;
}

#[tokio::test]
async fn only_waiter_of_a_client_blocks_others_only_briefly_if_it_is_not_polled() {
    let (_memory, one, two) = two_clients();
    let guard = two.lock("a").acquire().await.unwrap();
    let mut not_polled = one.lock("a").acquire();
    assert!(poll_once(&mut not_polled).await.is_none());
    guard.release().await.unwrap();
    // The queue entry of `not_polled` would take 15 s to expire.
    two.lock("a").wait_at_most(10 * SECOND).acquire().await.unwrap().release().await.unwrap();
    not_polled.await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn released_lock_has_no_deadline() {
    let (_memory, one, _) = two_clients();
    let guard = one.lock("a").acquire().await.unwrap();
    let held = guard.held();
    let mut renewed = Box::pin(held.renewed(held.valid_until()));
    assert!(poll_once(&mut renewed).await.is_none());
    guard.release().await.unwrap();
    assert_eq!(held.valid_until(), Moment::MIN);
    assert_eq!(poll_once(&mut renewed).await, Some(Moment::MIN));
}

#[tokio::test]
async fn many_tasks_have_one_entry_in_the_stores_queue() {
    let (memory, one, two) = two_clients();
    let guard = two.lock("a").acquire().await.unwrap();
    let mut tasks = JoinSet::new();
    for _ in 0..20 {
        let lock = one.lock("a");
        tasks.spawn(async move { lock.acquire().await.unwrap().release().await.unwrap() });
    }
    queued(&two, 1).await;
    for _ in 0..100 {
        tokio::task::yield_now().await;
        assert_eq!(two.inspect("a").await.unwrap().waiters.unwrap().len(), 1);
    }
    guard.release().await.unwrap();
    tasks.join_all().await;
    expect_empty(&memory).await;
}

#[tokio::test]
async fn tasks_hand_a_lease_over_with_any_ttl() {
    for ttl in [5 * SECOND, 60 * SECOND, 3600 * SECOND] {
        let memory = Memory::new();
        let one = client(&memory, 30 * SECOND);
        let two = client(&memory, 30 * SECOND);
        let guard = two.lock("a").acquire().await.unwrap();
        let mut tasks = JoinSet::new();
        for _ in 0..20 {
            let lock = one.lock("a").ttl(ttl);
            tasks.spawn(async move {
                let guard = lock.acquire().await.unwrap();
                let holder = guard.holder();
                guard.release().await.unwrap();
                holder
            });
        }
        queued(&two, 1).await;
        guard.release().await.unwrap();
        let leases: HashSet<_> = tasks.join_all().await.into_iter().collect();
        // The first task has its own lease. The other tasks share a second lease.
        assert!(leases.len() <= 2, "{} leases for 20 tasks with a TTL of {ttl:?}", leases.len());
    }
}

#[tokio::test]
async fn a_cancelled_first_task_leaves_its_queue_entry_to_the_next() {
    let (_memory, one, two) = two_clients();
    let guard = two.lock("a").acquire().await.unwrap();
    let first = tokio::spawn(one.lock("a").acquire());
    queued(&two, 1).await;
    let entry = two.inspect("a").await.unwrap().waiters.unwrap()[0].id.clone();
    let second = tokio::spawn(one.lock("a").acquire());
    let other = tokio::spawn(two.lock("a").acquire());
    queued(&two, 2).await;
    first.abort();
    assert!(first.await.unwrap_err().is_cancelled());
    guard.release().await.unwrap();
    let next = second.await.unwrap().unwrap();
    assert_eq!(next.holder(), entry, "the second task uses the queue entry of the first task");
    next.release().await.unwrap();
    other.await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test]
async fn tasks_that_give_up_leave_nothing_in_the_store() {
    let (memory, one, two) = two_clients();
    let guard = two.lock("a").label("the holder").acquire().await.unwrap();
    let limited = |millis| tokio::spawn(one.lock("a").wait_at_most(Duration::from_millis(millis)).acquire());
    for waiting in [limited(2_000), limited(2_020), limited(2_040)] {
        let error = waiting.await.unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
        assert!(error.to_string().contains("the holder"), "{error}");
    }
    assert_eq!(two.inspect("a").await.unwrap().waiters.unwrap().len(), 0);
    guard.release().await.unwrap();
    expect_empty(&memory).await;
}

#[tokio::test]
async fn a_task_that_is_not_polled_delays_others_by_at_most_a_second() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let one = client(&memory, 10 * SECOND);
    let two = client(&memory, 10 * SECOND);
    let guard = one.lock("a").acquire().await.unwrap();
    let mut unpolled = one.lock("a").acquire();
    assert!(poll_once(&mut unpolled).await.is_none());
    let next = tokio::spawn(one.lock("a").acquire());
    let other = tokio::spawn(two.lock("a").acquire());
    queued(&two, 2).await;
    // The release passes the lock to `unpolled`, which does not notice because it is not polled.
    guard.release().await.unwrap();
    let start = clock.now();
    eventually("the other client has the lock", async || {
        clock.advance(SECOND / 50);
        other.is_finished()
    })
    .await;
    let took = clock.now().since(start);
    assert!((SECOND..5 * SECOND).contains(&took), "after {took:?}");
    let other = other.await.unwrap().unwrap();
    // `unpolled` has lost the lock, and now waits for a new lease.
    assert!(poll_once(&mut unpolled).await.is_none());
    other.release().await.unwrap();
    next.await.unwrap().unwrap().release().await.unwrap();
    unpolled.await.unwrap().release().await.unwrap();
    expect_empty(&memory).await;
}

#[tokio::test]
async fn another_client_waits_for_one_window_and_one_hold() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let busy = client(&memory, SECOND / 20);
    let other = client(&memory, SECOND / 20);
    let is_over = Arc::new(AtomicBool::new(false));
    let mut tasks = JoinSet::new();
    for _ in 0..8 {
        let lock = busy.lock("a");
        let is_over = is_over.clone();
        tasks.spawn(async move {
            while !is_over.load(Ordering::SeqCst) {
                let guard = lock.acquire().await.unwrap();
                tokio::task::yield_now().await;
                drop(guard);
            }
        });
    }
    let mut longest = Duration::ZERO;
    for _ in 0..20 {
        let turn = async { other.lock("a").acquire().await.unwrap().release().await.unwrap() };
        let ((), took) = timed(&clock, turn).await;
        longest = longest.max(took);
    }
    is_over.store(true, Ordering::SeqCst);
    timed(&clock, tasks.join_all()).await;
    assert!(longest < SECOND / 4, "another client waited for {longest:?}");
}

#[tokio::test]
async fn an_expired_lease_is_not_handed_over() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    // Use a one-hour `local_window`, so that the lease expires before the window ends.
    let one = client(&memory, 3600 * SECOND);
    let two = client(&memory, SECOND);
    let guard = one.lock("a").acquire().await.unwrap();
    let waiting = [tokio::spawn(one.lock("a").acquire()), tokio::spawn(one.lock("a").acquire())];
    queued(&two, 1).await;
    guard.release().await.unwrap();
    let [first, second] = waiting;
    let first = first.await.unwrap().unwrap();
    clock.advance(31 * SECOND);
    assert!(!first.is_valid());
    let next_holder = two.lock("a").try_acquire().await.unwrap().expect("the lease has expired");
    assert_eq!(first.release().await.unwrap_err().lost_cause(), Some(LostCause::Expired));
    queued(&two, 1).await;
    assert!(!second.is_finished(), "the second task got an expired lease");
    assert!(next_holder.is_valid());
    next_holder.release().await.unwrap();
    second.await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test]
async fn shared_holders_share_a_lease_and_do_not_overtake_a_writer() {
    let (memory, one, two) = two_clients();
    let writer = two.lock("a").acquire().await.unwrap();
    let mut readers = JoinSet::new();
    for _ in 0..10 {
        readers.spawn(one.lock("a").shared().acquire());
    }
    queued(&two, 1).await;
    let floor = writer.token();
    writer.release().await.unwrap();
    let readers: Vec<_> = readers.join_all().await.into_iter().map(Result::unwrap).collect();
    // The first reader has its own lease. The other readers share a second lease.
    assert!(two.inspect("a").await.unwrap().holders.len() <= 2, "each reader has a lease of its own");
    let tokens: HashSet<_> = readers.iter().map(|reader| reader.token()).collect();
    assert_eq!(tokens.len(), 10, "two readers have the same token");
    assert!(readers.iter().all(|reader| reader.fence_floor() == Some(floor) && reader.token() > floor));
    let writer = tokio::spawn(two.lock("a").acquire());
    queued(&two, 1).await;
    let late_reader = tokio::spawn(one.lock("a").shared().acquire());
    queued(&two, 2).await;
    for reader in readers {
        assert!(reader.is_valid());
        reader.release().await.unwrap();
    }
    let writer = writer.await.unwrap().unwrap();
    assert!(!late_reader.is_finished());
    writer.release().await.unwrap();
    late_reader.await.unwrap().unwrap().release().await.unwrap();
    expect_empty(&memory).await;
}

#[tokio::test]
async fn a_reader_that_is_not_polled_does_not_keep_a_shared_lock() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let one = client(&memory, SECOND / 100);
    let two = client(&memory, SECOND / 100);
    let writer = two.lock("a").acquire().await.unwrap();
    let first = tokio::spawn(one.lock("a").shared().acquire());
    queued(&two, 1).await;
    // These two readers arrive while the first reader's request is in flight, so they share the next lease.
    let mut unpolled = one.lock("a").shared().acquire();
    assert!(poll_once(&mut unpolled).await.is_none());
    let reader = tokio::spawn(one.lock("a").shared().acquire());
    tokio::task::yield_now().await;
    writer.release().await.unwrap();
    first.await.unwrap().unwrap().release().await.unwrap();
    let reader = reader.await.unwrap().unwrap();
    clock.advance(2 * SECOND);
    reader.release().await.unwrap();
    assert!(two.lock("a").try_acquire().await.unwrap().is_some(), "the shared lease is still held");
}

#[tokio::test]
async fn a_later_reader_does_not_get_the_request_of_a_reader_that_left() {
    let (_memory, one, two) = two_clients();
    let writer = two.lock("a").acquire().await.unwrap();
    let first = tokio::spawn(one.lock("a").shared().acquire());
    queued(&two, 1).await;
    let entry = two.inspect("a").await.unwrap().waiters.unwrap()[0].id.clone();
    let second = tokio::spawn(one.lock("a").shared().acquire());
    tokio::task::yield_now().await;
    first.abort();
    assert!(first.await.unwrap_err().is_cancelled());
    // The second reader needs its own lease, because it arrived after the first lease was requested (rule T2).
    let has_own_entry =
        async || two.inspect("a").await.unwrap().waiters.unwrap().iter().any(|waiter| waiter.id != entry);
    eventually("the second reader has its own queue entry", has_own_entry).await;
    writer.release().await.unwrap();
    second.await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn no_more_tasks_hold_permits_than_the_limit_allows() {
    let (memory, one, two) = two_clients();
    let holders = Arc::new(AtomicU32::new(0));
    let most = Arc::new(AtomicU32::new(0));
    let mut tasks = JoinSet::new();
    for task in 0..16 {
        let locks = if task % 2 == 0 { &one } else { &two };
        let holders = holders.clone();
        let most = most.clone();
        let lock = locks.lock("a").permits(3);
        tasks.spawn(async move {
            for _ in 0..200 {
                let guard = lock.acquire().await.unwrap();
                most.fetch_max(holders.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                tokio::task::yield_now().await;
                holders.fetch_sub(1, Ordering::SeqCst);
                guard.release().await.unwrap();
            }
        });
    }
    tasks.join_all().await;
    assert_eq!(most.load(Ordering::SeqCst), 3);
    expect_empty(&memory).await;
}

#[tokio::test]
async fn closing_a_client_ends_all_waits() {
    let (memory, one, two) = two_clients();
    let guard = two.lock("a").acquire().await.unwrap();
    let waiting = [tokio::spawn(one.lock("a").acquire()), tokio::spawn(one.lock("a").acquire())];
    queued(&two, 1).await;
    one.close().await.unwrap();
    for task in waiting {
        assert_eq!(task.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    }
    guard.release().await.unwrap();
    expect_empty(&memory).await;
}

#[tokio::test]
async fn closing_a_client_does_not_wait_for_a_task_that_is_not_polled() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let one = client(&memory, SECOND / 100);
    let two = client(&memory, SECOND / 100);
    let guard = two.lock("a").acquire().await.unwrap();
    let mut unpolled = one.lock("a").acquire();
    assert!(poll_once(&mut unpolled).await.is_none());
    let (closed, took) = timed(&clock, one.close()).await;
    closed.unwrap();
    assert!(took < 4 * SECOND, "closing took {took:?}");
    assert_eq!(two.inspect("a").await.unwrap().waiters.unwrap().len(), 0);
    assert_eq!(unpolled.await.unwrap_err().kind(), ErrorKind::Closed);
    guard.release().await.unwrap();
    expect_empty(&memory).await;
}

#[tokio::test]
async fn max_hold_ends_the_hold_of_one_task_and_not_of_the_next() {
    let memory = Memory::new();
    let lock = client(&memory, 10 * SECOND).lock("a").max_hold(2 * SECOND);
    let guard = lock.acquire().await.unwrap();
    let waiting = [tokio::spawn(lock.acquire()), tokio::spawn(lock.acquire())];
    guard.release().await.unwrap();
    let [first, second] = waiting;
    let first = first.await.unwrap().unwrap();
    assert_eq!(first.lost().await, LostCause::MaxHold);
    drop(first);
    let second = second.await.unwrap().unwrap();
    assert!(second.is_valid() && second.token() > FencingToken(0));
    second.release().await.unwrap();
}

#[tokio::test]
async fn a_reader_that_hangs_beyond_its_max_hold_does_not_keep_the_lock() {
    let (_memory, one, two) = two_clients();
    let writer = two.lock("a").acquire().await.unwrap();
    let reader = one.lock("a").shared().ttl(3 * SECOND);
    let limited = reader.clone().max_hold(SECOND / 20);
    let first = tokio::spawn(reader.acquire());
    queued(&two, 1).await;
    // These two readers wait for the same lease.
    let hangs = tokio::spawn(limited.acquire());
    let leaves = tokio::spawn(reader.acquire());
    tokio::task::yield_now().await;
    writer.release().await.unwrap();
    std::mem::forget(hangs.await.unwrap().unwrap());
    drop((first.await.unwrap().unwrap(), leaves.await.unwrap().unwrap()));
    let writer =
        two.lock("a").wait_at_most(30 * SECOND).acquire().await.expect("the reader has reached its `max_hold`");
    writer.release().await.unwrap();
}
