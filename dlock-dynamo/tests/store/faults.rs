//! Tests throttling, lost replies, late and duplicate requests, and clocks that jump.
#![allow(clippy::unwrap_used)]

use crate::support::proxy::{Action, Proxy, Request as Sent};
use crate::support::{is_in_use, items, raw};
use dlock_core::backend::{Attempt, Request};
use dlock_core::{Clock, Effect, ErrorKind, LockKey, Locks, Registry, Ttl};
use dlock_fixtures::DynamoServer;
use futures_util::TryStreamExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

async fn connect(url: &str) -> Locks {
    Registry::new().with(dlock_dynamo::driver()).connect(url).await.unwrap()
}

/// Returns a server, a proxy and two clients. The first client uses the proxy, and the second connects directly.
async fn set_up(parameters: &str) -> (DynamoServer, Proxy, Locks, Locks) {
    let server = DynamoServer::start();
    let direct = connect(&format!("{}&create=true&poll=50ms", server.url())).await;
    let proxy = Proxy::start(server.port());
    let through = connect(&format!("{}&poll=50ms{parameters}", proxy.url())).await;
    proxy.take_log();
    (server, proxy, through, direct)
}

/// Applies `action` to the next `times` writes.
fn writes(times: usize, action: Action) -> impl FnMut(&Sent) -> Action + Send {
    let mut left = times;
    move |request| {
        if request.operation != "PutItem" || left == 0 {
            return Action::Pass;
        }
        left -= 1;
        action.clone()
    }
}

#[tokio::test]
async fn throttled_requests_are_repeated_and_not_reported_as_contention() {
    let (_server, proxy, locks, direct) = set_up("").await;
    for code in ["ThrottlingException", "ProvisionedThroughputExceededException", "RequestLimitExceeded"] {
        let mut count = 0;
        proxy.act(move |_| {
            count += 1;
            if count % 3 == 0 { Action::Pass } else { Action::Refuse(400, code) }
        });
        let guard = locks.lock("k").try_acquire().await.unwrap().expect("the lock is free");
        assert!(direct.lock("k").try_acquire().await.unwrap().is_none());
        guard.release().await.unwrap();
    }
    assert!(proxy.take_log().len() > 12);
}

#[tokio::test]
async fn scans_and_reads_are_repeated_after_an_internal_error() {
    let (_server, proxy, locks, direct) = set_up("&op_timeout=30s").await;
    let _guard = direct.lock("k").acquire().await.unwrap();
    let _ran = direct.job("report").once_for("1").run(async |_| Ok::<_, dlock_core::Error>(())).await.unwrap();
    let mut fails = false;
    proxy.act(move |_| {
        fails = !fails;
        if fails { Action::Refuse(500, "InternalServerError") } else { Action::Pass }
    });
    assert_eq!(locks.list("").try_collect::<Vec<_>>().await.unwrap().len(), 1);
    assert_eq!(locks.jobs("").try_collect::<Vec<_>>().await.unwrap().len(), 1);
    assert!(locks.inspect("k").await.unwrap().is_held());
}

/// The service sends this error now and then, although the credentials are valid.
#[tokio::test]
async fn job_that_ends_during_refusals_runs_once() {
    let (_server, proxy, locks, direct) = set_up("&op_timeout=30s").await;
    let work = async |_| {
        let mut refusals = std::iter::repeat_n(Action::Refuse(400, "UnrecognizedClientException"), 2);
        proxy.act(move |_| refusals.next().unwrap_or(Action::Pass));
        Ok::<_, dlock_core::Error>(())
    };
    let _ran = locks.job("migration").once_for("v1").run(work).await.unwrap();
    assert!(direct.job("migration").once_for("v1").done().await.unwrap().is_some());
}

