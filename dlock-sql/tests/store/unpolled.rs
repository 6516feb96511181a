//! Tests futures that the caller does not poll for a while.
#![allow(clippy::unwrap_used)]

use crate::common::{Server, connect};
use std::time::Duration;

const TTL: Duration = Duration::from_secs(3);

/// Starts ten acquisitions, and polls each one only once. They must not occupy all three connections, because the held
/// lock needs one for its renewals.
async fn unpolled_futures_occupy_no_connection(server: Server) {
    let locks = connect(&format!("{}?create=true&pool=3", server.url())).await.unwrap();
    let guard = locks.lock("held").ttl(TTL).acquire().await.unwrap();
    let mut unpolled = Vec::new();
    while unpolled.len() < 10 {
        let mut acquire = locks.lock(&*format!("unpolled/{}", unpolled.len())).acquire();
        // An acquisition may already be complete after its first poll.
        if futures_util::poll!(&mut acquire).is_pending() {
            unpolled.push(acquire);
        }
    }
    for _ in 0..4 {
        let renewed = tokio::time::timeout(10 * TTL, guard.renewed(guard.valid_until())).await;
        assert!(renewed.is_ok() && guard.is_valid(), "not renewed: {:?}", guard.lost_cause());
    }
    for acquire in unpolled {
        acquire.await.unwrap().release().await.unwrap();
    }
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn unpolled_futures_occupy_no_connection_to_postgres() {
    unpolled_futures_occupy_no_connection(Server::postgres()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unpolled_futures_occupy_no_connection_to_mariadb() {
    unpolled_futures_occupy_no_connection(Server::mariadb()).await;
}
