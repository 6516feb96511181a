//! Tests that a listing does not fetch the rows of unused locks.
#![allow(clippy::unwrap_used, clippy::future_not_send, reason = "each test has its own runtime")]

mod common;

use common::Server;
use dlock_core::backend::record::RecordStore;
use dlock_core::{ErrorKind, Locks};
use dlock_sql::{MySqlBackend, MySqlStore, PostgresBackend, PostgresStore};
use futures_util::TryStreamExt;
use std::time::Duration;

async fn only_used_and_unreadable_rows_are_fetched(server: &Server, store: impl RecordStore, locks: Locks) {
    locks.lock("a/unused").acquire().await.unwrap().release().await.unwrap();
    let _guard = locks.lock("a/held").acquire().await.unwrap();
    assert_eq!(store.scan("a/").try_collect::<Vec<_>>().await.unwrap().len(), 2);
    let used: Vec<_> = store.scan_used("a/").map_ok(|(key, _)| key.to_string()).try_collect().await.unwrap();
    assert_eq!(used, ["a/held"]);

    locks.lock("c/finished").at_least(Duration::from_secs(600)).run(async |_| {}).await.unwrap();
    let count = async || store.scan_used("c/").try_collect::<Vec<_>>().await.unwrap().len();
    assert_eq!(count().await, 1);
    server.sql("UPDATE dlock_locks SET expires = '2020-01-01' WHERE holders LIKE '%finished%'");
    assert_eq!(count().await, 0, "the row of a holder that has expired was fetched");

    server.sql("INSERT INTO dlock_locks VALUES ('b/broken', 1, '{ no record', '', NULL, 0, '2020-01-01')");
    let error = locks.list("b/").try_collect::<Vec<_>>().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corrupt, "{error}");

    server.sql(r#"INSERT INTO dlock_locks VALUES ('foreign', 1, '"hunter2"', '', NULL, 0, '2020-01-01')"#);
    let error = locks.inspect("foreign").await.unwrap_err();
    assert!(!format!("{} {error:?}", error.chain()).contains("hunter2"), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_leaves_out_unused_rows() {
    let server = Server::postgres();
    let store = PostgresStore::connect(&format!("{}?create=true", server.url()).parse().unwrap()).await.unwrap();
    let locks = Locks::new(PostgresBackend::with_store(store.clone())).unwrap();
    only_used_and_unreadable_rows_are_fetched(&server, store, locks).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mariadb_leaves_out_unused_rows() {
    let server = Server::mariadb();
    let store = MySqlStore::connect(&format!("{}?create=true", server.url()).parse().unwrap()).await.unwrap();
    let locks = Locks::new(MySqlBackend::with_store(store.clone())).unwrap();
    only_used_and_unreadable_rows_are_fetched(&server, store, locks).await;
}
