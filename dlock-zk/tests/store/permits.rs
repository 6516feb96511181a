//! Permits with many waiters.
#![allow(clippy::unwrap_used)]

use crate::support::{LIMIT, backend, client, eventually, nodes, raw};
use dlock_core::backend::{Attempt, LockBackend, Request};
use dlock_core::{ErrorKind, LockKey, Mode};
use dlock_fixtures::ZooKeeperServer;
use dlock_fixtures::seeds::random_below;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;

/// Returns the average number of packets that the server receives per hand-over. The lock has two permits.
async fn packets_per_hand_over(server: &ZooKeeperServer, key: &str, waiters: usize) -> f64 {
    let one = backend(server).await;
    let two = backend(server).await;
    let mode = Mode::Permit { limit: 2.try_into().unwrap() };
    let request = || Request::new(LockKey::new(key).unwrap()).with_mode(mode);
    let mut held = Vec::new();
    for _ in 0..2 {
        let Attempt::Acquired(lease) = one.try_acquire(&request()).await.unwrap() else { panic!("a permit is free") };
        held.push(lease);
    }
    let mut waiting = JoinSet::new();
    for _ in 0..waiters {
        let two = two.clone();
        let request = request();
        waiting.spawn(async move {
            let attempt = two.acquire(&request).await.unwrap();
            let Attempt::Acquired(lease) = attempt else { panic!("the request was not cancelled") };
            two.clock().sleep(Duration::from_millis(20)).await;
            lease.release(two.clock().now() + LIMIT).await.unwrap();
        });
    }
    let key = LockKey::new(key).unwrap();
    let count = async || two.inspect(&key).await.unwrap().waiters.unwrap().len();
    eventually("all requests wait", async || count().await == waiters).await;
    // Give the waiters time to start watching the nodes ahead of theirs.
    two.clock().sleep(Duration::from_millis(200)).await;
    let before = server.metric("zk_packets_received");
    for lease in held.into_iter().rev() {
        lease.release(one.clock().now() + LIMIT).await.unwrap();
    }
    tokio::time::timeout(LIMIT, waiting.join_all()).await.expect("all waiters get a permit");
    #[allow(clippy::cast_precision_loss, reason = "small numbers")]
    let packets = (server.metric("zk_packets_received") - before) as f64 / (waiters + 2) as f64;
    packets
}

#[tokio::test(flavor = "multi_thread")]
async fn hand_over_wakes_only_a_few_of_many_waiters() {
    let server = ZooKeeperServer::start();
    let packets = packets_per_hand_over(&server, "k", 64).await;
    println!("{packets:.1} packets per hand-over");
    assert!(packets < 10.0, "{packets:.1} packets per hand-over with 64 waiters");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_permit_stays_unused_while_waiters_come_and_give_up() {
    let server = ZooKeeperServer::start();
    let clients = [client(&server).await, client(&server).await, client(&server).await];
    let holders = Arc::new(AtomicUsize::new(0));
    let mut tasks = JoinSet::new();
    for task in 0..24_usize {
        let lock = clients[task % 3].lock("p").permits(3);
        let holders = holders.clone();
        let gives_up = task % 3 == 0;
        tasks.spawn(async move {
            let mut served = 0;
            for _ in 0..12 {
                let limit = if gives_up { Duration::from_millis(random_below(40)) } else { LIMIT };
                match lock.clone().wait_at_most(limit).acquire().await {
                    Ok(guard) => {
                        assert!(holders.fetch_add(1, Ordering::SeqCst) < 3, "four clients have a permit");
                        tokio::time::sleep(Duration::from_micros(random_below(3_000))).await;
                        holders.fetch_sub(1, Ordering::SeqCst);
                        guard.release().await.unwrap();
                        served += 1;
                    }
                    // A very short timeout may expire before the server replies.
                    Err(error) => assert!(gives_up && error.kind() != ErrorKind::Unexpected, "{error}"),
                }
            }
            served
        });
    }
    let served = tokio::time::timeout(2 * LIMIT, tasks.join_all()).await.expect("all waiters get a permit");
    println!("{} of 288 acquires got a permit", served.iter().sum::<usize>());
    let raw = raw(&server).await;
    eventually("no node is left", async || nodes(&raw).await.is_empty()).await;
}
