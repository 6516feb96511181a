//! Tests throttling, missing permissions, and servers that do not support conditional writes.
#![allow(clippy::unwrap_used)]

mod support;

use dlock_conformance::assert_never_contended;
use dlock_core::{Clock, Effect, ErrorKind, LockInfo, Locks, Registry, Result};
use dlock_fixtures::{FirestoreServer, HttpProxy};
use futures_util::TryStreamExt;
use serde_json::json;
use std::time::Duration;

/// Returns a client with the same connection, for calls that have to time out.
fn hasty(locks: &Locks) -> Locks {
    Locks::builder(locks.backend().clone()).op_timeout(Duration::from_millis(500)).build().unwrap()
}

async fn connect(url: &str) -> Result<Locks> {
    Registry::new().with(dlock_firestore::driver()).connect(url).await
}

/// Returns a server, a proxy, and a client that uses the proxy.
async fn set_up(parameters: &str) -> (FirestoreServer, HttpProxy, Locks) {
    let server = FirestoreServer::start();
    let proxy = HttpProxy::start(server.port());
    let locks = connect(&format!("{}&poll=50ms{parameters}", FirestoreServer::url_at(&proxy.address()))).await.unwrap();
    proxy.take_log();
    (server, proxy, locks)
}

fn refusal(code: u16, status: &str) -> Option<(u16, String)> {
    let error = json!({ "error": { "code": code, "message": "refused by the test", "status": status } });
    Some((code, error.to_string()))
}

/// Returns the API methods that clients have used since this function was last called.
fn methods(proxy: &HttpProxy) -> Vec<String> {
    let log = proxy.take_log();
    log.iter().map(|line| line.split([':', ' ']).rev().nth(1).unwrap().to_owned()).collect()
}

