//! Abandoned acquire requests leave nothing behind in Consul.
#![allow(clippy::unwrap_used)]

mod support;

use dlock_fixtures::ConsulServer;
use support::{client, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn dropped_acquires_leave_a_free_lock_and_no_keys() {
    let server = ConsulServer::start();
    let one = client(&server).await;
    let two = client(&server).await;
    dlock_session_tests::dropped_acquires_leave_a_free_lock(&one, &two).await;
    eventually("no entries are left", async || !server.keys("").iter().any(|key| !key.contains("/.withdrawn/"))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_is_free_within_a_ttl_after_max_hold() {
    let server = ConsulServer::start();
    dlock_session_tests::lock_is_free_within_a_ttl_after_max_hold(&client(&server).await, &client(&server).await).await;
}
