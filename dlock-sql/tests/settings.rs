//! Tests that locks work with unusual server settings.
#![allow(clippy::unwrap_used)]

mod common;

use common::{Server, connect};
use dlock_core::{ErrorKind, Locks};
use dlock_fixtures::{MariaDbServer, PostgresServer};
use dlock_sql::{MySqlStore, SqlOptions};
use std::time::Duration;

/// Checks that two clients exclude each other, and that they can repeatedly update the same row.
async fn two_clients_exclude_each_other(server: &Server) {
    let url = format!("{}?create=true", server.url());
    let clients = [connect(&url).await.unwrap(), connect(&url).await.unwrap()];
    let guard = clients[0].lock("k").ttl(Duration::from_secs(3)).acquire().await.unwrap();
    for _ in 0..4 {
        assert!(clients[1].lock("k").try_acquire().await.unwrap().is_none());
        guard.renewed(guard.valid_until()).await;
        assert!(guard.is_valid(), "lost: {:?}", guard.lost_cause());
    }
    guard.release().await.unwrap();
    let pairs = |locks: Locks| async move {
        for _ in 0..50 {
            locks.lock("k").acquire().await.unwrap().release().await.unwrap();
        }
    };
    let tasks: Vec<_> = (0..6).map(|task| tokio::spawn(pairs(clients[task % 2].clone()))).collect();
    for task in tasks {
        task.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_work_with_any_defaults_of_mariadb() {
    let options = ["--autocommit=0", "--sql-mode=ORACLE,EMPTY_STRING_IS_NULL", "--transaction-isolation=SERIALIZABLE"];
    let server = Server::MariaDb(MariaDbServer::start_with(&options, None));
    two_clients_exclude_each_other(&server).await;
    // dlock does not change the settings of an application's own pool.
    let pool = sqlx::MySqlPool::connect(&server.url()).await.unwrap();
    let error = MySqlStore::from_pool(pool, SqlOptions::new()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{}", error.chain());
    assert!(error.to_string().contains("SET autocommit = 1"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_work_with_any_defaults_of_postgres() {
    for isolation in ["repeatable read", "serializable"] {
        let isolation = format!("default_transaction_isolation={isolation}");
        let server = PostgresServer::start_with(&[&isolation, "TimeZone=Asia/Kathmandu"], None);
        two_clients_exclude_each_other(&Server::Postgres(server)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn grants_survive_a_crash_with_asynchronous_commit() {
    let mut server = PostgresServer::start_with(&["synchronous_commit=off", "wal_writer_delay=10s"], None);
    let url = format!("{}?create=true", server.url());
    let one = connect(&url).await.unwrap();
    let two = connect(&url).await.unwrap();
    // The first write inserts the row, and the second one updates it.
    for _ in 0..2 {
        let guard = one.lock("k").acquire().await.unwrap();
        server = tokio::task::spawn_blocking(move || {
            server.restart();
            server
        })
        .await
        .unwrap();
        assert!(two.lock("k").try_acquire().await.unwrap().is_none(), "the crash undid the grant");
        guard.release().await.unwrap();
    }
}
