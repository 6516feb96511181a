//! Tests throttling, wrong credentials, and accounts or containers that can't store locks.
#![allow(clippy::unwrap_used)]

mod support;

use dlock_conformance::assert_never_contended;
use dlock_core::{Clock, Effect, ErrorKind, LockInfo, Locks, Registry, Result};
use dlock_fixtures::{CosmosServer, HttpProxy};
use futures_util::TryStreamExt;
use serde_json::{Value, json};
use std::time::Duration;
use support::Container;

/// Returns a client with the same connection, for calls that have to time out.
fn hasty(locks: &Locks) -> Locks {
    Locks::builder(locks.backend().clone()).op_timeout(Duration::from_millis(500)).build().unwrap()
}

async fn connect(url: &str) -> Result<Locks> {
    Registry::new().with(dlock_cosmos::driver()).connect(url).await
}

/// Returns a server, a proxy, and a client that uses the proxy.
async fn set_up(parameters: &str) -> (CosmosServer, HttpProxy, Locks) {
    let server = CosmosServer::start();
    let proxy = HttpProxy::start(server.port());
    let url = format!("{}&create=true&poll=50ms{parameters}", CosmosServer::url_at(&proxy.address()));
    let locks = connect(&url).await.unwrap();
    proxy.take_log();
    (server, proxy, locks)
}

/// Returns the HTTP methods of the requests since the last call of this function.
fn methods(proxy: &HttpProxy) -> Vec<String> {
    proxy.take_log().iter().map(|line| line.split(' ').next().unwrap().to_owned()).collect()
}

fn refusal(code: u16) -> Option<(u16, String)> {
    Some((code, json!({ "code": code.to_string(), "message": "refused by the test" }).to_string()))
}