#[tokio::test]
async fn permanent_throttling_is_reported_in_time_and_changes_nothing() {
    let (_server, proxy, locks, direct) = set_up("&op_timeout=3s").await;
    proxy.act(|_| Action::Refuse(400, "ThrottlingException"));
    let clock = Clock::system();
    let begun = clock.now();
    let error = locks.lock("k").try_acquire().await.unwrap_err();
    assert_eq!((error.kind(), error.effect()), (ErrorKind::Unavailable, Effect::NotApplied), "{}", error.chain());
    assert!(error.to_string().contains("throttles"), "{error}");
    let took = clock.now().since(begun);
    assert!(took < Duration::from_secs(5), "[delay] {took:?}");
    direct.lock("k").try_acquire().await.unwrap().expect("free").release().await.unwrap();
    // The error must mention the throttling, not a timeout.
    let url = proxy.url().parse().unwrap();
    proxy.act(|_| Action::Pass);
    let backend = Registry::new().with(dlock_dynamo::driver()).connect_backend(&url).await.unwrap();
    proxy.act(|_| Action::Refuse(400, "ThrottlingException"));
    let request = Request::new(LockKey::new("k").unwrap()).with_op_timeout(Duration::from_secs(3));
    let error = backend.try_acquire(&request).await.unwrap_err();
    assert!(error.to_string().contains("throttles"), "{error}");
}

#[tokio::test]
async fn a_lease_survives_throttling_that_is_shorter_than_its_ttl() {
    let (_server, proxy, locks, direct) = set_up("").await;
    let guard = locks.lock("k").ttl(Duration::from_secs(9)).acquire().await.unwrap();
    proxy.act(|_| Action::Refuse(400, "ThrottlingException"));
    let clock = Clock::system();
    clock.sleep(Duration::from_secs(4)).await;
    proxy.act(|_| Action::Pass);
    clock.sleep(Duration::from_secs(6)).await;
    assert!(guard.is_valid());
    assert!(direct.lock("k").try_acquire().await.unwrap().is_none());
    guard.release().await.unwrap();
}

#[tokio::test]
async fn acquire_renew_and_release_are_one_write_each() {
    let (_server, proxy, locks, _direct) = set_up("").await;
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    proxy.take_log();
    let guard = locks.lock("k").ttl(Duration::from_secs(6)).acquire().await.unwrap();
    assert_eq!(operations(&proxy), ["PutItem"]);
    let before = guard.valid_until();
    guard.renewed(before).await;
    assert_eq!(operations(&proxy), ["PutItem"]);
    guard.release().await.unwrap();
    assert_eq!(operations(&proxy), ["PutItem"]);
    let fresh = locks.lock("another").acquire().await.unwrap();
    assert_eq!(operations(&proxy), ["PutItem"]);
    fresh.release().await.unwrap();
}

fn operations(proxy: &Proxy) -> Vec<String> {
    proxy.take_log().into_iter().map(|request| request.operation).collect()
}

#[tokio::test]
async fn a_duplicate_write_is_not_a_conflict() {
    let (_server, proxy, locks, direct) = set_up("").await;
    proxy.act(writes(usize::MAX, Action::Twice));
    for _ in 0..3 {
        let guard = locks.lock("k").try_acquire().await.unwrap().expect("the lock is free");
        assert!(direct.lock("k").try_acquire().await.unwrap().is_none());
        guard.release().await.expect("the lock was not lost");
        direct.lock("k").try_acquire().await.unwrap().expect("free").release().await.unwrap();
    }
}

