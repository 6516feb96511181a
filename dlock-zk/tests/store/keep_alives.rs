//! How long a keep-alive waits for its confirmation (rule V6), and which outages the locks survive.

use crate::support::{LIMIT, eventually};
use dlock_core::backend::session::SessionStore;
use dlock_core::{Clock, LockGuard, Registry};
use dlock_fixtures::{PATIENT, Peer, ZooKeeperPeer, ZooKeeperServer, free_port, with_stock_settings};
use dlock_session_tests::outlives_its_deadline;
use dlock_zk::ZkStore;
use futures_util::future::join_all;
use std::time::Duration;
use tokio::task::block_in_place;

/// As ClickHouse recommends it.
const LONG_SESSIONS: &str = "maxSessionTimeout=60000000";

/// Unlike a standalone server, it makes the clients confirm their keep-alives.
fn ensemble_of_one(settings: &str) -> ZooKeeperServer {
    let settings = format!("standaloneEnabled=false\nserver.0=127.0.0.1:{}:{}\n{settings}", free_port(), free_port());
    block_in_place(|| with_stock_settings(|| ZooKeeperServer::start_with(&settings)))
}

async fn expect_delay(settings: &str, millis: u64) {
    let server = ensemble_of_one(settings);
    let store = ZkStore::connect(&format!("{}?{PATIENT}", server.url()).parse().unwrap()).await.unwrap();
    let (session, _) = store.open(Duration::from_secs(30)).await.unwrap();
    let expected = Duration::from_millis(millis);
    eventually("the client knows the tick", async || {
        store.keep_alive(&session).await.unwrap();
        let delay = store.confirmation_delay(&session).unwrap();
        assert!(delay >= expected, "{delay:?} is too short");
        delay == expected
    })
    .await;
}

async fn hold(url: &str, key: String) -> LockGuard {
    let locks = Registry::new().with(dlock_zk::driver()).connect(url).await.unwrap();
    locks.lock(key).wait_at_most(LIMIT).acquire().await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn long_sessions_do_not_hide_the_tick() {
    expect_delay(&format!("tickTime=3000\n{LONG_SESSIONS}"), 1_800).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn confirmation_waits_for_two_pings_if_the_ensemble_has_an_observer() {
    expect_delay(&format!("server.1=127.0.0.1:{}:{}:observer", free_port(), free_port()), 2_200).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: the server hangs for 14 s"]
async fn hang_of_a_server_with_long_sessions_costs_no_lock() {
    let server = ensemble_of_one(LONG_SESSIONS);
    let mut guards = Vec::new();
    // The hang meets each session at another point between two keep-alives.
    for number in 0..8 {
        guards.push(hold(&server.url(), format!("k{number}")).await);
        tokio::time::sleep(Duration::from_millis(1_500)).await;
    }
    server.pause();
    tokio::time::sleep(Duration::from_secs(14)).await;
    server.resume();
    join_all(guards.iter().map(outlives_its_deadline)).await;
}

/// A ninth of the clients use the follower, and then try it once more. `dlock run` ends its command when a third of the
/// TTL is left.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: starts an ensemble, and waits for a follower twice"]
async fn silent_follower_leaves_each_holder_a_third_of_its_ttl() {
    let peers = [(); 3].map(|()| ZooKeeperPeer { quorum: Peer::free(), election: Peer::free() });
    let servers = block_in_place(|| with_stock_settings(|| ZooKeeperServer::start_ensemble(&peers)));
    let hosts = servers.iter().map(ZooKeeperServer::address).collect::<Vec<_>>().join(",");
    let mut guards = Vec::new();
    for number in 0..72 {
        guards.push(hold(&format!("zk://{hosts}?ttl={}s", [10, 15][number % 2]), format!("k{number}")).await);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    servers.iter().find(|server| server.four_letter_command("srvr").contains("Mode: follower")).unwrap().pause();
    let clock = Clock::system();
    let end = clock.now() + Duration::from_secs(15);
    let mut least = vec![Duration::MAX; guards.len()];
    while clock.now() < end {
        for (guard, least) in guards.iter().zip(&mut least) {
            *least = guard.valid_until().since(clock.now()).min(*least);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let mut spare: Vec<_> =
        guards.iter().zip(least).map(|(guard, least)| least.as_secs_f64() - guard.ttl().as_secs_f64() / 3.0).collect();
    spare.sort_by(f64::total_cmp);
    println!("seconds above a third of the TTL: {spare:.2?}");
    assert!(spare[0] > 0.0);
}
