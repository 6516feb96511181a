//! Tests that leases survive on a slow connection.
#![allow(clippy::unwrap_used)]

use dlock_conformance::proxy::{Direction, Framing, Proxy};
use dlock_core::Locks;
use dlock_fixtures::RedisServer;
use dlock_redis::RedisBackend;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn short_leases_survive_a_stall_of_a_slow_connection() {
    let server = RedisServer::start();
    let proxy = Proxy::tcp(Framing::Resp, server.url().trim_start_matches("redis://")).await.unwrap();
    let slow = |by: u64| {
        proxy.delay(Direction::Up, Duration::from_millis(by));
        proxy.delay(Direction::Down, Duration::from_millis(by));
    };
    let backend = RedisBackend::connect(&format!("redis://{}", proxy.address()).parse().unwrap()).await.unwrap();
    let locks = Locks::new(backend).unwrap();
    let guard = locks.lock("k").ttl(Duration::from_secs(6)).acquire().await.unwrap();
    // Let the client renew the lease before the connection slows down.
    guard.renewed(guard.valid_until()).await;
    slow(60);
    for _ in 0..2 {
        let before = guard.renewed(guard.valid_until()).await;
        // The next renewal is due after 2 s, and times out 1.3 s later. The stall outlasts that, but not the lease.
        slow(1_000);
        tokio::time::sleep(Duration::from_millis(3_400)).await;
        slow(60);
        guard.renewed(before).await;
        guard.check().unwrap();
    }
}
