//! The lock must pass to the next client even if a waiter gives up, or if its node is removed.
#![allow(clippy::unwrap_used)]

use crate::support::{LIMIT, client, raw};
use dlock_core::Clock;
use dlock_fixtures::ZooKeeperServer;
use dlock_fixtures::seeds::random_below;
use std::time::Duration;
use zookeeper_client::Client;

/// Waits until the lock has `count` nodes, and then returns them in order of arrival.
async fn queue(raw: &Client, key: &str, count: usize) -> Vec<String> {
    let folder = format!("/dlock/{key}");
    let clock = Clock::system();
    let end = clock.now() + LIMIT;
    loop {
        let mut names = raw.list_children(&folder).await.unwrap();
        if names.len() == count {
            names.sort_by_key(|name| name.rsplit('-').next().unwrap().to_owned());
            return names.into_iter().map(|name| format!("{folder}/{name}")).collect();
        }
        assert!(clock.now() < end, "{count} nodes expected: {names:?}");
        clock.sleep(Duration::from_millis(2)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_whose_node_was_removed_queues_again_at_the_end() {
    let server = ZooKeeperServer::start();
    let one = client(&server).await;
    let two = client(&server).await;
    let three = client(&server).await;
    let raw = raw(&server).await;
    for round in 0..20 {
        let key = format!("k{round}");
        let guard = one.lock(&key).acquire().await.unwrap();
        let removed = tokio::spawn(two.lock(&key).acquire());
        let node = queue(&raw, &key, 2).await.remove(1);
        let next = tokio::spawn(three.lock(&key).acquire());
        queue(&raw, &key, 3).await;
        raw.delete(&node, None).await.unwrap();
        let first = guard.token();
        guard.release().await.unwrap();
        let next = tokio::time::timeout(LIMIT, next).await.expect("the next waiter has the lock").unwrap().unwrap();
        // Wait until the waiter that lost its node has joined the queue again.
        queue(&raw, &key, 2).await;
        assert!(!removed.is_finished(), "two clients hold the lock in round {round}");
        let second = next.token();
        next.release().await.unwrap();
        let last = tokio::time::timeout(LIMIT, removed).await.expect("the next waiter has the lock").unwrap().unwrap();
        assert!(first < second && second < last.token());
        last.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_that_gives_up_during_a_hand_over_leaves_the_lock_to_others() {
    let server = ZooKeeperServer::start();
    let one = client(&server).await;
    let two = client(&server).await;
    let three = client(&server).await;
    let clock = Clock::system();
    let mut gave_up = 0;
    let mut served = 0;
    // The limit follows the time of a hand-over, so that the two meet on a machine of any speed.
    let mut micros: u64 = 4_000;
    for round in 0..300_u64 {
        let guard = one.lock("k").acquire().await.unwrap();
        let waiting = two.lock("k").acquire();
        let limit = clock.now() + Duration::from_micros(1_000 + random_below(micros));
        let released = async {
            clock.sleep(Duration::from_micros(1_000 + round)).await;
            guard.release().await.unwrap();
        };
        match tokio::join!(clock.timeout_at(limit, waiting), released).0 {
            None => {
                gave_up += 1;
                micros = (micros + micros / 8).min(1_000_000);
            }
            Some(next) => {
                served += 1;
                micros -= micros / 4;
                next.unwrap().release().await.unwrap();
            }
        }
        let other = tokio::time::timeout(Duration::from_secs(10), three.lock("k").acquire()).await;
        other.expect("the lock is free").unwrap().release().await.unwrap();
    }
    println!("{gave_up} gave up, {served} were served");
    assert!(gave_up > 0 && served > 0, "{gave_up} gave up, {served} were served");
}
