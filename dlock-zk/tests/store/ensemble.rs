//! Servers of an ensemble fail or restart while clients hold locks.

use crate::support::{LIMIT, eventually};
use dlock_core::{Clock, LockGuard, Locks, Registry};
use dlock_fixtures::{
    Disturbance, PATIENT, Peer, Relay, ZooKeeperPeer, ZooKeeperServer, free_port, with_stock_settings,
};
use dlock_session_tests::{next_holder_begins_after_the_end_of, outlives_its_deadline};
use std::time::Duration;
use tokio::task::block_in_place;

fn start_with(quorum: [Peer; 3]) -> Vec<ZooKeeperServer> {
    let peers = quorum.map(|quorum| ZooKeeperPeer { quorum, election: Peer::free() });
    block_in_place(|| with_stock_settings(|| ZooKeeperServer::start_ensemble(&peers)))
}

fn start() -> Vec<ZooKeeperServer> {
    start_with([Peer::free(), Peer::free(), Peer::free()])
}

fn leader_of(servers: &[ZooKeeperServer]) -> usize {
    servers.iter().position(|server| server.four_letter_command("srvr").contains("Mode: leader")).unwrap()
}

async fn connect(servers: &[ZooKeeperServer], parameters: &str) -> Locks {
    let hosts: Vec<_> = servers.iter().map(ZooKeeperServer::address).collect();
    Registry::new().with(dlock_zk::driver()).connect(&format!("zk://{}?{parameters}", hosts.join(","))).await.unwrap()
}

async fn acquire(locks: &Locks, key: &str) -> LockGuard {
    locks.lock(key).wait_at_most(LIMIT).acquire().await.unwrap()
}

/// The follower crashes before it has told the leader of the last keep-alive. The driver's own pings would shorten the
/// overlap to less than a tick, so a relay holds them back.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: starts an ensemble, and waits for sessions to expire"]
async fn crash_of_the_holders_only_server_gives_no_second_holder() {
    let mut servers = start();
    let leader = leader_of(&servers);
    let follower = (leader + 1) % 3;
    let other = connect(&servers[leader..=leader], PATIENT).await;
    let relay = Relay::to(servers[follower].port());
    let url = format!("{}?ttl=20s&{PATIENT}", relay.url(&servers[follower].url()));
    let guard = acquire(&Registry::new().with(dlock_zk::driver()).connect(&url).await.unwrap(), "k").await;
    let deadline = guard.valid_until();
    relay.disturb(Disturbance { holds_requests: true, ..Disturbance::default() });
    // The first keep-alive is due when two thirds of the TTL are left.
    Clock::system().sleep_until(deadline - Duration::from_secs(13)).await;
    relay.disturb(Disturbance::default());
    guard.renewed(deadline).await;
    servers[follower].kill();
    next_holder_begins_after_the_end_of(&guard, &other).await;
}

/// The followers' connections are reset, while the leader meets only silence until its `syncLimit` has passed.
#[tokio::test(flavor = "multi_thread")]
async fn leader_that_is_cut_off_with_its_client_gives_no_second_holder() {
    let links = [(); 3].map(|()| {
        let port = free_port();
        let near = Relay::to(port);
        let far = Relay::to(near.port());
        (Peer { port, advertised: far.port() }, near, far)
    });
    let servers = start_with(links.each_ref().map(|(peer, ..)| *peer));
    let leader = leader_of(&servers);
    let follower = (leader + 1) % 3;
    let other = connect(&servers[follower..=follower], PATIENT).await;
    let guard = acquire(&connect(&servers[leader..=leader], "ttl=5s").await, "k").await;
    let (_, near, far) = &links[leader];
    near.cut();
    let cut = Clock::system().now();
    far.disturb(Disturbance { disconnected: true, ..Disturbance::default() });
    // The followers may try their former leader for a while, and a call that is not queued yet fails meanwhile.
    while let Err(error) = other.lock("free").try_run(async |_| ()).await {
        assert!(Clock::system().now() < cut + 4 * LIMIT, "{}", error.chain());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    next_holder_begins_after_the_end_of(&guard, &other).await;
    // A slow election would hide the overlap.
    assert!(guard.valid_until() <= cut + guard.ttl(), "the former leader has extended the lease");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: restarts each server of an ensemble"]
async fn rolling_restart_loses_no_lock() {
    let mut servers = start();
    let guard = acquire(&connect(&servers, "ttl=30s").await, "k").await;
    let other = connect(&servers, PATIENT).await;
    let leader = leader_of(&servers);
    for index in [1, 2, 0].map(|offset| (leader + offset) % 3) {
        let began = std::time::Instant::now();
        block_in_place(|| servers[index].kill());
        eventually("a lock is granted", async || other.lock("free").try_run(async |_| ()).await.is_ok()).await;
        println!("grants paused for {:?}", began.elapsed());
        block_in_place(|| servers[index].restart());
    }
    outlives_its_deadline(&guard).await;
    assert!(other.lock("k").try_acquire().await.unwrap().is_none());
    guard.release().await.unwrap();
}

/// The second request of a keep-alive comes 1.2 s after the first.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: starts an ensemble"]
async fn short_time_limit_and_shortest_ttl_lose_no_lock() {
    let servers = start();
    let follower = (leader_of(&servers) + 1) % 3;
    let server = &servers[follower..=follower];
    // The first requests after a start are slow.
    acquire(&connect(server, PATIENT).await, "first").await.release().await.unwrap();
    let locks = connect(server, "ttl=3s&op_timeout=1s").await;
    let guard = locks.lock("k").margin(Duration::from_secs(1)).wait_at_most(LIMIT).acquire().await.unwrap();
    for _ in 0..4 {
        outlives_its_deadline(&guard).await;
    }
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn keep_alives_write_nothing_to_a_standalone_server() {
    let server = [ZooKeeperServer::start()];
    let guard = acquire(&connect(&server, &format!("ttl=3s&{PATIENT}")).await, "k").await;
    let zxid =
        || server[0].four_letter_command("srvr").lines().find(|line| line.starts_with("Zxid")).unwrap().to_owned();
    guard.renewed(guard.valid_until()).await;
    let before = zxid();
    guard.renewed(guard.valid_until()).await;
    guard.check().unwrap();
    assert_eq!(zxid(), before);
}
