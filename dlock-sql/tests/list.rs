//! Tests that a listing does not fetch the rows of unused locks.
#![allow(clippy::unwrap_used, clippy::future_not_send, reason = "each test has its own runtime")]

mod common;

use common::{Server, connect};
use dlock_core::record::RecordStore;
use dlock_core::{ErrorKind, LockKey, Locks, Registry, Severity};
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

/// Replaces the table with one that an earlier release has made and used for this many keys.
fn fill_table_without_index(server: &Server, rows: u32) {
    let idle = r#"1, '{"v":1,"last_token":7,"last_exclusive":7}', '', NULL, 7, '2020-01-01'"#;
    server.sql(&match server {
        Server::Postgres(_) => format!(
            "DROP INDEX dlock_locks_in_use; INSERT INTO dlock_locks SELECT n, {idle} FROM generate_series(1, {rows}) n"
        ),
        Server::MariaDb(_) => format!(
            "DROP INDEX in_use ON dlock_locks; INSERT INTO dlock_locks \
             WITH RECURSIVE s (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM s WHERE n < 999) \
             SELECT a.n * 1000 + b.n, {idle} FROM s a, s b WHERE a.n < {rows} / 1000"
        ),
    });
}

/// How many rows the server has read so far.
fn rows_read(server: &Server) -> u64 {
    let counts = match server {
        Server::Postgres(_) => {
            // A session reports its counts when it ends.
            let sessions = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'dlock'";
            dlock_fixtures::wait_until("the clients have gone", Duration::from_secs(30), || {
                server.sql(sessions) == "0"
            });
            server.sql("SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'dlock_locks'")
        }
        Server::MariaDb(_) => server.sql("SHOW GLOBAL STATUS LIKE 'Handler_read%next'"),
    };
    counts.split_whitespace().filter_map(|word| word.parse::<u64>().ok()).sum()
}

async fn warnings_about_rows(locks: &Locks) -> Vec<&'static str> {
    let findings = locks.backend().diagnose().await.unwrap().findings;
    let warnings = findings.iter().filter(|finding| finding.severity == Severity::Warning);
    warnings.map(|finding| finding.topic).filter(|topic| ["index", "rows"].contains(topic)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn init_adds_the_index_and_listings_then_read_only_what_is_in_use() {
    let rows = if dlock_fixtures::is_full() { 100_000 } else { 10_000 };
    for server in Server::both() {
        let url = format!("{}?create=true&op_timeout=1m", server.url());
        let locks = connect(&url).await.unwrap();
        assert!(warnings_about_rows(&locks).await.is_empty());
        fill_table_without_index(&server, rows);
        assert_eq!(warnings_about_rows(&locks).await, ["index", "rows"][..if rows < 100_000 { 1 } else { 2 }]);
        let name = LockKey::new("job").unwrap();
        assert!(locks.backend().notes().unwrap().swap_note(&name, None, "done").await.unwrap());
        locks.lock("held").at_least(Duration::from_secs(600)).run(async |_| {}).await.unwrap();
        let list = async |locks: &Locks| {
            assert_eq!(locks.list("").try_collect::<Vec<_>>().await.unwrap().len(), 1);
            let notes = locks.backend().notes().unwrap().list_notes("");
            assert_eq!(notes.try_collect::<Vec<_>>().await.unwrap().len(), 1);
        };
        list(&locks).await;

        let registry = Registry::new().with(dlock_sql::driver());
        let init = async |url: &str| registry.init(&url.parse().unwrap()).await.unwrap().unwrap();
        server.sql("CREATE USER worker; GRANT SELECT, INSERT, UPDATE ON dlock_locks TO worker");
        let refused = init(&server.url_as("worker")).await;
        assert!(refused.contains("is missing") && refused.contains("in_use"), "{refused}");
        assert!(init(&url).await.ends_with("added its index for listings"));
        let again = init(&url).await;
        assert!(again.contains("is up to date") && !again.contains("index"), "{again}");
        assert!(!warnings_about_rows(&locks).await.contains(&"index"));
        locks.close().await.unwrap();

        let before = rows_read(&server);
        let locks = connect(&url).await.unwrap();
        list(&locks).await;
        locks.close().await.unwrap();
        let read = rows_read(&server) - before;
        assert!(read < 5_000, "two listings have read {read} rows");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_go_on_while_init_builds_the_index_and_a_broken_index_is_replaced() {
    let server = Server::postgres();
    let url = format!("{}?create=true", server.url());
    let locks = connect(&url).await.unwrap();
    fill_table_without_index(&server, 10);
    // The build waits for this transaction.
    let mut transaction = sqlx::PgPool::connect(&server.url()).await.unwrap().begin().await.unwrap();
    sqlx::raw_sql("DELETE FROM dlock_locks WHERE key = '1'").execute(&mut *transaction).await.unwrap();
    let init = async |url: String| PostgresStore::init(&url.parse().unwrap()).await.unwrap();
    let first = tokio::spawn(init(url.clone()));
    let building = "FROM pg_stat_activity WHERE query LIKE 'CREATE INDEX%' AND wait_event_type = 'Lock'";
    let is_building = || server.sql(&format!("SELECT count(*) {building}")) == "1";
    tokio::task::block_in_place(|| dlock_fixtures::wait_until("the build", Duration::from_secs(30), is_building));
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    server.sql(&format!("SELECT pg_cancel_backend(pid) {building}"));
    assert!(first.await.unwrap().contains("index for listings is missing"));
    transaction.rollback().await.unwrap();
    assert!(init(url).await.ends_with("added its index for listings"));
}