#[tokio::test]
async fn throttled_requests_are_repeated_and_not_reported_as_contention() {
    // The proxy asks for a pause of a second after each refusal.
    let (server, proxy, locks) = set_up("&op_timeout=30s").await;
    let direct = connect(&server.url()).await.unwrap();
    for code in [429, 449] {
        let mut count = 0;
        proxy.refuse(move |_| {
            count += 1;
            if count % 3 == 0 { None } else { refusal(code) }
        });
        let guard = locks.lock("k").try_acquire().await.unwrap().expect("the lock is free");
        assert!(direct.lock("k").try_acquire().await.unwrap().is_none());
        guard.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn permanent_throttling_is_reported_in_time_and_changes_nothing() {
    let (server, proxy, locks) = set_up("&op_timeout=3s").await;
    proxy.refuse(|_| refusal(429));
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
async fn operations_cost_the_documented_requests() {
    let (server, proxy, locks) = set_up("").await;
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    assert_eq!(methods(&proxy), ["GET", "POST", "PUT"], "the first request reads the clock");
    let guard = locks.lock("k").ttl(Duration::from_secs(6)).acquire().await.unwrap();
    assert_eq!(methods(&proxy), ["PUT"]);
    guard.renewed(guard.valid_until()).await;
    assert_eq!(methods(&proxy), ["PUT"]);
    guard.release().await.unwrap();
    assert_eq!(methods(&proxy), ["PUT"]);

    let other = connect(&server.url()).await.unwrap();
    let held = other.lock("k").acquire().await.unwrap();
    assert!(locks.lock("k").try_acquire().await.unwrap().is_none());
    assert_eq!(methods(&proxy), ["PUT", "GET"]);
    held.release().await.unwrap();
    locks.lock("k").try_acquire().await.unwrap().expect("free").release().await.unwrap();
    assert_eq!(methods(&proxy), ["GET", "PUT", "PUT"]);
    locks.inspect("k").await.unwrap();
    assert_eq!(methods(&proxy), ["GET"]);
    connect(&CosmosServer::url_at(&proxy.address())).await.unwrap();
    // The last two requests read the refusals of a move.
    assert_eq!(methods(&proxy), ["GET", "GET", "POST", "PUT", "PUT", "GET"], "the service refuses all writes");
}

#[tokio::test]
async fn unsafe_accounts_and_servers_are_refused() {
    let (_server, proxy, _locks) = set_up("").await;
    let url = CosmosServer::url_at(&proxy.address());
    proxy.refuse(|request| {
        let account = json!({ "id": "test", "enableMultipleWriteLocations": true });
        request.starts_with("GET / ").then(|| (200, account.to_string()))
    });
    let error = connect(&url).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{}", error.chain());
    assert!(error.to_string().contains("several write regions"), "{error}");
    for level in ["Eventual", "ConsistentPrefix"] {
        let policy = json!({ "defaultConsistencyLevel": level });
        let account = json!({ "enableMultipleWriteLocations": false, "userConsistencyPolicy": policy });
        proxy.refuse(move |request| request.starts_with("GET / ").then(|| (200, account.to_string())));
        let error = connect(&url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported, "{}", error.chain());
        assert!(error.to_string().contains(level), "{error}");
    }
    proxy.refuse(|request| request.starts_with("PUT ").then(|| (200, "{}".to_owned())));
    let error = connect(&url).await.unwrap_err();
    assert!(error.to_string().contains("ignores the conditions"), "{error}");
    proxy.refuse(|request| request.starts_with("POST ").then(|| (201, "{}".to_owned())));
    let error = connect(&url).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{}", error.chain());
    assert!(error.to_string().contains("ignores the conditions"), "{error}");
}

#[tokio::test]
async fn wrong_credentials_and_containers_are_reported_with_what_to_do() {
    let server = CosmosServer::start();
    let error = connect(&server.url().replace("c2VjcmV0", "b3RoZXI%3D")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthorized, "{}", error.chain());
    assert!(error.to_string().contains("rejected the credentials"), "{error}");
    let error = connect(&server.url()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{}", error.chain());
    assert!(error.to_string().contains("az cosmosdb sql container create"), "{error}");

    let proxy = HttpProxy::start(server.port());
    proxy.refuse(|request| request.starts_with("POST /dbs ").then(|| refusal(403).unwrap()));
    let error = connect(&format!("{}&create=true", CosmosServer::url_at(&proxy.address()))).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthorized, "{}", error.chain());
    assert!(error.to_string().contains("with a key of the account"), "{error}");

    let container = Container::at(&server.address());
    let create = async |path: &str, body: Value| {
        let reply = container.send("POST", path, &[], body.to_string()).await;
        assert!(reply.status.is_success(), "{reply:?}");
    };
    create("/dbs", json!({ "id": "test" })).await;
    let key = |path: &str| json!({ "paths": [path], "kind": "Hash", "version": 2 });
    create("/dbs/test/colls", json!({ "id": "other", "partitionKey": key("/name") })).await;
    create("/dbs/test/colls", json!({ "id": "brief", "partitionKey": key("/id"), "defaultTtl": 3600 })).await;
    for (name, word) in [("other", "the partition key /id"), ("brief", "turn off its time to live")] {
        let error = connect(&server.url().replace("/locks?", &format!("/{name}?"))).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{}", error.chain());
        assert!(error.to_string().contains(word), "{error}");
    }
}

#[tokio::test]
async fn held_lock_does_not_look_free_behind_a_broken_proxy() {
    let (_server, proxy, locks) = set_up("").await;
    let guard = locks.lock("k").acquire().await.unwrap();
    proxy.refuse(|_| Some((404, "<html>".to_owned())));
    assert_eq!(locks.inspect("k").await.unwrap_err().kind(), ErrorKind::Unavailable);
    proxy.refuse(|_| None);
    guard.release().await.unwrap();
}

#[tokio::test]
async fn container_can_be_created_again() {
    let (server, proxy, locks) = set_up("").await;
    for _ in 0..10 {
        locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    }
    let reply = Container::at(&server.address()).send("DELETE", "/dbs/test/colls/locks", &[], String::new()).await;
    assert!(reply.status.is_success(), "{reply:?}");
    connect(&format!("{}&create=true", server.url())).await.unwrap();
    let (sender, has_session_token) = std::sync::mpsc::channel();
    proxy.refuse(move |request| {
        sender.send(request.contains("x-ms-session-token")).unwrap();
        None
    });
    locks.inspect("k").await.unwrap();
    // The server has not received some writes that the client has already seen. The client first waits for the server
    // to catch up.
    let reads: Vec<bool> = has_session_token.try_iter().collect();
    assert!(matches!(reads[..], [true, true, .., false]), "which reads had a session token: {reads:?}");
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
async fn listing_finds_locks_by_prefix_next_to_other_items() {
    let (server, _proxy, locks) = set_up("").await;
    let container = Container::at(&server.address());
    let mut guards = Vec::new();
    for key in ["a/1", "a/2", "b", "ä"] {
        guards.push(locks.lock(key).acquire().await.unwrap());
    }
    // Create more locks than fit on one page of results.
    for index in 0..210 {
        container.put(&format!("idle{index}"), r#"{"v":1,"last_token":1,"last_exclusive":1}"#).await;
    }
    // A new client has not read the service's clock yet.
    let reader = connect(&server.url()).await.unwrap();
    for (prefix, keys) in [("a/", &["a/1", "a/2"][..]), ("ä", &["ä"]), ("c", &[]), ("", &["a/1", "a/2", "b", "ä"])] {
        let found: Vec<LockInfo> = reader.list(prefix).try_collect().await.unwrap();
        let mut found: Vec<_> = found.iter().map(|info| info.key.as_str()).collect();
        found.sort_unstable();
        assert_eq!(found, keys, "{prefix}");
    }
}
