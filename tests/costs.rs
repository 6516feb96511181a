//! Counts the requests that holders and waiters send to Firestore and Cosmos DB. The results are used in
//! docs/reference/costs.md.
#![allow(clippy::unwrap_used)]

use dlock_fixtures::{CosmosServer, FirestoreServer, HttpProxy};
use std::time::Duration;

/// Returns the number of reads and writes since the last call.
fn counted(proxy: &HttpProxy) -> (usize, usize) {
    let log = proxy.take_log();
    let reads = log.iter().filter(|line| line.starts_with("GET") || line.contains(":batchGet")).count();
    (reads, log.len() - reads)
}

/// `url` returns the store's URL for the address of a proxy.
async fn check_costs(name: &str, port: u16, url: impl Fn(&str) -> String) {
    let holding = HttpProxy::start(port);
    let waiting = HttpProxy::start(port);
    let holder = dlocks::connect(&url(&holding.address())).await.unwrap();
    let waiter = dlocks::connect(&url(&waiting.address())).await.unwrap();
    let guard = holder.lock("k").acquire().await.unwrap();
    let waiter = tokio::spawn(waiter.lock("k").acquire());
    while holder.inspect("k").await.unwrap().waiters.is_none_or(|waiters| waiters.is_empty()) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    counted(&holding);
    counted(&waiting);
    tokio::time::sleep(Duration::from_secs(22)).await;
    let of_holder = counted(&holding);
    let of_waiter = counted(&waiting);
    println!("{name}, in 22 s: the holder needs {of_holder:?} reads and writes, a waiter {of_waiter:?}");
    // The holder renews its lease twice. The waiter changes the record before each renewal, so the holder's first write
    // is rejected.
    assert_eq!(of_holder, (2, 4));
    // The waiter repeats its request four times. If the holder has just renewed its lease, the waiter's first write is
    // rejected. The waiter polls faster at the start of its wait, which adds up to 16 reads.
    assert!((25..=44 + 16).contains(&of_waiter.0) && (4..=6).contains(&of_waiter.1), "{of_waiter:?}");
    guard.release().await.unwrap();
    let guard = waiter.await.unwrap().unwrap();
    let of_holder = counted(&holding);
    let of_waiter = counted(&waiting);
    println!("{name}, hand-over: {of_holder:?} and {of_waiter:?}");
    assert!(matches!(of_holder, (0, 1) | (1, 2)), "{of_holder:?}");
    assert!(matches!(of_waiter, (1 | 2, 0)), "{of_waiter:?}");
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_in_firestore_needs_the_documented_number_of_requests() {
    let server = FirestoreServer::start();
    check_costs("firestore", server.port(), FirestoreServer::url_at).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_in_cosmos_db_needs_the_documented_number_of_requests() {
    let server = CosmosServer::start();
    check_costs("cosmos", server.port(), |address| CosmosServer::url_at(address) + "&create=true").await;
}
