//! Tests tasks that arrive while their client already waits in the store's queue.
#![allow(clippy::unwrap_used)]

use crate::common::{Server, connect};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn task_that_arrives_during_the_wait_gets_the_same_lease() {
    let server = Server::postgres();
    let url = format!("{}?create=true&local_window=30s", server.url());
    let other = connect(&url).await.unwrap();
    let locks = connect(&url).await.unwrap();
    let guard = other.lock("a").acquire().await.unwrap();
    let first = tokio::spawn(locks.lock("a").acquire());
    let queued = async {
        while other.inspect("a").await.unwrap().waiters.unwrap().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), queued).await.expect("the first task joins the queue");
    let mut second = locks.lock("a").acquire();
    assert!(futures_util::poll!(&mut second).is_pending());
    guard.release().await.unwrap();
    let holder = first.await.unwrap().unwrap().holder();
    assert_eq!(second.await.unwrap().holder(), holder);
}