#[tokio::test]
async fn throttled_requests_are_repeated_and_not_reported_as_contention() {
    // The proxy asks for a pause of a second after each refusal.
    let (server, proxy, locks) = set_up("&op_timeout=30s").await;
    let direct = connect(&server.url()).await.unwrap();
    for (code, status) in [(429, "RESOURCE_EXHAUSTED"), (409, "ABORTED")] {
        let mut count = 0;
        proxy.refuse(move |_| {
            count += 1;
            if count % 3 == 0 { None } else { refusal(code, status) }
        });
        let guard = locks.lock("k").try_acquire().await.unwrap().expect("the lock is free");
        assert!(direct.lock("k").try_acquire().await.unwrap().is_none());
        guard.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn permanent_throttling_is_reported_in_time_and_changes_nothing() {
    let (server, proxy, locks) = set_up("&op_timeout=3s").await;
    proxy.refuse(|_| refusal(429, "RESOURCE_EXHAUSTED"));
    let clock = Clock::system();
    let begun = clock.now();
    let error = locks.lock("k").try_acquire().await.unwrap_err();
    assert_eq!((error.kind(), error.effect()), (ErrorKind::Unavailable, Effect::NotApplied), "{}", error.chain());
    assert!(error.to_string().contains("throttles"), "{error}");
    assert!(clock.now().since(begun) < Duration::from_secs(5), "[delay] the call took too long");
    assert_eq!(assert_never_contended(&hasty(&locks), "throttled").await.kind(), ErrorKind::Unavailable);
    let direct = connect(&server.url()).await.unwrap();
    direct.lock("k").try_acquire().await.unwrap().expect("free").release().await.unwrap();
}

#[tokio::test]
async fn acquire_renew_and_release_are_one_write_each() {
    let (_server, proxy, locks) = set_up("").await;
    let first = locks.lock("k").acquire().await.unwrap();
    assert_eq!(methods(&proxy), ["batchGet", "commit"], "the first request reads the clock");
    first.release().await.unwrap();
    assert_eq!(methods(&proxy), ["commit"]);
    let guard = locks.lock("k").ttl(Duration::from_secs(6)).acquire().await.unwrap();
    assert_eq!(methods(&proxy), ["commit"]);
    guard.renewed(guard.valid_until()).await;
    assert_eq!(methods(&proxy), ["commit"]);
    guard.release().await.unwrap();
    assert_eq!(methods(&proxy), ["commit"]);
}

#[tokio::test]
async fn lock_of_another_client_costs_the_documented_requests() {
    let (server, proxy, locks) = set_up("").await;
    let other = connect(&server.url()).await.unwrap();
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    let held = other.lock("k").acquire().await.unwrap();
    proxy.take_log();
    assert!(locks.lock("k").try_acquire().await.unwrap().is_none());
    assert_eq!(methods(&proxy), ["commit", "batchGet"]);
    held.release().await.unwrap();
    locks.lock("k").try_acquire().await.unwrap().expect("free").release().await.unwrap();
    assert_eq!(methods(&proxy), ["batchGet", "commit", "commit"]);
    locks.inspect("k").await.unwrap();
    assert_eq!(methods(&proxy), ["batchGet"]);
}

#[tokio::test]
async fn server_that_ignores_conditions_is_refused() {
    let server = FirestoreServer::start();
    let proxy = HttpProxy::start(server.port());
    proxy.refuse(|request| {
        let time = "2026-01-01T00:00:00Z";
        let written = json!({ "writeResults": [{ "updateTime": time }], "commitTime": time });
        request.contains(":commit").then(|| (200, written.to_string()))
    });
    let error = connect(&FirestoreServer::url_at(&proxy.address())).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{}", error.chain());
    assert!(error.to_string().contains("ignores the conditions"), "{error}");
}

#[tokio::test]
async fn wrong_rights_and_databases_are_reported_with_what_to_do() {
    let (server, proxy, locks) = set_up("").await;
    let url = FirestoreServer::url_at(&proxy.address());
    for (code, status, word) in
        [(403, "PERMISSION_DENIED", "roles/datastore.user"), (401, "UNAUTHENTICATED", "rejected the credentials")]
    {
        proxy.refuse(move |_| refusal(code, status));
        for error in [locks.lock("k").try_acquire().await.unwrap_err(), connect(&url).await.unwrap_err()] {
            assert_eq!(error.kind(), ErrorKind::Unauthorized, "{}", error.chain());
            assert!(error.to_string().contains(word), "{error}");
        }
    }
    let error = connect(&format!("{}&database=missing", server.url())).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{}", error.chain());
    assert!(error.to_string().contains("gcloud firestore databases create"), "{error}");
    proxy.refuse(|_| Some((200, "<html>".to_owned())));
    let error = connect(&url).await.unwrap_err();
    assert!(error.to_string().contains("not from Firestore"), "{}", error.chain());
}

#[tokio::test]
async fn key_that_is_given_instead_of_its_path_is_not_shown() {
    let error = connect(r#"firestore://test/locks?credentials={"private_key":"hunter2"}"#).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{}", error.chain());
    assert!(!error.chain().contains("hunter2"), "{}", error.chain());
}

#[tokio::test]
async fn rejected_token_is_replaced() {
    let (_server, proxy, locks) = set_up("").await;
    let mut count = 0;
    proxy.refuse(move |_| {
        count += 1;
        if count == 1 { refusal(401, "UNAUTHENTICATED") } else { None }
    });
    locks.lock("k").try_acquire().await.unwrap().expect("free").release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_server_is_unavailable() {
    let (mut server, _proxy, _locks) = set_up("").await;
    let locks = hasty(&connect(&server.url()).await.unwrap());
    server.kill();
    let error = assert_never_contended(&locks, "gone").await;
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
}

#[tokio::test]
async fn listing_finds_locks_by_prefix_next_to_other_documents() {
    let (server, _proxy, locks) = set_up("").await;
    let database = support::Database::at(&server.address());
    database.put("not a lock", "somebody's note").await;
    let mut guards = Vec::new();
    for key in ["a/1", "a/2", "b", "__a__", "ä"] {
        guards.push(locks.lock(key).acquire().await.unwrap());
    }
    // These locks do not fit on one page of the list.
    for index in 0..310 {
        database.put(&format!("a%2Fidle{index}"), r#"{"v":1,"last_token":1,"last_exclusive":1}"#).await;
    }
    // A new client has not read the service's clock yet.
    let reader = connect(&server.url()).await.unwrap();
    for (prefix, keys) in [("a/", &["a/1", "a/2"][..]), ("__", &["__a__"]), ("ä", &["ä"]), ("c", &[])] {
        let found: Vec<LockInfo> = reader.list(prefix).try_collect().await.unwrap();
        assert_eq!(found.iter().map(|info| info.key.as_str()).collect::<Vec<_>>(), keys, "{prefix}");
    }
}
