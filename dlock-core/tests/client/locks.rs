//! Tests the application API with the in-memory backend.

use crate::stopwatch::timed;
use crate::support::{SECOND, builder, client, expect_empty, poll_once, queued};
use dlock_core::memory::Memory;
use dlock_core::{Clock, ErrorKind, LockKey, LostCause, StoreUrl};
use futures_util::StreamExt;
use std::pin::pin;
use std::time::Duration;

#[tokio::test]
async fn a_released_lock_goes_to_the_next_waiter() {
    let memory = Memory::new();
    let one = client(&memory);
    let two = client(&memory);
    let guard = one.lock("a").acquire().await.unwrap();
    assert!(two.lock("a").try_acquire().await.unwrap().is_none());
    let waiter = tokio::spawn(two.lock("a").acquire());
    queued(&one, 1).await;
    let token = guard.token();
    guard.release().await.unwrap();
    let next = waiter.await.unwrap().unwrap();
    assert!(next.token() > token);
    // A queue entry expires within 15 s. The lease keeps this expiry time until its first renewal (rule E6).
    assert!(next.is_valid() && next.remaining() > 10 * SECOND);
    drop(next);
    expect_empty(&memory).await;
}

#[tokio::test]
async fn an_unpolled_acquire_sends_nothing_and_a_dropped_one_leaves_nothing() {
    let memory = Memory::new();
    let locks = client(&memory);
    drop(locks.lock("a").acquire());
    assert!(memory.is_empty());
    let guard = locks.lock("a").acquire().await.unwrap();
    let mut waiting = locks.lock("a").acquire();
    assert!(poll_once(&mut waiting).await.is_none());
    assert_eq!(locks.inspect("a").await.unwrap().waiters.unwrap().len(), 1);
    drop(waiting);
    queued(&locks, 0).await;
    guard.release().await.unwrap();
    expect_empty(&memory).await;
}

#[tokio::test]
async fn a_limited_wait_ends_in_time_and_shows_the_holder() {
    let memory = Memory::new();
    let locks = client(&memory);
    let _guard = locks.lock("a").label("the holder").acquire().await.unwrap();
    let error = locks.lock("a").wait_at_most(Duration::from_millis(30)).acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    assert_eq!(error.lock_info().unwrap().holders[0].label.as_deref(), Some("the holder"));
    assert!(error.to_string().contains("\"the holder\""), "{error}");
    assert_eq!(locks.inspect("a").await.unwrap().waiters.unwrap().len(), 0);
}

#[tokio::test]
async fn a_lock_is_renewed_until_its_release() {
    let memory = Memory::new();
    let locks = client(&memory);
    let guard = locks.lock("a").ttl(3 * SECOND).acquire().await.unwrap();
    let mut until = guard.valid_until();
    for _ in 0..4 {
        until = guard.renewed(until).await;
    }
    assert!(guard.is_valid());
    guard.release().await.unwrap();
}

#[tokio::test]
async fn a_holder_that_was_stopped_notices_at_once_that_it_lost_the_lock() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let one = client(&memory);
    let two = client(&memory);
    let guard = one.lock("a").acquire().await.unwrap();
    let held = guard.held();
    let lost = tokio::spawn(held.lost());
    clock.advance(31 * SECOND);
    assert!(!held.is_valid());
    assert_eq!(lost.await.unwrap(), LostCause::Expired);
    let next = two.lock("a").try_acquire().await.unwrap().expect("the lock is free");
    let error = guard.release().await.unwrap_err();
    assert_eq!((error.kind(), error.lost_cause()), (ErrorKind::LeaseLost, Some(LostCause::Expired)));
    assert!(next.is_valid());
    next.release().await.unwrap();
}

#[tokio::test]
async fn a_broken_lock_is_lost_at_its_next_renewal() {
    let memory = Memory::new();
    let one = client(&memory);
    let two = client(&memory);
    let guard = one.lock("a").ttl(3 * SECOND).acquire().await.unwrap();
    assert!(two.break_lock("a", &guard.holder()).await.unwrap());
    assert!(!two.break_lock("a", &guard.holder()).await.unwrap());
    let next = two.lock("a").try_acquire().await.unwrap().expect("the lock is free");
    assert_eq!(guard.lost().await, LostCause::Revoked);
    assert_eq!(guard.release().await.unwrap_err().lost_cause(), Some(LostCause::Revoked));
    next.release().await.unwrap();
}

#[tokio::test]
async fn margin_and_max_hold_end_a_lock_early() {
    let clock = Clock::manual();
    let locks = client(&Memory::with_clock(clock.clone()));
    let with_margin = locks.lock("a").margin(10 * SECOND).acquire().await.unwrap();
    let capped = locks.lock("b").max_hold(5 * SECOND).acquire().await.unwrap();
    clock.advance(5 * SECOND);
    assert_eq!(capped.lost().await, LostCause::MaxHold);
    assert!(with_margin.is_valid());
    clock.advance(15 * SECOND);
    assert_eq!(with_margin.lost().await, LostCause::Expired);
    assert_eq!(locks.lock("c").margin(11 * SECOND).acquire().await.unwrap_err().kind(), ErrorKind::InvalidConfig);
}

