//! Locks on a MariaDB Galera cluster whose nodes share one address, as behind a Kubernetes Service.
#![allow(clippy::unwrap_used)]

use dlock_core::{Locks, Registry, Severity};
use dlock_fixtures::{MariaDbServer, Relay};
use dlock_sql::{MySqlBackend, MySqlStore, SqlOptions};
use futures_util::future::join_all;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// No node is excluded, however busy the machine is.
const NEVER: Duration = Duration::from_secs(60);

async fn connect(url: &str) -> Locks {
    Registry::new().with(dlock_sql::driver()).connect(&format!("{url}?create=true&op_timeout=30s")).await.unwrap()
}

async fn cluster_finding(locks: &Locks) -> Severity {
    locks
        .backend()
        .diagnose()
        .await
        .unwrap()
        .findings
        .iter()
        .find(|finding| finding.topic == "cluster")
        .unwrap()
        .severity
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: starts a Galera cluster"]
async fn node_that_lags_costs_no_lock_and_conflicts_are_no_errors() {
    let nodes = MariaDbServer::start_galera(2, NEVER);
    let relay = Relay::to(nodes[0].port());
    let locks = connect(&relay.url(&nodes[0].url())).await;
    let direct = [connect(&nodes[0].url()).await, connect(&nodes[1].url()).await];
    let end = Instant::now() + Duration::from_secs(8);
    let lag = || {
        while Instant::now() < end {
            // The node applies no writes while it holds this lock.
            nodes[1].sql("FLUSH TABLES WITH READ LOCK; DO SLEEP(0.6); UNLOCK TABLES; DO SLEEP(0.1)");
        }
    };
    let balance = || {
        for node in nodes.iter().cycle().take_while(|_| Instant::now() < end) {
            relay.lead_to(node.port());
            std::thread::sleep(Duration::from_millis(1));
        }
    };
    let own_lock = async |task: usize| {
        while Instant::now() < end {
            for client in [&locks, &direct[0], &direct[1]] {
                let guard = client.lock(format!("own-{task}")).try_acquire().await.unwrap().expect("the lock is free");
                guard.release().await.unwrap();
            }
        }
    };
    let is_held = AtomicBool::new(false);
    let contend = async |client: &Locks| {
        while Instant::now() < end {
            let guard = client.lock("contended").acquire().await.unwrap();
            assert!(!is_held.swap(true, Ordering::SeqCst), "two holders");
            tokio::task::yield_now().await;
            is_held.store(false, Ordering::SeqCst);
            guard.release().await.unwrap();
        }
    };
    let tasks = async { tokio::join!(join_all((0..8).map(own_lock)), join_all(direct.iter().map(contend))) };
    tokio::task::block_in_place(|| {
        std::thread::scope(|scope| {
            scope.spawn(lag);
            scope.spawn(balance);
            tokio::runtime::Handle::current().block_on(tasks);
        });
    });
    assert_eq!(nodes[0].sql("SET wsrep_sync_wait = 1; SELECT COUNT(*) FROM dlock_locks WHERE holders <> ''"), "0");
    assert_eq!(cluster_finding(&locks).await, Severity::Ok);

    let pool = sqlx::MySqlPool::connect(&nodes[0].url()).await.unwrap();
    let store = MySqlStore::from_pool(pool, SqlOptions::new()).await.unwrap();
    assert_eq!(cluster_finding(&Locks::new(MySqlBackend::with_store(store)).unwrap()).await, Severity::Warning);
}
