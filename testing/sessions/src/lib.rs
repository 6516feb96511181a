//! The tests that the stores with sessions share. Each store's test starts the server, and then checks what is in it.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "these functions are tests")]

pub mod turns;

use dlock_core::backend::{Attempt, LockBackend, Request};
use dlock_core::{Clock, ErrorKind, LockGuard, LockKey, Locks, LostCause};
use futures_util::TryStreamExt;
use std::collections::HashSet;
use std::time::Duration;

/// Waits until `done` returns `true`, for at most 30 seconds.
pub async fn eventually(what: &str, mut done: impl AsyncFnMut() -> bool) {
    let clock = Clock::system();
    let end = clock.now() + Duration::from_secs(30);
    while !done().await {
        assert!(clock.now() < end, "not within 30 seconds: {what}");
        clock.sleep(Duration::from_millis(5)).await;
    }
}

/// Waits until the client knows that its task with this TTL is queued for the lock `k`. The entry is in the store a
/// moment earlier, and an outage in between would fail the task's first request.
pub async fn entry_is_confirmed(locks: &Locks, ttl: Duration) {
    // This task shares the entry, and gets `TimedOut` only if the store has confirmed it (rule T6).
    let lock = locks.lock("k").ttl(ttl).wait_at_most(Duration::from_millis(1));
    let is_busy = async || lock.acquire().await.unwrap_err().kind() == ErrorKind::TimedOut;
    eventually("the client knows that it waits", is_busy).await;
}

/// Drops hundreds of acquire calls of `one` at random moments. After each, `two` must get the lock.
pub async fn dropped_acquires_leave_a_free_lock(one: &Locks, two: &Locks) {
    let clock = Clock::system();
    let mut dropped = 0;
    let rounds = if dlock_fixtures::is_full() { 1_000 } else { 200 };
    for round in 0..rounds {
        // Use two keys, because a lock with permits rejects requests for an exclusive lock.
        let lock_of = |locks: &Locks| if round % 3 == 0 { locks.lock("p").permits(1) } else { locks.lock("k") };
        let lock = lock_of(one);
        let other = lock_of(two);
        let holder = if round % 2 == 0 { other.try_acquire().await.unwrap() } else { None };
        let moment = clock.now() + Duration::from_micros(dlock_fixtures::seeds::random_below(3_000));
        let acquired = clock.timeout_at(moment, lock.acquire()).await;
        dropped += usize::from(acquired.is_none());
        drop(acquired);
        drop(holder);
        // An entry that was left behind would stay until the clean-up of its session, which comes every 30 s.
        let guard = other.wait_at_most(Duration::from_secs(10)).acquire().await.expect("the lock is free");
        guard.release().await.unwrap();
    }
    println!("{dropped} of {rounds} acquires were dropped");
    assert!(dropped > rounds * 3 / 10, "only {dropped} acquires were dropped");
}

/// A session that is still alive must not keep a lock after its `max_hold`.
pub async fn lock_is_free_within_a_ttl_after_max_hold(locks: &Locks, other: &Locks) {
    let clock = Clock::system();
    let ttl = Duration::from_secs(3);
    let guard = locks.lock("k").ttl(ttl).max_hold(ttl / 2).acquire().await.unwrap();
    // Another lock keeps the session alive.
    let other_guard = locks.lock("other").ttl(ttl).acquire().await.unwrap();
    assert_eq!(guard.lost().await, LostCause::MaxHold);
    let lost = clock.now();
    let next = other.lock("k").wait_at_most(Duration::from_secs(30)).acquire().await.unwrap();
    let took = clock.now().since(lost);
    assert!(other_guard.is_valid() && !guard.is_valid() && next.is_valid());
    assert_eq!(guard.release().await.unwrap_err().lost_cause(), Some(LostCause::MaxHold));
    assert!(next.is_valid(), "a late release took the lock from its next holder");
    assert!(took < ttl + Duration::from_secs(2), "[delay] {took:?}");
}

/// `wipe` restarts the server without its data, while `one` holds a lock and `two` waits for it.
pub async fn waiter_gets_the_lock_after_data_loss(one: &Locks, two: &Locks, wipe: impl FnOnce()) {
    const LIMIT: Duration = Duration::from_secs(30);
    let ttl = Duration::from_secs(3);
    let guard = one.lock("k").ttl(ttl).acquire().await.unwrap();
    // Without a time limit, a waiter gives up after an outage of one TTL, and the restart can take longer.
    let waiting = tokio::spawn(two.lock("k").ttl(ttl).wait_at_most(3 * LIMIT).acquire());
    let waiters = async || one.inspect("k").await.unwrap().waiters.unwrap_or_default();
    eventually("the other client waits", async || waiters().await.len() == 1).await;
    entry_is_confirmed(two, ttl).await;
    tokio::task::block_in_place(wipe);
    let lost = tokio::time::timeout(LIMIT, guard.lost()).await.unwrap();
    assert!(matches!(lost, LostCause::SessionEnded | LostCause::Expired | LostCause::Revoked), "{lost}");
    let next = tokio::time::timeout(LIMIT, waiting).await.unwrap().unwrap().unwrap();
    let info = one.inspect("k").await.unwrap();
    assert_eq!((next.is_valid(), &info.holders[0].id), (true, &next.holder()));
    next.release().await.unwrap();
}