#[tokio::test]
async fn run_returns_the_result_or_the_loss_of_the_lock() {
    let clock = Clock::manual();
    let locks = client(&Memory::with_clock(clock.clone()));
    let lock = locks.lock("a");
    let seven = tokio::spawn(lock.run(|held| async move { if held.is_valid() { 7 } else { 0 } }));
    assert_eq!(seven.await.unwrap().unwrap(), 7);
    let late = lock.run(async |_held| clock.advance(31 * SECOND)).await.unwrap_err();
    assert_eq!(late.kind(), ErrorKind::LeaseLost);
    let dropped = lock.run(async |_held| {
        clock.advance(31 * SECOND);
        std::future::pending::<()>().await;
    });
    assert_eq!(dropped.await.unwrap_err().lost_cause(), Some(LostCause::Expired));
}

#[tokio::test]
async fn list_shows_the_other_locks_if_a_record_is_corrupt() {
    let memory = Memory::new();
    let locks = client(&memory);
    let _held = [locks.lock("a").acquire().await.unwrap(), locks.lock("z").acquire().await.unwrap()];
    memory.store().put_bytes(&LockKey::new("b").unwrap(), b"{ not a record");
    memory.store().put_bytes(&LockKey::new("c").unwrap(), br#"{"v":2,"of":"a newer version"}"#);
    let listed: Vec<_> = locks.list("").collect().await;
    let shown = listed
        .iter()
        .map(|one| one.as_ref().map_or_else(|error| format!("{:?}", error.kind()), |info| info.key.to_string()));
    let mut shown: Vec<_> = shown.collect();
    shown.sort();
    assert_eq!(shown, ["Corrupt", "Unsupported", "a", "z"]);
    locks.close().await.unwrap();
    let after: Vec<_> = locks.list("").collect().await;
    assert!(matches!(&after[..], [Err(error)] if error.kind() == ErrorKind::Closed));
}

#[test]
fn a_waiting_call_ends_with_the_runtime_of_its_client() {
    let runtime = || tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let clients = runtime();
    let callers = runtime();
    let memory = Memory::new();
    let _holder = callers.block_on(async { client(&memory).lock("a").acquire().await.unwrap() });
    let waiter = clients.block_on(async { client(&memory) });
    let (waits, is_waiting) = std::sync::mpsc::channel();
    let waiting = callers.spawn(async move {
        let mut acquire = waiter.lock("a").acquire();
        assert!(poll_once(&mut acquire).await.is_none());
        waits.send(()).unwrap();
        acquire.await.map(drop)
    });
    is_waiting.recv_timeout(60 * SECOND).unwrap();
    drop(clients);
    let ended = callers.block_on(async { tokio::time::timeout(30 * SECOND, waiting).await.unwrap().unwrap() });
    assert_eq!(ended.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test]
async fn try_run_runs_the_body_if_the_lock_is_free() {
    let memory = Memory::new();
    let one = client(&memory);
    let two = client(&memory);
    let ran = one.lock("a").try_run(async |held| {
        held.check().unwrap();
        let other = two.lock("a").try_run(async |_held| panic!("two bodies run at the same time")).await;
        (held, other.unwrap().is_none())
    });
    let (held, was_alone) = ran.await.unwrap().unwrap();
    assert!(was_alone);
    assert_eq!(held.check().unwrap_err().lost_cause(), Some(LostCause::Released));
    assert_eq!(two.lock("a").try_run(async |_held| 7).await.unwrap(), Some(7));
}

#[tokio::test]
async fn a_closed_client_has_no_locks_and_acquires_none() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let locks = client(&memory);
    let guard = locks.lock("a").acquire().await.unwrap();
    let mut waiting = pin!(locks.lock("a").acquire());
    assert!(poll_once(&mut waiting).await.is_none());
    let ((closed, refused), took) = timed(&clock, async { tokio::join!(locks.close(), waiting) }).await;
    closed.unwrap();
    assert!(took < 4 * SECOND, "closing waited for a call that had ended");
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Closed);
    assert!(!guard.is_valid());
    assert_eq!(guard.lost().await, LostCause::Released);
    assert_eq!(locks.lock("a").try_acquire().await.unwrap_err().kind(), ErrorKind::Closed);
    drop(guard);
    expect_empty(&memory).await;
}

