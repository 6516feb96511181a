//! A holder learns of its loss in time although no connection closes, and keeps its lock if the server only hangs
//! (rule D9).

use crate::holders::{Holder, LONG, longest_overlap};
use crate::pauses::fresh;
use crate::*;
use dlock_fixtures::{RedisCluster, Relay};
use futures_util::future::join_all;
use tokio::time::sleep;

/// The locks are held for `held`. Then the machine loses power, and after `outage` its address leads to another server.
async fn overlap_after_power_loss(held: Duration, outage: Duration) -> Duration {
    let server = RedisServer::start();
    let mut successor = RedisServer::start_with(&fresh());
    let address = Relay::to(server.port());
    let url = address.url(&server.url());
    let contenders = async {
        sleep(held).await;
        blocking(|| successor.restart());
        address.cut();
        sleep(outage).await;
        address.lead_to(successor.port());
        address.mend();
        connect(&url).await
    };
    longest_overlap(&url, || {}, contenders).await
}

#[tokio::test(flavor = "multi_thread")]
async fn server_that_takes_over_the_address_of_a_dead_machine_gives_no_second_holder() {
    let outages = [0, 500, 3_000].map(Duration::from_millis);
    let overlaps = join_all(outages.map(|outage| overlap_after_power_loss(Duration::ZERO, outage))).await;
    assert_eq!(overlaps, [Duration::ZERO; 3]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: a connection is kept warm for a minute"]
async fn holder_that_has_made_no_call_for_a_minute_notices_a_power_loss() {
    assert_eq!(overlap_after_power_loss(Duration::from_secs(63), Duration::from_secs(3)).await, Duration::ZERO);
}

/// A call that fails gives the connection up, and its attempts to connect hang for much longer than the pause lasts.
#[tokio::test(flavor = "multi_thread")]
async fn holder_whose_other_calls_hang_notices_a_power_loss() {
    let server = RedisServer::start();
    let successor = RedisServer::start_with(&fresh());
    let address = Relay::to(server.port());
    let locks = connect(&format!("{}?op_timeout=1m", address.url(&server.url()))).await;
    let first = Holder::acquire(locks.lock("k").ttl(LONG)).await;
    address.cut();
    sleep(Duration::from_millis(1_100)).await;
    let _hanging = tokio::spawn(locks.lock("other").try_acquire());
    sleep(Duration::from_secs(1)).await;
    address.lead_to(successor.port());
    address.mend();
    let second = Holder::acquire(connect(&successor.url()).await.lock("k")).await;
    assert_eq!(first.overlap_with(&second).await, Duration::ZERO);
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_that_replaces_a_dead_primary_of_a_cluster_gives_no_second_holder() {
    let cluster = RedisCluster::start(2, 1, 10 * PATIENCE, &RedisOptions::default());
    assert_eq!(cluster.primary_of("b", 0), Some(0));
    let first = Holder::acquire(connect(&cluster.url()).await.lock("b").ttl(LONG)).await;
    let replica = &cluster.servers[2];
    eventually("the replica has the lock", async || replica.command(&["KEYS", "?"]) == "b").await;
    cluster.servers[0].command(&["DEL", "b"]);
    eventually("the replica lacks the lock", async || replica.command(&["KEYS", "?"]).is_empty()).await;
    cluster.servers[0].pause();
    replica.expect_ok(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    eventually("the other primary knows of it", async || cluster.primary_of("b", 1) == Some(2)).await;
    let second = Holder::acquire(connect(&replica.url()).await.lock("b")).await;
    assert_eq!(first.overlap_with(&second).await, Duration::ZERO);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: the server is frozen for eight seconds"]
async fn frozen_server_costs_no_lock_and_only_holders_connect_again() {
    let server = RedisServer::start();
    let [of_holder, of_idle] = [(); 2].map(|()| Relay::to(server.port()));
    let locks = connect(&of_holder.url(&server.url())).await;
    let idle = connect(&of_idle.url(&server.url())).await;
    idle.lock("released").acquire().await.unwrap().release().await.unwrap();
    let hold = async |seconds| locks.lock(format!("k{seconds}")).ttl(Duration::from_secs(seconds)).acquire().await;
    let guards = [hold(15).await.unwrap(), hold(30).await.unwrap(), hold(3_600).await.unwrap()];
    let before = of_idle.connections();
    server.pause();
    sleep(Duration::from_secs(8)).await;
    server.resume();
    renewed(&guards[0]).await;
    for guard in guards {
        guard.release().await.unwrap();
    }
    println!("the holder has opened {} connections", of_holder.connections());
    assert!(of_holder.connections() <= 15, "{}", of_holder.connections());
    assert_eq!(of_idle.connections(), before);
}

/// A `WAIT` holds up the heartbeats too.
#[tokio::test(flavor = "multi_thread")]
async fn holder_keeps_a_connection_that_waits_for_a_replica() {
    let [primary, replica] = [(); 2].map(|()| RedisServer::start_for_replication(&RedisOptions::default(), &[]));
    replica.expect_ok(&["REPLICAOF", "127.0.0.1", &primary.port().to_string()]);
    eventually("the replica follows", async || primary.is_replicating(1)).await;
    let address = Relay::to(primary.port());
    let locks = connect(&format!("{}?wait_replicas=1&op_timeout=10s", address.url(&primary.url()))).await;
    let guard = locks.lock("k").ttl(LONG).acquire().await.unwrap();
    replica.pause();
    // On a busy machine, any reply can be late.
    let mut round = 0;
    eventually("a wait of two seconds opens no connection", async || {
        // The grant of the last round may not be undone yet.
        round += 1;
        let other = locks.lock(format!("other/{round}"));
        let before = address.connections();
        let waits = tokio::time::timeout(Duration::from_millis(2_500), other.try_acquire());
        assert!(waits.await.is_err());
        address.connections() == before
    })
    .await;
    guard.check().unwrap();
}
