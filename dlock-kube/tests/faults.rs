//! Tests throttling, missing permissions, a stopped server and the use of a kubeconfig.
#![allow(clippy::unwrap_used)]

mod kubeconfig;
mod support;

use dlock_conformance::assert_never_contended;
use dlock_core::{Clock, Effect, ErrorKind, LockInfo};
use dlock_fixtures::{HttpProxy, KubeServer};
use futures_util::TryStreamExt;
use std::time::Duration;
use support::connect;

fn throttled() -> Option<(u16, String)> {
    Some((429, r#"{"kind": "Status", "message": "too many requests"}"#.to_owned()))
}

/// Returns the HTTP methods of all requests since the last call to this function.
fn methods(proxy: &HttpProxy) -> Vec<String> {
    proxy.take_log().iter().map(|line| line.split(' ').next().unwrap().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn throttled_requests_are_repeated_and_not_reported_as_contention() {
    let server = KubeServer::start();
    let proxy = HttpProxy::start(server.port());
    let locks = connect(&KubeServer::url_at(&proxy.address())).await.unwrap();
    proxy.take_log();
    let guard = locks.lock("k").acquire().await.unwrap();
    assert_eq!(methods(&proxy), ["GET", "POST"], "the first request reads the clock");
    guard.release().await.unwrap();
    assert_eq!(methods(&proxy), ["PUT"]);

    let mut count = 0;
    proxy.refuse(move |_| {
        count += 1;
        if count % 2 == 1 { throttled() } else { None }
    });
    let guard = locks.lock("k").try_acquire().await.unwrap().expect("the lock is free");
    guard.release().await.unwrap();
    assert_eq!(methods(&proxy), ["PUT"; 4]);

    let mut refusals = vec![429, 503, 500, 500, 502];
    proxy.refuse(move |_| Some((refusals.pop()?, "{}".to_owned())));
    let begun = std::time::Instant::now();
    connect(&(KubeServer::url_at(&proxy.address()) + "&op_timeout=60s")).await.unwrap();
    assert!(begun.elapsed() >= Duration::from_secs(1), "the client did not obey Retry-After");

    proxy.refuse(|_| throttled());
    let direct = connect(&server.url()).await.unwrap();
    let clock = Clock::system();
    let url = KubeServer::url_at(&proxy.address()) + "&op_timeout=3s";
    let begun = clock.now();
    let error = connect(&url).await.unwrap_err();
    assert_eq!((error.kind(), error.effect()), (ErrorKind::Unavailable, Effect::NotApplied), "{}", error.chain());
    assert!(error.to_string().contains("throttles"), "{error}");
    assert!(clock.now().since(begun) < Duration::from_secs(5), "[delay] the call took too long");
    direct.lock("k").try_acquire().await.unwrap().expect("the lock is free").release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn service_account_needs_only_the_rights_in_the_readme() {
    let server = KubeServer::start();
    let readme = include_str!("../README.md");
    let role = readme.split("```yaml\n").nth(1).unwrap().split("```").next().unwrap();
    server.kubectl(&["create", "namespace", "jobs"], "");
    server.kubectl(&["apply", "--filename=-"], role);
    let folder = tempfile::tempdir().unwrap();
    let url = |account: &str| {
        server.kubectl(&["create", "serviceaccount", "--namespace=jobs", account], "");
        let token = server.kubectl(&["create", "token", "--namespace=jobs", account], "");
        let file = folder.path().join(account);
        std::fs::write(&file, token).unwrap();
        server.url_with_token(&file).replace("default", "jobs")
    };
    let report = url("report");
    let other = url("other");

    let locks = connect(&report).await.unwrap();
    let waiter = connect(&report).await.unwrap();
    let guard = locks.lock("k").ttl(Duration::from_secs(6)).acquire().await.unwrap();
    let waiting = tokio::spawn(waiter.lock("k").acquire());
    guard.renewed(guard.valid_until()).await;
    assert!(guard.is_valid() && !waiting.is_finished());
    assert_eq!(locks.list("").try_collect::<Vec<LockInfo>>().await.unwrap().len(), 1);
    guard.release().await.unwrap();
    waiting.await.unwrap().unwrap().release().await.unwrap();

    let denied = connect(&other).await.unwrap().lock("k").try_acquire().await.unwrap_err();
    assert_eq!(denied.kind(), ErrorKind::Unauthorized, "{}", denied.chain());
    assert!(
        denied.to_string().contains("README") && denied.chain().contains("system:serviceaccount:jobs:other"),
        "{}",
        denied.chain()
    );
    let missing = connect(&server.url().replace("default", "missing")).await.unwrap();
    let missing = missing.lock("k").try_acquire().await.unwrap_err();
    assert_eq!(missing.kind(), ErrorKind::InvalidConfig, "{}", missing.chain());
    assert!(missing.to_string().contains("no namespace missing"), "{missing}");

    // Some clusters allow no discovery. Without a controller, the test itself must fill in the quota's status.
    server.kubectl(&["delete", "clusterrolebinding", "system:discovery"], "");
    let count = r#"{"count/leases.coordination.k8s.io": "1"}"#;
    let status = format!(r#"--patch={{"status": {{"hard": {count}, "used": {count}}}}}"#);
    server.kubectl(&["create", "quota", "--namespace=jobs", "few", "--hard=count/leases.coordination.k8s.io=1"], "");
    server.kubectl(&["patch", "quota", "--namespace=jobs", "few", "--subresource=status", "--type=merge", &status], "");
    let locks = connect(&report).await.unwrap();
    // The server's cache of quotas may lag.
    for number in 0.. {
        match locks.lock(format!("new{number}")).try_acquire().await {
            Err(error) if error.to_string().contains("ResourceQuota") => break,
            other => assert!(number < 100, "{other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: starts one more API server"]
async fn stopped_server_is_unavailable() {
    let mut server = KubeServer::start();
    let backend = connect(&server.url()).await.unwrap().backend().clone();
    let locks = dlock_core::Locks::builder(backend).op_timeout(Duration::from_millis(500)).build().unwrap();
    server.kill();
    let error = assert_never_contended(&locks, "gone").await;
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: starts one more API server"]
async fn waiter_that_may_not_watch_polls_with_pauses() {
    let server = KubeServer::start();
    let proxy = HttpProxy::start(server.port());
    let locks = connect(&server.url()).await.unwrap();
    let waiter = connect(&KubeServer::url_at(&proxy.address())).await.unwrap();
    // Like an API server, end the body with a line break.
    let refusal = || (403, "{\"kind\": \"Status\", \"message\": \"forbidden\"}\n".to_owned());
    proxy.refuse(move |request| request.contains("watch=true").then(refusal));
    let guard = locks.lock("k").acquire().await.unwrap();
    let waiting = tokio::spawn(waiter.lock("k").acquire());
    tokio::time::sleep(Duration::from_secs(2)).await;
    guard.release().await.unwrap();
    waiting.await.unwrap().unwrap().release().await.unwrap();
    let requests = proxy.take_log().len();
    assert!(requests < 40, "{requests} requests in two seconds");
}

#[tokio::test(flavor = "multi_thread")]
async fn notes_keep_their_format() {
    let mock = HttpProxy::start(0);
    mock.refuse(|_| Some((200, "{}".to_owned())));
    let locks = connect(&KubeServer::url_at(&mock.address())).await.unwrap();
    let name = dlock_core::LockKey::new("shop/a.b").unwrap();
    locks.backend().notes().unwrap().swap_note(&name, None, "done").await.unwrap();
    let lease: serde_json::Value = serde_json::from_slice(&mock.take_requests().last().unwrap().body).unwrap();
    let expected = serde_json::json!({
        "name": "dlock-shop-a-b-5bbf04d9ad0b7726e2bed414d38c943a.note",
        "labels": { "dlock/note": "" },
        "annotations": { "dlock/note-name": "shop/a.b", "dlock/note": "done" },
    });
    assert_eq!(lease["metadata"], expected);
}
