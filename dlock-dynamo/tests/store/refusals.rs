//! Tests that rejected requests return errors and are not mistaken for contention.
#![allow(clippy::unwrap_used)]

use crate::support::proxy::{Action, Proxy};
use dlock_conformance::assert_never_contended;
use dlock_core::{ErrorKind, Locks, Registry};
use dlock_fixtures::DynamoServer;
use std::time::Duration;

async fn client(url: &str) -> Locks {
    let backend = Registry::new().with(dlock_dynamo::driver()).connect_backend(&url.parse().unwrap()).await.unwrap();
    Locks::builder(backend).op_timeout(Duration::from_millis(500)).build().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_server_is_unavailable() {
    let mut server = DynamoServer::start();
    let locks = client(&format!("{}&create=true", server.url())).await;
    server.kill();
    let error = assert_never_contended(&locks, "gone").await;
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
}

/// The test server never throttles, so a proxy sends the throttling error.
#[tokio::test(flavor = "multi_thread")]
async fn a_throttled_table_is_unavailable() {
    let server = DynamoServer::start();
    drop(client(&format!("{}&create=true", server.url())).await);
    let proxy = Proxy::start(server.port());
    let locks = client(&proxy.url()).await;
    proxy.act(|_| Action::Refuse(400, "ProvisionedThroughputExceededException"));
    let error = assert_never_contended(&locks, "throttled").await;
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
}