#[test]
fn a_guard_can_be_used_after_the_end_of_its_runtime() {
    let memory = Memory::new();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let locks = runtime.block_on(async { client(&memory) });
    let guard = runtime.block_on(locks.lock("a").ttl(Duration::from_millis(100)).acquire()).unwrap();
    let long = runtime.block_on(locks.lock("c").acquire()).unwrap();
    drop(runtime);
    let other = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    assert_eq!(other.block_on(guard.lost()), LostCause::Expired);
    assert_eq!(other.block_on(locks.lock("b").acquire()).unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(other.block_on(guard.release()).unwrap_err().kind(), ErrorKind::LeaseLost);
    assert_eq!(other.block_on(long.release()).unwrap_err().kind(), ErrorKind::Closed);
    other.block_on(locks.close()).unwrap();
}

#[tokio::test]
async fn prefixes_separate_locks_and_acquire_reports_wrong_settings() {
    let memory = Memory::new();
    let build = |prefix: &str| builder(&memory).prefix(prefix).build();
    let a = build("a").unwrap();
    let b = build("b").unwrap();
    let _one = a.lock("k").acquire().await.unwrap();
    let two = b.lock("k").try_acquire().await.unwrap().expect("a lock with another prefix is free");
    assert_eq!((two.key().as_str(), b.inspect("k").await.unwrap().key.as_str()), ("b/k", "k"));
    assert!(build("a/b").is_err() && build(&"x".repeat(65)).is_err());
    for (lock, kind) in [
        (a.lock(""), ErrorKind::InvalidKey),
        (a.lock("x".repeat(256)), ErrorKind::InvalidKey),
        (a.lock("k").ttl(Duration::ZERO), ErrorKind::InvalidConfig),
        (a.lock("k").permits(0), ErrorKind::InvalidConfig),
        (a.lock("k").permits(2), ErrorKind::InvalidConfig),
    ] {
        assert_eq!(lock.try_acquire().await.unwrap_err().kind(), kind);
    }
}

#[tokio::test]
async fn a_registry_connects_by_url_and_explains_wrong_urls() {
    let registry = dlock_core::Registry::new().with_missing(&["redis"], "redis");
    let locks = registry.connect("memory:registry?ttl=5s&prefix=p").await.unwrap();
    let guard = locks.lock("a").acquire().await.unwrap();
    assert_eq!((guard.ttl(), guard.key().as_str()), (5 * SECOND, "p/a"));
    for (url, part) in [
        ("memory:?tll=5s", "tll"),
        ("memory:?ttl=five", "ttl"),
        ("redis://h", "feature"),
        ("ftp://h", "memory"),
        ("memory://host", "host"),
    ] {
        let error = registry.connect(url).await.unwrap_err();
        assert!(error.to_string().contains(part), "{error}");
    }
    assert!("no url".parse::<StoreUrl>().is_err());
}

#[tokio::test]
async fn at_least_does_not_keep_a_lock_whose_work_has_overrun_max_hold() {
    for (work, is_kept) in [(SECOND / 2, true), (2 * SECOND, false)] {
        let locks = client(&Memory::with_clock(Clock::manual()));
        let guard = locks.lock("a").at_least(60 * SECOND).max_hold(SECOND).acquire().await.unwrap();
        locks.clock().advance(work);
        assert_eq!(guard.release().await.is_ok(), is_kept);
        assert_eq!(locks.inspect("a").await.unwrap().is_held(), is_kept);
    }
}

#[tokio::test]
async fn shared_and_permit_locks_have_several_holders() {
    let memory = Memory::new();
    let locks = client(&memory);
    let one = locks.lock("s").shared().acquire().await.unwrap();
    let two = locks.lock("s").shared().acquire().await.unwrap();
    assert!(locks.lock("s").try_acquire().await.unwrap().is_none());
    assert!(one.fence_floor() < Some(one.token()));
    drop((one, two));
    let writer = locks.lock("s").acquire().await.unwrap();
    assert_eq!(writer.fence_floor(), Some(writer.token()));
    let permits =
        [locks.lock("p").permits(2).acquire().await.unwrap(), locks.lock("p").permits(2).acquire().await.unwrap()];
    assert!(locks.lock("p").permits(2).try_acquire().await.unwrap().is_none());
    drop(permits);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_cancelled_acquires_leave_nothing_in_the_store() {
    let memory = Memory::new();
    let one = client(&memory);
    let two = client(&memory);
    let mut cancelled = 0;
    for round in 0..1_000 {
        let holder = if round % 2 == 0 { two.lock("k").try_acquire().await.unwrap() } else { None };
        let mut acquire = one.lock("k").acquire();
        let mut acquired = None;
        for _ in 0..round % 5 {
            acquired = poll_once(&mut acquire).await;
            if acquired.is_some() {
                break;
            }
            tokio::task::yield_now().await;
        }
        cancelled += usize::from(acquired.is_none());
        drop((acquired, acquire));
        drop(holder);
        let next = two.lock("k").wait_at_most(10 * SECOND).acquire().await.expect("the key is free");
        next.release().await.unwrap();
    }
    assert!(cancelled > 300, "only {cancelled} calls were cancelled");
    expect_empty(&memory).await;
}
