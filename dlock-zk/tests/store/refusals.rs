//! If a request fails, the client must report the failure. It must not report that another client holds the lock.
#![allow(clippy::unwrap_used)]

use crate::support::{self, backend};
use dlock_conformance::assert_never_contended;
use dlock_core::{ErrorKind, Locks};
use dlock_fixtures::{Peer, ZooKeeperPeer, ZooKeeperServer};
use dlock_zk::ZkBackend;
use std::sync::Arc;
use std::time::Duration;

async fn client(server: &ZooKeeperServer) -> Locks {
    let backend = Arc::new(backend(server).await);
    // Open a session first, so that later calls don't need to open one.
    let patient = Locks::builder(backend.clone()).op_timeout(Duration::from_secs(30)).build().unwrap();
    patient.lock("before").acquire().await.unwrap().release().await.unwrap();
    Locks::builder(backend).op_timeout(Duration::from_millis(500)).build().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_server_is_unavailable() {
    let mut server = ZooKeeperServer::start();
    let locks = client(&server).await;
    server.kill();
    let error = assert_never_contended(&locks, "gone").await;
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
}

#[tokio::test(flavor = "multi_thread")]
async fn ensemble_without_a_quorum_is_unavailable() {
    let peer = || ZooKeeperPeer { quorum: Peer::free(), election: Peer::free() };
    let mut ensemble = ZooKeeperServer::start_ensemble(&[peer(), peer(), peer()]);
    let locks = client(&ensemble[0]).await;
    ensemble[1].kill();
    ensemble[2].kill();
    let error = assert_never_contended(&locks, "no quorum").await;
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());

    // A new client names the cause, and waits for the election.
    let url = ensemble[0].url();
    let connect =
        async move |limit: &str| ZkBackend::connect(&format!("{url}?op_timeout={limit}").parse().unwrap()).await;
    let has_no_leader =
        async { while !connect("1s").await.is_err_and(|error| error.to_string().contains("no leader")) {} };
    tokio::time::timeout(Duration::from_secs(60), has_no_leader).await.expect("the error names the cause");
    let restarted = tokio::task::spawn_blocking(move || {
        ensemble[1].restart();
        ensemble
    });
    connect("120s").await.unwrap();
    restarted.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_of_a_user_need_the_same_password() {
    let server = ZooKeeperServer::start();
    let try_lock = async |login: &str| {
        let url = server.url().replace("://", &format!("://{login}@"));
        Locks::new(ZkBackend::connect(&url.parse()?).await?)?.lock("k").try_acquire().await
    };
    try_lock("app:right").await.unwrap().unwrap().release().await.unwrap();
    assert_eq!(try_lock("app:wrong").await.unwrap_err().kind(), ErrorKind::Unauthorized);
}

#[tokio::test(flavor = "multi_thread")]
async fn entry_of_a_newer_format_is_refused() {
    let server = ZooKeeperServer::start();
    let locks = support::client(&server).await;
    let _guard = locks.lock("k").acquire().await.unwrap();
    let raw = support::raw(&server).await;
    raw.set_data(&support::nodes(&raw).await[0], dlock_session_tests::NEWER_ENTRY.as_bytes(), None).await.unwrap();
    dlock_session_tests::newer_format_is_refused(&support::client(&server).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn error_names_the_limit_of_connections_per_address() {
    let server = ZooKeeperServer::start_with("maxClientCnxns=2");
    let mut others = Vec::new();
    support::eventually("other clients have all connections", async || {
        others.extend(zookeeper_client::Client::connect(&server.address()).await);
        others.len() == 2
    })
    .await;
    let url = format!("{}?{}", server.url(), dlock_fixtures::PATIENT).parse().unwrap();
    let error = ZkBackend::connect(&url).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("maxClientCnxns"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn server_in_read_only_mode_is_named() {
    // The other two members never start.
    let member = |id| format!("server.{id}=127.0.0.1:{}:{}\n", Peer::free().port, Peer::free().port);
    let members: String = (0..3).map(member).collect();
    let server = ZooKeeperServer::start_with(&format!("-Dreadonlymode.enabled=true\n{members}"));
    let url = server.url().parse().unwrap();
    // A call fails in other ways while the server changes its mode, or if the machine is busy.
    support::eventually("the error names the mode", async || {
        let error = ZkBackend::connect(&url).await.unwrap_err();
        println!("{error}");
        error.is_retryable() && error.to_string().contains("read-only mode")
    })
    .await;
}
