//! Tests a failover behind a single address: the old primary is demoted, and keeps its connections open.
#![allow(clippy::unwrap_used)]

use crate::common::{Server, connect};
use dlock_core::ErrorKind;
use dlock_fixtures::{MariaDbServer, PostgresServer, Relay, wait_until};
use futures_util::future::join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

const TTL: Duration = Duration::from_secs(9);
const SOON: Duration = Duration::from_secs(30);

/// Fails over to the replica while ten locks are held and others are acquired and released.
async fn locks_survive_a_failover(primary: Server, replica: Server, user: &str) {
    let address = Relay::to(primary.port());
    let url = address.url(&primary.url_as(user));
    // The replica gets all data first, so the clients need no pause.
    let locks = connect(&format!("{url}?op_timeout=30s&pool=4&allow_two_holders=failover")).await.unwrap();
    let mut held = Vec::new();
    for number in 0..10 {
        held.push(locks.lock(&*format!("held/{number}")).ttl(TTL).acquire().await.unwrap());
    }
    // With another TTL, this task has a queue entry of its own, so the client listens.
    let waiting = tokio::spawn(locks.lock("held/0").ttl(TTL * 2).acquire());
    let pairs = Arc::new(AtomicUsize::new(0));
    let is_over = Arc::new(AtomicBool::new(false));
    let load: Vec<_> = (0..4)
        .map(|task| {
            let locks = locks.clone();
            let pairs = pairs.clone();
            let is_over = is_over.clone();
            tokio::spawn(async move {
                let mut last = None;
                while !is_over.load(Ordering::SeqCst) {
                    let guard = locks.lock(&*format!("load/{task}")).acquire().await.unwrap();
                    assert!(Some(guard.token()) > last, "the token did not grow");
                    last = Some(guard.token());
                    guard.release().await.unwrap();
                    pairs.fetch_add(1, Ordering::SeqCst);
                }
            })
        })
        .collect();
    let more_pairs = async |what: &'static str| {
        let before = pairs.load(Ordering::SeqCst);
        let pairs = pairs.clone();
        let are_done = move || pairs.load(Ordering::SeqCst) > before + 100;
        tokio::task::spawn_blocking(move || wait_until(what, SOON, are_done)).await.unwrap();
    };
    more_pairs("locks are acquired before the failover").await;
    let servers = tokio::task::spawn_blocking(move || {
        match (&primary, &replica) {
            (Server::Postgres(primary), Server::Postgres(replica)) => primary.fail_over_to(replica),
            (Server::MariaDb(primary), Server::MariaDb(replica)) => primary.fail_over_to(replica),
            _ => panic!("the servers are of two kinds"),
        }
        address.lead_to(replica.port());
        (primary, replica)
    });
    let (primary, replica) = servers.await.unwrap();
    more_pairs("locks are acquired after the failover").await;
    // Wait for two renewals, because the old primary may have replied to the first one.
    for _ in 0..2 {
        let renewals = join_all(held.iter().map(|guard| guard.renewed(guard.valid_until())));
        tokio::time::timeout(TTL, renewals).await.expect("each lease is renewed before it ends");
    }
    is_over.store(true, Ordering::SeqCst);
    for task in load {
        task.await.unwrap();
    }
    if let Server::Postgres(_) = replica {
        let listeners = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'dlock-listener'";
        wait_until("the client listens to the new primary", SOON, || replica.sql(listeners) == "1");
        let connections = "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'dlock%'";
        wait_until("no connection stays with the old primary", SOON, || primary.sql(connections) == "0");
    }
    for guard in held {
        assert!(guard.is_valid(), "{} was lost: {:?}", guard.key(), guard.lost_cause());
        guard.release().await.unwrap();
    }
    waiting.await.unwrap().unwrap().release().await.unwrap();
    locks.close().await.unwrap();
    // The client rejects the old primary, because its data may be outdated.
    let error = connect(&primary.url()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
    assert!(error.to_string().contains("read-only"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_survive_a_failover_of_postgres() {
    let primary = PostgresServer::start();
    drop(connect(&format!("{}?create=true", primary.url())).await.unwrap());
    let replica = primary.start_replica();
    locks_survive_a_failover(Server::Postgres(primary), Server::Postgres(replica), "postgres").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes ten seconds of CPU time"]
async fn locks_survive_a_failover_of_mariadb() {
    // In MariaDB, the user root can write even to a read-only server.
    for user in ["locks", "root"] {
        let primary = MariaDbServer::start_with(&["--log-bin", "--server-id=1"], None);
        let replica = primary.start_replica();
        drop(connect(&format!("{}?create=true", primary.url())).await.unwrap());
        primary.sql("CREATE USER locks; GRANT SELECT, INSERT, UPDATE ON test.dlock_locks TO locks");
        locks_survive_a_failover(Server::MariaDb(primary), Server::MariaDb(replica), user).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn read_only_replica_that_repeats_statements_gets_the_same_rows() {
    let primary = MariaDbServer::start_with(&["--log-bin", "--server-id=1", "--binlog-format=STATEMENT"], None);
    let replica = primary.start_replica();
    replica.sql("SET GLOBAL read_only = 1");
    let mut guards = Vec::new();
    for has_pooler in [false, true] {
        let locks = connect(&format!("{}?create=true&pooler={has_pooler}", primary.url())).await.unwrap();
        let keys: Vec<_> = (0..20).map(|number| format!("{has_pooler}/{number}")).collect();
        locks.all(keys.clone()).acquire().await.unwrap().release().await.unwrap();
        for key in keys.iter().chain([&format!("{has_pooler}/new")]) {
            guards.push(locks.lock(key).ttl(SOON * 10).acquire().await.unwrap());
        }
    }
    let rows = "SELECT * FROM dlock_locks ORDER BY dlock_locks.key";
    let has_table = || !replica.sql("SHOW TABLES LIKE 'dlock_locks'").is_empty();
    let is_equal = || has_table() && replica.sql(rows) == primary.sql(rows);
    tokio::task::block_in_place(|| wait_until("the replica has the same rows", SOON, is_equal));
}
