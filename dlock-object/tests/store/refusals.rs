//! Tests that an unusable store is reported as an error, not as contention.
#![allow(clippy::unwrap_used)]

use crate::support::proxy::{Action, Proxy};
use dlock_conformance::assert_never_contended;
use dlock_core::{ErrorKind, Locks, Registry, Result};
use dlock_fixtures::{ObjectServer, ObjectServerKind};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Returns a client with the same connection, for calls that have to time out.
fn hasty(locks: &Locks) -> Locks {
    Locks::builder(locks.backend().clone()).op_timeout(Duration::from_millis(500)).build().unwrap()
}

async fn connect(url: &str) -> Result<Locks> {
    Registry::new().with(dlock_object::driver()).connect(url).await
}

async fn expect_refusal(url: &str, kind: ErrorKind, words: &[&str]) {
    let error = connect(url).await.unwrap_err();
    assert_eq!(error.kind(), kind, "{}", error.chain());
    for word in words {
        assert!(error.chain().contains(word), "{word:?} is not in: {}", error.chain());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn store_that_ignores_conditions_is_refused() {
    let server = ObjectServer::start(ObjectServerKind::S3);
    let proxy = Proxy::start(server.port());
    connect(&proxy.url()).await.unwrap();
    for header in ["If-None-Match", "If-Match"] {
        proxy.act(move |_| Action::Ignore(header));
        expect_refusal(&proxy.url(), ErrorKind::Unsupported, &["the bucket locks", header, "two clients"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_server_is_unavailable() {
    let mut server = ObjectServer::start(ObjectServerKind::S3);
    let locks = hasty(&connect(&server.url()).await.unwrap());
    server.kill();
    let error = assert_never_contended(&locks, "killed").await;
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
}

#[tokio::test(flavor = "multi_thread")]
async fn throttling_is_reported_as_such() {
    let server = ObjectServer::start(ObjectServerKind::S3);
    let proxy = Proxy::start(server.port());
    for (status, code) in [(503, "SlowDown"), (429, "TooManyRequests")] {
        proxy.act(|_| Action::Pass);
        let locks = connect(&format!("{}&op_timeout=3s", proxy.url())).await.unwrap();
        proxy.act(move |_| Action::Refuse(status, code));
        let error = assert_never_contended(&hasty(&locks), "throttled").await;
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
        let error = locks.lock("k").try_acquire().await.unwrap_err();
        assert!(error.to_string().contains("throttles"), "{}", error.chain());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redirected_write_does_not_grant_the_lock() {
    let server = ObjectServer::start(ObjectServerKind::S3);
    let proxy = Proxy::start(server.port());
    let locks = connect(&format!("{}&op_timeout=3s", proxy.url())).await.unwrap();
    // The client caches the record of this lock, so its next request is a write.
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    proxy.act(|_| Action::Login);
    let error = locks.lock("k").try_acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_right_to_list_objects_is_reported_by_connect() {
    let server = ObjectServer::start(ObjectServerKind::S3);
    let proxy = Proxy::start(server.port());
    // Without list permission, S3 reports a missing object as "access denied".
    proxy.act(|line| if line.starts_with("GET") { Action::Refuse(403, "AccessDenied") } else { Action::Pass });
    expect_refusal(&proxy.url(), ErrorKind::Unauthorized, &["s3:ListBucket"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_credentials_are_replaced() {
    let server = ObjectServer::start(ObjectServerKind::S3);
    let proxy = Proxy::start(server.port());
    let locks = connect(&proxy.url()).await.unwrap();
    for (status, code) in [(400, "ExpiredToken"), (401, "")] {
        let mut count = 0;
        proxy.act(move |_| {
            count += 1;
            if count == 1 { Action::Refuse(status, code) } else { Action::Pass }
        });
        locks.lock("k").try_acquire().await.unwrap().expect("free").release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn held_lock_does_not_look_free_behind_a_broken_proxy() {
    let server = ObjectServer::start(ObjectServerKind::S3);
    let proxy = Proxy::start(server.port());
    let locks = connect(&proxy.url()).await.unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    proxy.act(|_| Action::Refuse(404, ""));
    assert_eq!(locks.inspect("k").await.unwrap_err().kind(), ErrorKind::Unavailable);
    proxy.act(|_| Action::Pass);
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn debug_output_has_no_credentials() {
    let server = ObjectServer::start(ObjectServerKind::S3);
    let url = server.url();
    let secret = url.split([':', '@']).nth(2).unwrap();
    let locks = connect(&url).await.unwrap();
    assert!(secret.len() > 8 && !format!("{locks:?}").contains(secret), "{locks:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn held_lock_survives_throttling() {
    let server = ObjectServer::start(ObjectServerKind::S3);
    let proxy = Proxy::start(server.port());
    let locks = connect(&format!("{}&ttl=6s", proxy.url())).await.unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    let mut count = 0;
    proxy.act(move |_| {
        count += 1;
        if count % 3 == 0 { Action::Pass } else { Action::Refuse(503, "SlowDown") }
    });
    // The lease expires after 6 s unless it is renewed.
    assert!(tokio::time::timeout(Duration::from_secs(9), guard.lost()).await.is_err(), "the lock was lost");
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_and_five_waiters_need_only_one_write_per_second() {
    let server = ObjectServer::start(ObjectServerKind::S3);
    let proxy = Proxy::start(server.port());
    let url = format!("{}&slow_writes=true&ttl=15s", proxy.url());
    let guard = connect(&url).await.unwrap().lock("k").acquire().await.unwrap();
    let mut last_write = Instant::now();
    proxy.act(move |line| {
        if line.starts_with("PUT /locks/locks/k ") {
            if last_write.elapsed() < Duration::from_secs(1) {
                return Action::Refuse(429, "TooManyRequests");
            }
            last_write = Instant::now();
        }
        Action::Pass
    });
    let mut waiters = JoinSet::new();
    for _ in 0..5 {
        let lock = connect(&url).await.unwrap().lock("k");
        waiters.spawn(async move { lock.acquire().await?.release().await });
    }
    // The lease expires after 15 s unless it is renewed.
    assert!(tokio::time::timeout(Duration::from_secs(20), guard.lost()).await.is_err(), "the lock was lost");
    guard.release().await.unwrap();
    let results = tokio::time::timeout(Duration::from_secs(120), waiters.join_all()).await.unwrap();
    assert!(results.iter().all(Result::is_ok), "{results:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn init_creates_buckets_of_google_and_containers_of_azure() {
    for kind in [ObjectServerKind::Gcs, ObjectServerKind::Azure] {
        let server = ObjectServer::start(kind);
        let url = server.url().replace("locks?", "other?").replace("create=true&", "");
        let registry = Registry::new().with(dlock_object::driver());
        for word in ["created", "found"] {
            let done = registry.init(&url.parse().unwrap()).await.unwrap().unwrap();
            assert!(done.starts_with(word), "{done}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_bucket_is_reported_and_created_by_init() {
    let server = ObjectServer::start(ObjectServerKind::S3);
    let url = server.url().replace("@locks", "@other");
    expect_refusal(&url, ErrorKind::InvalidConfig, &["the bucket other", "does not exist", "dlock init"]).await;
    let registry = Registry::new().with(dlock_object::driver());
    for word in ["created", "found"] {
        let done = registry.init(&url.parse().unwrap()).await.unwrap().unwrap();
        assert!(done.starts_with(word), "{done}");
    }
    connect(&url).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn object_with_a_conflict_that_stays_is_an_error() {
    let server = ObjectServer::start(ObjectServerKind::S3);
    let proxy = Proxy::start(server.port());
    let locks = connect(&format!("{}&op_timeout=3s", proxy.url())).await.unwrap();
    proxy.act(|line| match line.starts_with("PUT") {
        true => Action::Refuse(409, "ExistingObjectIsDirectory"),
        false => Action::Pass,
    });
    let error = locks.lock("k").try_acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unexpected, "{}", error.chain());
    assert!(error.chain().contains("ExistingObjectIsDirectory"), "{}", error.chain());
}