#[tokio::test]
async fn lost_replies_neither_lose_locks_nor_leave_locks_behind() {
    let (server, proxy, locks, direct) = set_up("").await;
    for action in [Action::LoseReply, Action::Reset, Action::Refuse(500, "InternalServerError")] {
        proxy.act(writes(1, action.clone()));
        let guard = locks.lock("k").ttl(Duration::from_secs(6)).acquire().await.unwrap();
        assert!(direct.lock("k").try_acquire().await.unwrap().is_none(), "{action:?}");
        proxy.act(writes(1, action.clone()));
        let before = guard.valid_until();
        guard.renewed(before).await;
        assert!(guard.is_valid(), "{action:?}");
        proxy.act(writes(1, action.clone()));
        guard.release().await.expect("the lock was not lost");
        let free = async {
            // The client may still be retrying the release in the background.
            direct.lock("k").wait_at_most(Duration::from_secs(30)).acquire().await.unwrap().release().await.unwrap();
        };
        free.await;
    }
    let clock = Clock::system();
    let end = clock.now() + Duration::from_secs(30);
    while items(&raw(&server.endpoint()), "").await.iter().any(is_in_use) {
        assert!(clock.now() < end, "a lock is still in use");
        clock.sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn an_acquire_that_arrives_after_its_withdrawal_takes_nothing() {
    let (server, proxy, locks, direct) = set_up("&op_timeout=3s").await;
    // The lock `new` has no item yet.
    for key in ["new", "known"] {
        if key == "known" {
            locks.lock(key).acquire().await.unwrap().release().await.unwrap();
        }
        let late = Arc::new(Notify::new());
        let count = Arc::new(AtomicUsize::new(0));
        proxy.act({
            let late = late.clone();
            let count = count.clone();
            move |request| {
                let first = request.operation == "PutItem" && count.fetch_add(1, Ordering::SeqCst) == 0;
                // Delay only the first write, and let the client's retry through.
                if first { Action::Later(late.clone()) } else { Action::Pass }
            }
        });
        let acquire = locks.lock(key).acquire();
        if let Ok(guard) = acquire.await {
            guard.release().await.unwrap();
        }
        let client = raw(&server.endpoint());
        let clock = Clock::system();
        let end = clock.now() + Duration::from_secs(20);
        // When the lock is free again, only the delayed request is still in flight.
        while count.load(Ordering::SeqCst) < 2 || items(&client, key).await.iter().any(is_in_use) {
            assert!(clock.now() < end, "the lock is still in use");
            clock.sleep(Duration::from_millis(5)).await;
        }
        late.notify_one();
        // The server needs a moment to carry out the request.
        tokio::task::yield_now().await;
        clock.sleep(Duration::from_millis(100)).await;
        assert!(
            !items(&client, key).await.iter().any(is_in_use),
            "{key}: a late request took the lock, although its caller had given up"
        );
        direct.lock(key).try_acquire().await.unwrap().expect("free").release().await.unwrap();
    }
}

#[tokio::test]
async fn a_clock_jump_does_not_shorten_leases() {
    for jump in [100, -100] {
        let (_server, proxy, locks, _direct) = set_up("").await;
        let other = connect(&format!("{}&poll=50ms", proxy.url())).await;
        let guard = locks.lock("k").ttl(Duration::from_secs(6)).acquire().await.unwrap();
        assert!(other.lock("k").try_acquire().await.unwrap().is_none());
        proxy.set_ahead(jump);
        let waiting = tokio::spawn(other.lock("k").acquire());
        let clock = Clock::system();
        let until = clock.now() + Duration::from_secs(8);
        while clock.now() < until {
            assert!(guard.is_valid(), "by {jump} s: {:?}", guard.lost_cause());
            assert!(!waiting.is_finished(), "by {jump} s: two clients hold the lock");
            clock.sleep(Duration::from_millis(50)).await;
        }
        let token = guard.token();
        guard.release().await.unwrap();
        let next = tokio::time::timeout(Duration::from_secs(30), waiting)
            .await
            .expect("the lock becomes free")
            .unwrap()
            .unwrap();
        assert!(next.token() > token, "by {jump} s: the token went back");
        next.release().await.unwrap();
    }
}

#[tokio::test]
async fn a_crashed_holders_lock_becomes_free_after_a_clock_jump() {
    for jump in [100, -100] {
        let (_server, proxy, other, _direct) = set_up("").await;
        let ttl = Duration::from_secs(3);
        // This lease is never renewed, as if its holder had crashed.
        let url = proxy.url().parse().unwrap();
        let crashed = Registry::new().with(dlock_dynamo::driver()).connect_backend(&url).await.unwrap();
        let request = Request::new(LockKey::new("k").unwrap()).with_ttl(Ttl::new(ttl).unwrap());
        let attempt = crashed.try_acquire(&request).await.unwrap();
        let Attempt::Acquired(lease) = attempt else { panic!("the lock is free") };
        let until = lease.deadline().at();
        assert!(other.lock("k").try_acquire().await.unwrap().is_none());
        proxy.set_ahead(jump);
        let clock = Clock::system();
        let next = tokio::time::timeout(Duration::from_secs(60), other.lock("k").acquire()).await;
        let next = next.unwrap_or_else(|_| panic!("by {jump} s: the lock does not become free")).unwrap();
        println!("by {jump} s: free {:?} after the end of the lease", clock.now().since(until));
        next.release().await.unwrap();
    }
}

#[tokio::test]
async fn a_machine_with_a_wrong_clock_signs_with_the_services_time() {
    let (_server, proxy, locks, _direct) = set_up("").await;
    proxy.set_ahead(3_600);
    let mut refused = 0;
    proxy.act(move |_| {
        refused += 1;
        if refused == 1 { Action::Refuse(400, "InvalidSignatureException") } else { Action::Pass }
    });
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    let signed: Vec<_> = proxy.take_log().into_iter().map(|request| request.signed).collect();
    let hour = |at: &str| -> u32 { at[9..11].parse().unwrap() };
    assert_eq!((hour(&signed[0]) + 1) % 24, hour(&signed[1]) % 24, "{signed:?}");
    // With a wrong secret key, the client must not retry forever.
    proxy.act(|_| Action::Refuse(400, "InvalidSignatureException"));
    let error = locks.lock("k").try_acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthorized);
    assert!(error.to_string().contains("clock"), "{error}");
    assert!(proxy.take_log().len() <= 2);
}

/// Reads a time such as `20260131T235959Z`, and returns its seconds since 1970.
fn seconds_of(signed: &str) -> i64 {
    use aws_sdk_dynamodb::primitives::{DateTime, DateTimeFormat};
    let mut text = signed.to_owned();
    for (at, separator) in [(13, ':'), (11, ':'), (6, '-'), (4, '-')] {
        text.insert(at, separator);
    }
    DateTime::from_str(&text, DateTimeFormat::DateTime).unwrap().secs()
}

#[tokio::test]
async fn service_that_checks_each_signature_refuses_a_wrong_clock_only_once() {
    let (server, ..) = set_up("").await;
    for service_ahead in [-3_600, 3_600, -20 * 60, 86_400] {
        let proxy = Proxy::start(server.port());
        proxy.set_ahead(service_ahead);
        let refusals = Arc::new(AtomicUsize::new(0));
        let counted = refusals.clone();
        proxy.act(move |request| {
            let now = aws_sdk_dynamodb::primitives::DateTime::from(std::time::SystemTime::now()).secs();
            if (seconds_of(&request.signed) - now - service_ahead).abs() <= 5 * 60 {
                return Action::Pass;
            }
            counted.fetch_add(1, Ordering::SeqCst);
            Action::Refuse(400, "InvalidSignatureException")
        });
        let locks = connect(&format!("{}&op_timeout=30s", proxy.url())).await;
        for _ in 0..3 {
            locks.lock(format!("k{service_ahead}")).run(async |_| {}).await.unwrap();
        }
        assert_eq!(refusals.load(Ordering::SeqCst), 1, "the service is {service_ahead} s ahead");
    }
}

#[tokio::test]
async fn advice_fits_the_reason_of_a_refusal() {
    let (_server, proxy, _, _) = set_up("").await;
    let hot_key = r#""message":"Throughput exceeds the current capacity. Check if you have a hot key""#;
    let key_range = r#""ThrottlingReasons":[{"reason":"TableWriteKeyRangeThroughputExceeded"}]"#;
    let maximum = r#""throttlingReasons":[{"reason":"TableWriteMaxOnDemandThroughputExceeded"}]"#;
    let too_large = r#""message":"Item size has exceeded the maximum allowed size""#;
    let other_keys = r#""message":"The provided key element does not match the schema""#;
    let nothing = r#""message":"refused""#;
    let backend = Registry::new().with(dlock_dynamo::driver());
    let backend = backend.connect_backend(&proxy.url().parse().unwrap()).await.unwrap();
    for (code, fields, advice) in [
        ("ThrottlingException", hot_key, "one key is too busy"),
        ("ProvisionedThroughputExceededException", key_range, "one key is too busy"),
        ("ProvisionedThroughputExceededException", nothing, "otherwise raise the table's capacity"),
        ("ThrottlingException", maximum, "maximum on-demand throughput"),
        ("RequestLimitExceeded", nothing, "account's throughput quota"),
        ("TransactionConflictException", nothing, "another transaction"),
        ("ValidationException", too_large, "rejected the request as invalid"),
        ("ValidationException", other_keys, "expected keys"),
    ] {
        proxy.act(move |_| Action::RefuseWith(code, fields));
        let request = Request::new(LockKey::new("k").unwrap()).with_op_timeout(Duration::from_millis(500));
        let error = backend.try_acquire(&request).await.unwrap_err().to_string();
        assert!(error.contains(advice), "{code} {fields}: {error}");
    }
}
