//! Many clients on one machine share the server's limit of connections.

use crate::support::{LIMIT, eventually};
use dlock_core::{JobOutcome, Locks, Registry};
use dlock_fixtures::{PATIENT, Relay, ZooKeeperServer};
use futures_util::future::{join_all, try_join_all};
use std::time::Duration;
use tokio::sync::Barrier;
use tokio::time::timeout;

/// The limit is ZooKeeper's default.
fn start() -> ZooKeeperServer {
    ZooKeeperServer::start_with("maxClientCnxns=60")
}

async fn connect(url: &str, parameters: &str) -> dlock_core::Result<Locks> {
    Registry::new().with(dlock_zk::driver()).connect(&format!("{url}?{PATIENT}{parameters}")).await
}

/// Leaves out the connection that asks.
fn connections(server: &ZooKeeperServer) -> u64 {
    server.metric("zk_num_alive_connections") - 1
}

#[tokio::test(flavor = "multi_thread")]
async fn forty_clients_that_start_together_each_get_a_lock() {
    let server = start();
    for parameters in ["", "&lazy=true"] {
        let lock = async |number| {
            let locks = connect(&server.url(), parameters).await?;
            let guard = locks.lock(format!("k{number}")).try_acquire().await?.expect("the lock is free");
            Ok::<_, dlock_core::Error>((locks, guard))
        };
        let holders = try_join_all((0..40).map(lock)).await.expect(parameters);
        eventually("each holder has one connection", async || connections(&server) == 40).await;
        try_join_all(holders.iter().map(|(locks, _)| locks.close())).await.unwrap();
        eventually("no connection is left", async || connections(&server) == 0).await;
    }
}

/// In some rounds, the client begins its read of the refusals only after it has begun to open the session for locks.
#[tokio::test(flavor = "multi_thread")]
async fn last_free_connection_is_enough_for_a_lock() {
    let server = ZooKeeperServer::start_with("maxClientCnxns=3");
    let _others = [connect(&server.url(), "").await.unwrap(), connect(&server.url(), "").await.unwrap()];
    for _ in 0..20 {
        let locks = connect(&server.url(), "").await.unwrap();
        assert!(locks.lock("k").try_acquire().await.unwrap().is_some());
        locks.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_client_outlasts_a_moment_without_a_free_connection() {
    let server = ZooKeeperServer::start_with("maxClientCnxns=3");
    let url = server.url();
    let others = try_join_all([(); 3].map(|()| connect(&url, ""))).await.unwrap();
    let make_room = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        others[0].close().await
    };
    let (locks, ()) = tokio::try_join!(connect(&url, ""), make_room).unwrap();
    assert!(locks.lock("k").try_acquire().await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn twenty_five_clients_run_jobs_at_once_and_then_keep_one_connection_each() {
    let server = start();
    let url = server.url();
    let clients = try_join_all((0..25).map(|_| connect(&url, ""))).await.unwrap();
    let all_run = Barrier::new(clients.len());
    let work = async || {
        all_run.wait().await;
        Ok::<_, dlock_core::Error>(())
    };
    for id in ["first", "second"] {
        let run = async |(number, locks): (usize, &Locks)| {
            locks.job(format!("k{number}")).once_for(id).run(async |_| work().await).await.unwrap()
        };
        let outcomes = timeout(2 * LIMIT, join_all(clients.iter().enumerate().map(run))).await.unwrap();
        assert!(outcomes.iter().all(|outcome| *outcome == JobOutcome::Ran(())));
        eventually("each client has one connection", async || connections(&server) == 25).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn running_job_keeps_the_connection_for_its_outcome() {
    let server = start();
    let locks = connect(&server.url(), "").await.unwrap();
    let job = locks.job("report").once_for("1");
    let outcome = job.run(async |_| {
        // An idle session for notes would be closed within three seconds.
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert_eq!(connections(&server), 2);
        Ok::<_, dlock_core::Error>(())
    });
    assert_eq!(outcome.await.unwrap(), JobOutcome::Ran(()));
    eventually("only the session for locks has a connection", async || connections(&server) == 1).await;
    let other = connect(&server.url(), "").await.unwrap();
    assert!(other.job("report").once_for("1").done().await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn forty_one_replicas_that_start_together_get_their_shares() {
    let server = start();
    let spawn = async |number| {
        let locks = connect(&server.url(), "").await?;
        let shards = locks.shards("orders", 82).spawn(format!("replica-{number}"), |_, _| std::future::pending());
        Ok::<_, dlock_core::Error>((locks, shards))
    };
    let replicas = try_join_all((0..41).map(spawn)).await.unwrap();
    let shared = async {
        while !replicas.iter().all(|(_, shards)| shards.owned().len() == 2) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(2 * LIMIT, shared).await.expect("each replica has its share");
}

/// A new session would cost each look three more round trips, and the server two writes.
#[tokio::test(flavor = "multi_thread")]
async fn client_without_locks_opens_only_one_connection() {
    let server = start();
    let relay = Relay::to(server.port());
    let locks = connect(&relay.url(&server.url()), "").await.unwrap();
    locks.inspect("k").await.unwrap();
    // Meanwhile, a client with locks closes its idle session.
    let other = connect(&server.url(), "").await.unwrap();
    let _guard = other.lock("k").acquire().await.unwrap();
    other.job("report").history().await.unwrap();
    eventually("each client has one connection", async || connections(&server) == 2).await;
    locks.job("report").history().await.unwrap();
    assert_eq!(relay.connections(), 1);
}

/// In a third of the rounds, the driver tries the silent host first.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: waits for idle sessions to end"]
async fn client_keeps_its_second_session_once_a_silent_server_has_delayed_it() {
    let server = start();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("zk://{},{1},{1}", silent.local_addr().unwrap(), server.address());
    let locks = connect(&url, "").await.unwrap();
    let _guard = locks.lock("k").acquire().await.unwrap();
    for _ in 0..40 {
        locks.job("j").history().await.unwrap();
        tokio::time::sleep(Duration::from_secs(5)).await;
        if connections(&server) == 2 {
            return;
        }
    }
    panic!("each call opens a session");
}
