//! Tests a client that loses every race for a lock, with and without the permission to post.
#![allow(clippy::unwrap_used)]

use crate::support::proxy::{Action, Proxy};
use dlock_core::{Locks, Registry, Severity};
use dlock_fixtures::{DynamoServer, PATIENT};
use std::time::Duration;

/// Connects a client, before each of whose first `losses` writes another client changes the lock.
async fn loser(server: &DynamoServer, losses: usize, on_post: Action) -> (Proxy, Locks) {
    let registry = Registry::new().with(dlock_dynamo::driver());
    let rival = registry.connect(&format!("{}&create=true&{PATIENT}", server.url())).await.unwrap();
    let proxy = Proxy::start(server.port());
    let locks = registry.connect(&format!("{}&{PATIENT}&ttl=10m", proxy.url())).await.unwrap();
    let runtime = tokio::runtime::Handle::current();
    let mut losses = 0..losses;
    proxy.act(move |request| {
        if request.operation == "PutItem" && losses.next().is_some() {
            let lock = rival.lock("busy").shared();
            let win = async { lock.acquire().await.unwrap().release().await.unwrap() };
            std::thread::scope(|scope| scope.spawn(|| runtime.block_on(win)).join().unwrap());
        }
        if request.operation == "UpdateItem" { on_post.clone() } else { Action::Pass }
    });
    (proxy, locks)
}

async fn severity_of_posts(locks: &Locks) -> Severity {
    let findings = locks.backend().diagnose().await.unwrap().findings;
    findings.iter().find(|finding| finding.message.contains("dynamodb:UpdateItem")).unwrap().severity
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_loses_every_race_gets_the_lock_and_frees_it() {
    for on_post in [Action::Pass, Action::Twice] {
        let server = DynamoServer::start();
        let (_proxy, locks) = loser(&server, usize::MAX, on_post).await;
        let lock = locks.lock("busy").shared().wait_at_most(Duration::from_secs(120));
        let guard = lock.acquire().await.unwrap();
        assert_eq!(locks.inspect("busy").await.unwrap().holders[0].token, Some(guard.token()));
        guard.release().await.unwrap();
        assert!(!locks.inspect("busy").await.unwrap().is_held());
        assert_eq!(severity_of_posts(&locks).await, Severity::Ok);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn user_without_the_permission_competes_and_posts_only_once() {
    let server = DynamoServer::start();
    let (proxy, locks) = loser(&server, 5, Action::Refuse(400, "AccessDeniedException")).await;
    locks.lock("busy").shared().try_acquire().await.unwrap().unwrap().release().await.unwrap();
    assert_eq!(proxy.take_log().iter().filter(|request| request.operation == "UpdateItem").count(), 1);
    assert_eq!(severity_of_posts(&locks).await, Severity::Warning);
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_stays_within_the_keys_of_its_prefix() {
    let server = DynamoServer::start();
    let proxy = Proxy::start(server.port());
    let url = format!("{}&{PATIENT}&create=true&prefix=billing", proxy.url());
    let locks = Registry::new().with(dlock_dynamo::driver()).connect(&url).await.unwrap();
    proxy.act(|request| {
        let is_denied = request.operation.ends_with("Item") && !request.body.contains(r#""S":"billing/"#);
        if is_denied { Action::Refuse(400, "AccessDeniedException") } else { Action::Pass }
    });
    assert_eq!(severity_of_posts(&locks).await, Severity::Ok);
}
