//! The server interrupts a request of dlock, and the service then uses the same connection.

use super::{Database, client, on_all, pool_of};
use crate::common::{Server, connect};
use sqlx::{MySql, Pool, Postgres};
use std::time::Duration;

async fn number<DB: Database>(pool: &Pool<DB>, sql: &str) -> i64 {
    DB::execute(&mut pool.acquire().await.unwrap(), sql).await.unwrap()[0]
}

/// Waits until the query returns 1.
async fn until<DB: Database>(pool: &Pool<DB>, sql: &str) {
    let poll = async {
        while number(pool, sql).await != 1 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), poll).await.expect(sql);
}

/// Locks a catalog that the precondition needs, as `VACUUM FULL` does, until the server has ended the request's wait.
/// Without a `limit`, an administrator cancels the request. `left` is what a handler has left on the connection.
async fn interrupt_precondition(server: &Server, limit: Option<&str>, left: &str) -> Pool<Postgres> {
    let pool = pool_of::<Postgres>(&server.url(), 1);
    let locks = client(&pool, "op_timeout=30s").await.unwrap();
    // A session that has cached the catalog's rows does not need its lock.
    pool.acquire().await.unwrap().close().await.unwrap();
    let session = Postgres::execute(&mut pool.acquire().await.unwrap(), "SELECT pg_backend_pid()::bigint").await;
    let session = session.unwrap()[0];
    on_all(&pool, left).await;
    on_all(&pool, &format!("SET {}", limit.unwrap_or("lock_timeout = 0"))).await;

    let [vacuum, watcher] = [1, 1].map(|size| pool_of::<Postgres>(&server.url(), size));
    let is = |state: &str| format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {session} AND {state}");
    let is_waiting = is("wait_event_type = 'Lock'");
    let cancel = |pid: i64| format!("SELECT count(pg_cancel_backend({pid}))");
    let has_failed = is("(state LIKE '%aborted%' OR query LIKE 'ROLLBACK TO%')");
    // The watcher caches the rows of the catalog that it needs.
    for sql in [&is_waiting, &has_failed, &cancel(0)] {
        number(&watcher, sql).await;
    }
    on_all(&vacuum, "BEGIN; LOCK pg_catalog.pg_proc").await;
    let request = tokio::spawn(async move { locks.inspect("k").await });
    if limit.is_none() {
        until(&watcher, &is_waiting).await;
        number(&watcher, &cancel(session)).await;
    }
    until(&watcher, &has_failed).await;
    on_all(&vacuum, "ROLLBACK").await;
    // The service takes the connection as soon as dlock returns it.
    let mut connection = pool.acquire().await.unwrap();
    let found = Postgres::execute(&mut connection, "SELECT pg_backend_pid()::bigint").await;
    assert_eq!(found.unwrap(), [session], "{limit:?}, {left}");
    request.abort();
    drop(connection);
    pool
}

#[tokio::test]
async fn interrupted_precondition_leaves_the_session_as_it_was() {
    let server = Server::postgres();
    server.sql("CREATE TABLE writes (id bigint)");
    for limit in [Some("lock_timeout = 100"), Some("statement_timeout = 500"), None] {
        let pool = interrupt_precondition(&server, limit, "SET application_name = shop").await;
        on_all(&pool, "SET statement_timeout = 0; INSERT INTO writes VALUES (1)").await;
        assert_eq!(server.sql("SELECT count(*) FROM writes"), "1", "{limit:?} has left a transaction open");

        let pool = interrupt_precondition(&server, limit, "BEGIN; INSERT INTO writes VALUES (2)").await;
        assert_eq!(server.sql("SELECT count(*) FROM writes"), "1", "{limit:?}");
        on_all(&pool, "SET statement_timeout = 0; COMMIT").await;
        assert_eq!(server.sql("SELECT count(*) FROM writes"), "2", "{limit:?} has cost the service its write");
        server.sql("DELETE FROM writes");
    }
}

#[tokio::test]
async fn interrupted_request_is_temporary_and_costs_no_connection_in_mariadb() {
    let server = Server::mariadb();
    connect(&format!("{}?create=true", server.url())).await.unwrap();
    let migration = pool_of::<MySql>(&server.url(), 1);
    let is_mariadb = server.sql("SELECT VERSION()").contains("MariaDB");
    for limit in [Some(if is_mariadb { "max_statement_time = 0.5" } else { "max_execution_time = 500" }), None] {
        let pool = pool_of::<MySql>(&server.url(), 1);
        let locks = client(&pool, "op_timeout=30s").await.unwrap();
        let whose = "SELECT CAST(CONNECTION_ID() AS SIGNED)";
        let session = number(&pool, whose).await;
        if let Some(limit) = limit {
            on_all(&pool, &format!("SET SESSION {limit}")).await;
        }
        on_all(&migration, "LOCK TABLES dlock_locks WRITE").await;
        let cancel = async {
            if limit.is_none() {
                let processes = "SELECT count(*) FROM information_schema.processlist";
                until(&migration, &format!("{processes} WHERE id = {session} AND state LIKE 'Waiting for%'")).await;
                on_all(&migration, &format!("KILL QUERY {session}")).await;
            }
        };
        let key = dlock_core::LockKey::new("k").unwrap();
        let (result, ()) = tokio::join!(locks.backend().inspect(&key), cancel);
        on_all(&migration, "UNLOCK TABLES").await;
        let error = result.unwrap_err();
        assert!(error.is_retryable(), "{limit:?}: {}", error.chain());
        assert_eq!(number(&pool, whose).await, session, "{limit:?}");
        // This statement fails inside a transaction. MySQL has no `@@in_transaction`.
        on_all(&pool, "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ").await;
    }
}
