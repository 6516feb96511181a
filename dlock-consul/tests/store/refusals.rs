//! If a request fails, the client must report the failure. It must not report that another client holds the lock.
#![allow(clippy::unwrap_used)]

use crate::support;
use dlock_conformance::assert_never_contended;
use dlock_consul::ConsulBackend;
use dlock_core::{ErrorKind, Locks};
use dlock_fixtures::ConsulServer;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Creates a client that already has a session, so that later calls don't need to open one.
async fn client(url: &str) -> Locks {
    let backend = Arc::new(ConsulBackend::connect(&url.parse().unwrap()).await.unwrap());
    let patient = Locks::builder(backend.clone()).op_timeout(Duration::from_secs(30)).build().unwrap();
    patient.lock("before").acquire().await.unwrap().release().await.unwrap();
    Locks::builder(backend).op_timeout(Duration::from_millis(500)).build().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_server_is_unavailable() {
    let mut server = ConsulServer::start();
    let locks = client(&server.url()).await;
    server.kill();
    let error = assert_never_contended(&locks, "gone").await;
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_without_a_leader_is_unavailable_and_the_error_says_so() {
    let mut cluster = ConsulServer::start_cluster(3);
    let locks = client(&cluster[0].url()).await;
    cluster[1].kill();
    cluster[2].kill();
    let error = assert_never_contended(&locks, "no leader").await;
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
    // A Consul server waits seven seconds for a leader before it returns this error.
    let url = cluster[0].url() + "&op_timeout=15s";
    let end = Instant::now() + Duration::from_secs(60);
    loop {
        let error = ConsulBackend::connect(&url.parse().unwrap()).await.unwrap_err();
        assert!(error.is_retryable(), "{}", error.chain());
        if error.to_string().contains("no leader") {
            break;
        }
        // Until the server notices that the leader is dead, it reports that it can't connect to the leader.
        assert!(Instant::now() < end, "{}", error.chain());
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn entry_of_a_newer_format_is_refused() {
    let server = ConsulServer::start();
    let locks = support::client(&server).await;
    let _guard = locks.lock("k").acquire().await.unwrap();
    server.api("PUT", &format!("/v1/kv/{}", server.keys("dlock/k/")[0]), dlock_session_tests::NEWER_ENTRY);
    dlock_session_tests::newer_format_is_refused(&support::client(&server).await).await;
}
