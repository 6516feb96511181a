//! Tests how sessions are kept alive, and how holders notice that a session has ended.
#![allow(clippy::unwrap_used)]

use crate::support::{client, eventually};
use dlock_consul::ConsulBackend;
use dlock_core::{Clock, ErrorKind, Locks, LostCause};
use dlock_fixtures::{ConsulOptions, ConsulServer};
use futures_util::future::join_all;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes ten seconds of CPU time"]
async fn ten_thousand_locks_cost_two_requests_per_interval() {
    let server = ConsulServer::start();
    let locks = client(&server).await;
    let ttl = Duration::from_secs(15);
    let acquire = |number| locks.lock(format!("k{number}")).ttl(ttl).acquire();
    let mut guards = Vec::new();
    for first in (0..10_000).step_by(100) {
        guards.extend(join_all((first..first + 100).map(acquire)).await.into_iter().map(Result::unwrap));
    }
    Clock::system().sleep(ttl / 3).await;
    let before = [server.requests(Some("v1_session_renew")), server.requests(None)];
    Clock::system().sleep(ttl * 2).await;
    let [renewals, all] = [server.requests(Some("v1_session_renew")) - before[0], server.requests(None) - before[1]];
    println!("{renewals} renewals and {all} requests in {:?} for {} locks", ttl * 2, guards.len());
    assert!((4..=8).contains(&renewals), "{renewals} renewals in six intervals");
    // After each renewal, the client sends one more request to check that the lock keys still exist.
    assert!(all <= 2 * renewals + 2, "{all} requests");
    assert!(guards.iter().all(|guard| guard.is_valid()));
    assert_eq!(server.sessions().len(), 1, "all locks have one session");
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_learns_within_a_third_of_the_ttl_that_its_entry_was_deleted() {
    let server = ConsulServer::start();
    let locks = client(&server).await;
    for lock in [locks.lock("k"), locks.lock("k").shared(), locks.lock("k").permits(2)] {
        let guard = lock.ttl(Duration::from_secs(6)).acquire().await.unwrap();
        server.api("DELETE", "/v1/kv/dlock/k/?recurse", "");
        let began = Instant::now();
        assert_eq!(guard.lost().await, LostCause::Revoked);
        assert!(began.elapsed() < Duration::from_secs(4), "[delay] {:?}", began.elapsed());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ended_session_is_reported_and_replaced() {
    let server = ConsulServer::start();
    let one = client(&server).await;
    let two = client(&server).await;
    let ttl = Duration::from_secs(6);
    let guards =
        [one.lock("a").ttl(ttl).acquire().await.unwrap(), one.lock("b").shared().ttl(ttl).acquire().await.unwrap()];
    let sessions = server.sessions();
    let waiting = tokio::spawn(two.lock("a").acquire());
    eventually("another client waits", async || server.keys("dlock/a/").len() == 2).await;
    server.api("PUT", &format!("/v1/session/destroy/{}", sessions[0]), "");
    for guard in &guards {
        assert_eq!(
            tokio::time::timeout(ttl, guard.lost()).await.expect("the loss is noticed within a TTL"),
            LostCause::SessionEnded
        );
    }
    let next = tokio::time::timeout(LIMIT, waiting).await.unwrap().unwrap().unwrap();
    next.release().await.unwrap();
    for guard in guards {
        assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::LeaseLost);
    }
    one.lock("a").try_acquire().await.unwrap().expect("the lock is free").release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_survives_the_removal_of_the_node_of_a_failed_server() {
    let server = ConsulServer::start();
    let one = client(&server).await;
    let two = client(&server).await;
    let ttl = Duration::from_secs(3);
    let guard = one.lock("k").ttl(ttl).acquire().await.unwrap();
    let nodes: Vec<serde_json::Value> = serde_json::from_str(&server.api("GET", "/v1/catalog/nodes", "")).unwrap();
    let of_servers: Vec<_> = nodes.iter().filter(|node| node["Node"] != "dlock").collect();
    assert_eq!(of_servers.len(), 1, "{nodes:?}");
    // Consul itself deregisters a failed server's node after a while.
    server.api("PUT", "/v1/catalog/deregister", &serde_json::json!({ "Node": of_servers[0]["Node"] }).to_string());
    Clock::system().sleep(ttl).await;
    assert!(guard.is_valid());
    assert!(two.lock("k").try_acquire().await.unwrap().is_none());
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_gets_the_lock_after_the_server_lost_its_data() {
    let mut server = ConsulServer::start();
    let one = client(&server).await;
    let two = client(&server).await;
    dlock_session_tests::waiter_gets_the_lock_after_data_loss(&one, &two, || server.wipe()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_reachable_host_is_enough() {
    let port = dlock_fixtures::free_port();
    let error = ConsulBackend::connect(&format!("consul://127.0.0.1:{port}").parse().unwrap()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("nothing listens at this address"), "{error}");
    let server = ConsulServer::start();
    let url = format!("consul://127.0.0.1:{port},127.0.0.1:{}", server.port());
    let locks = Locks::new(ConsulBackend::connect(&url.parse().unwrap()).await.unwrap()).unwrap();
    for _ in 0..20 {
        locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_host_leaves_enough_time_to_connect_to_the_next_one() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let server = ConsulServer::start();
    let url = format!("consul://{},127.0.0.1:{}?op_timeout=6s", silent.local_addr().unwrap(), server.port());
    let locks = Locks::new(ConsulBackend::connect(&url.parse().unwrap()).await.unwrap()).unwrap();
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_moves_to_the_next_host_if_its_host_stops_answering() {
    let cluster = ConsulServer::start_cluster(3);
    let guard = client(&cluster[2]).await.lock("k").acquire().await.unwrap();
    let url = cluster[0].url().replace('?', &format!(",127.0.0.1:{}?", cluster[1].port()));
    let locks = Locks::new(ConsulBackend::connect(&url.parse().unwrap()).await.unwrap()).unwrap();
    let ttl = Duration::from_secs(5);
    let waiting = tokio::spawn(locks.lock("k").ttl(ttl).wait_at_most(10 * ttl).acquire());
    eventually("the client waits", async || cluster[2].keys("dlock/k/").len() == 2).await;
    dlock_session_tests::entry_is_confirmed(&locks, ttl).await;
    cluster[0].pause();
    // When the client renews its session, it notices that the server has stopped responding.
    Clock::system().sleep(ttl).await;
    drop(guard);
    let next = tokio::time::timeout(LIMIT, waiting).await.expect("the waiter notices the release").unwrap().unwrap();
    next.release().await.unwrap();
    cluster[0].resume();
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_waits_for_many_locks_leaves_connections_for_others() {
    // There are more waiters than Consul's default limit of 200 connections per address.
    let server = ConsulServer::start_with(ConsulOptions { connections: 200, ..ConsulOptions::default() });
    let one = client(&server).await;
    let two = client(&server).await;
    let mut held = join_all((0..250).map(|number| one.lock(format!("k{number}")).acquire())).await;
    let waiting: Vec<_> = (0..250).map(|number| tokio::spawn(two.lock(format!("k{number}")).acquire())).collect();
    eventually("all wait", async || server.keys("dlock/k").len() == 500).await;
    client(&server).await.lock("other").acquire().await.unwrap().release().await.unwrap();
    join_all(held.drain(..).map(|guard| guard.unwrap().release())).await.into_iter().for_each(Result::unwrap);
    for next in waiting {
        tokio::time::timeout(LIMIT, next)
            .await
            .expect("each waiter is served")
            .unwrap()
            .unwrap()
            .release()
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_notices_that_a_restore_has_undone_its_grant_or_its_adoption() {
    let server = ConsulServer::start();
    let locks = dlock_core::Registry::new().with(dlock_consul::driver());
    let locks = locks.connect(&(server.url() + "&ttl=15s")).await.unwrap();
    let kept = locks.lock("kept").acquire().await.unwrap();
    let ticket = locks.lock("ticket").acquire().await.unwrap().into_ticket(20 * LIMIT).await.unwrap();
    tokio::task::block_in_place(|| server.back_up());
    let guards = [locks.lock("k").acquire().await.unwrap(), locks.adopt(&ticket).await.unwrap()];
    tokio::task::block_in_place(|| server.restore());
    let other = client(&server).await;
    let second = other.lock("k").try_acquire().await.unwrap().expect("the snapshot lacks the lock");
    for guard in guards {
        assert_eq!(tokio::time::timeout(LIMIT, guard.lost()).await, Ok(LostCause::Revoked), "{}", guard.key());
    }
    kept.release().await.unwrap();
    second.release().await.unwrap();
}
