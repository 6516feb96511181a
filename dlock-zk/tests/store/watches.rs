//! Tests a server whose watch manager has no recursive watches.
#![allow(clippy::unwrap_used)]

use crate::support::{LIMIT, eventually};
use dlock_core::{Clock, Locks, LostCause};
use dlock_fixtures::{PATIENT, ZooKeeperServer, warnings};
use futures_util::future::try_join_all;
use std::time::Duration;
use tokio::time::timeout;

async fn connect(server: &ZooKeeperServer) -> Locks {
    let url = format!("{}?{PATIENT}", server.url());
    dlock_core::Registry::new().with(dlock_zk::driver()).connect(&url).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_beyond_the_single_watches_are_polled_in_batches() {
    let warned = || warnings::count("no recursive watches");
    assert_eq!(warned(), 0);
    let manager = "-Dzookeeper.watchManagerName=org.apache.zookeeper.server.watch.WatchManagerOptimized";
    let server = ZooKeeperServer::start_with(manager);
    let locks = connect(&server).await;
    let other = connect(&server).await;
    let guards = try_join_all((0..3_000).map(|number| locks.lock(format!("k{number}")).acquire())).await.unwrap();
    eventually("the client warns", async || warned() > 0).await;
    eventually("the client is quiet", async || {
        let before = server.metric("zk_packets_received");
        Clock::system().sleep(Duration::from_secs(2)).await;
        let packets = server.metric("zk_packets_received") - before;
        println!("{packets} packets in 2 s");
        packets < 50
    })
    .await;

    // These keys are longer than the others, so no room is left for their watches.
    let broken = locks.lock("is-broken").acquire().await.unwrap();
    let blocker = other.lock("is-released").acquire().await.unwrap();
    let waiter = tokio::spawn(locks.lock("is-released").acquire());
    // By then, the holder has begun to watch its node.
    Clock::system().sleep(Duration::from_secs(1)).await;
    assert!(other.break_lock("is-broken", &broken.holder()).await.unwrap());
    blocker.release().await.unwrap();
    assert_eq!(timeout(LIMIT, broken.lost()).await.unwrap(), LostCause::Revoked);
    // Without any event, a waiter would read its queue after 30 s.
    let _next = timeout(LIMIT / 2, waiter).await.expect("the waiter notices the release").unwrap().unwrap();
    assert!(guards.iter().all(|guard| guard.is_valid()));
    assert_eq!(warned(), 1);
    locks.close().await.unwrap();
    assert_eq!(server.metric("zk_ephemerals_count"), 0);
}