/// The `candidates` keep replacing each other as the leader. `observer` must never see an entry without its label.
pub async fn observer_sees_only_whole_entries(observer: &Locks, candidates: &[Locks; 2]) {
    let lead = async |locks: &Locks| loop {
        let leadership = locks.election("k").campaign("address").await.unwrap();
        Clock::system().sleep(Duration::from_millis(1 + dlock_fixtures::seeds::random_below(29))).await;
        leadership.resign().await.unwrap();
    };
    let observe = async {
        let mut leaders = HashSet::new();
        let has_seen_many = async || {
            if let Some(leader) = observer.election("k").leader().await.unwrap() {
                assert!(leader.address == "address" && leader.token.is_some(), "{leader:?}");
                leaders.insert(leader.holder);
            }
            let mut infos: Vec<_> = observer.list("k").try_collect().await.unwrap();
            infos.push(observer.inspect("k").await.unwrap());
            // If all nodes keep vanishing, ZooKeeper reports its last listing without labels, and says so.
            infos.retain(|info| !info.holders.iter().any(|holder| holder.has_left));
            for info in infos {
                assert!(info.holders.iter().all(|holder| holder.label.is_some()), "{info:?}");
                assert!(info.waiters.iter().flatten().all(|waiter| waiter.label.is_some()), "{info:?}");
            }
            leaders.len() >= 15
        };
        eventually("the observer has seen 15 leaders", has_seen_many).await;
    };
    tokio::select! {
        () = lead(&candidates[0]) => {}
        () = lead(&candidates[1]) => {}
        () = observe => {}
    }
}

/// The value of an entry in a format that this version does not know.
pub const NEWER_ENTRY: &str = r#"{"v":3,"label":"new","since":"2027-01-01T00:00:00Z"}"#;

/// An entry with the value [`NEWER_ENTRY`] holds the lock `k`. No call may report this as mere contention.
pub async fn newer_format_is_refused(locks: &Locks) {
    for lock in [locks.lock("k"), locks.lock("k").shared()] {
        let waited = lock.clone().wait_at_most(Duration::from_secs(30)).acquire().await.unwrap_err();
        for error in [waited, lock.try_acquire().await.unwrap_err()] {
            assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("format 3"), "{error}");
        }
    }
    let is_alone = async || locks.inspect("k").await.unwrap().waiters.is_some_and(|waiters| waiters.is_empty());
    eventually("the refused calls leave no entry", is_alone).await;
}

/// Returns the median number of messages for a hand-over. `messages` reads the server's counter.
///
/// A holder begins to watch its own entry after 100 ms (rule V5). So no lock is held while the counter is read, and a
/// round that a busy machine has made too slow does not count.
#[allow(clippy::future_not_send, reason = "a test awaits it")]
pub async fn messages_per_hand_over(clients: [impl LockBackend + Clone; 2], messages: impl Fn() -> u64) -> u64 {
    let clock = Clock::system();
    let request = || Request::new(LockKey::new("a").unwrap());
    let release = async |attempt| {
        let Attempt::Acquired(lease) = attempt else { panic!("the request was not cancelled") };
        lease.release(clock.now() + Duration::from_secs(30)).await.unwrap();
    };
    let cost_of_a_round = async |has_waiter: bool| {
        let before = messages();
        let began = clock.now();
        let held = clients[0].acquire(&request()).await.unwrap();
        if has_waiter {
            let waiter = request();
            let (next, ()) = tokio::join!(clients[1].acquire(&waiter), async {
                while !waiter.was_queued() {
                    clock.sleep(Duration::from_millis(1)).await;
                }
                // Let the waiter start its watch.
                clock.sleep(Duration::from_millis(5)).await;
                release(held).await;
            });
            release(next.unwrap()).await;
        } else {
            release(held).await;
        }
        let is_quick = clock.now().since(began) < Duration::from_millis(100);
        is_quick.then_some(messages() - before)
    };
    let end = clock.now() + Duration::from_secs(60);
    let mut medians = Vec::new();
    for has_waiter in [false, true] {
        let mut costs = Vec::new();
        while costs.len() < 21 {
            assert!(clock.now() < end, "[delay] only {} rounds took less than 100 ms", costs.len());
            costs.extend(cost_of_a_round(has_waiter).await);
        }
        costs.sort_unstable();
        println!("messages per round, with a waiter: {has_waiter}: {costs:?}");
        medians.push(costs[costs.len() / 2]);
    }
    // The round with a waiter has one more release than a hand-over, and the first acquire. Those make up the other
    // round.
    medians[1] - medians[0]
}

/// Lets `other` wait for the lock of `first`, and fails if both holders were valid at the same time.
pub async fn next_holder_begins_after_the_end_of(first: &LockGuard, other: &Locks) {
    let second = other.lock(first.key().as_str()).wait_at_most(Duration::from_secs(90)).acquire().await.unwrap();
    let overlap = first.valid_until().since(Clock::system().now());
    assert!(!first.is_valid(), "two clients hold {}, for another {overlap:?} or more", first.key());
    assert!(second.token() > first.token());
}

/// Fails unless the lock stays valid until after its present deadline.
pub async fn outlives_its_deadline(guard: &LockGuard) {
    Clock::system().sleep_until(guard.valid_until()).await;
    guard.check().unwrap();
}
