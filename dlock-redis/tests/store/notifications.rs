//! Tests that a notification only makes a waiter repeat its request, and never grants a lock.
#![allow(clippy::unwrap_used)]

use dlock_core::Locks;
use dlock_fixtures::RedisServer;
use dlock_redis::RedisBackend;
use redis::Commands;
use std::collections::HashMap;
use std::time::{Duration, Instant};

#[tokio::test]
async fn a_forged_notification_grants_nothing() {
    let server = RedisServer::start();
    let locks = Locks::new(RedisBackend::connect(&server.url().parse().unwrap()).await.unwrap()).unwrap();
    let held = locks.lock("k").acquire().await.unwrap();
    let mut waiting = tokio::spawn(locks.lock("k").acquire());
    while locks.inspect("k").await.unwrap().waiters.unwrap().is_empty() {
        tokio::task::yield_now().await;
    }

    // A user with permission to read keys and publish messages can forge a notification.
    let mut raw = redis::Client::open(server.url()).unwrap().get_connection().unwrap();
    let channels: Vec<String> = redis::cmd("PUBSUB").arg("CHANNELS").query(&mut raw).unwrap();
    let queues: Vec<String> = raw.keys("*waiters").unwrap();
    let waiters: HashMap<String, String> = raw.hgetall(&queues[0]).unwrap();
    let (id, entry) = waiters.iter().next().unwrap();
    for forged in [id, entry, &format!("{id} 9007199254740000")] {
        assert!(raw.publish::<_, _, usize>(&channels[0], forged).unwrap() > 0);
    }
    let granted = tokio::time::timeout(Duration::from_millis(500), &mut waiting).await;
    assert!(granted.is_err(), "the waiter took a lock that is held: {granted:?}");

    held.release().await.unwrap();
    let released = Instant::now();
    let next = tokio::time::timeout(Duration::from_secs(30), waiting).await.unwrap().unwrap().unwrap();
    let took = released.elapsed();
    assert!(next.token().0 < 9_007_199_254_740_000);
    next.release().await.unwrap();
    assert!(took < Duration::from_secs(3), "[delay] the waiter was notified after {took:?}");
}
