//! One case for each state that a service can leave in its pool. The cases of a database share one server.

use super::{Database, all_connections, cancel_after, client, on_all, pool_of};
use crate::common::{Server, connect};
use dlock_core::{Config, Error, FencingToken, JobOutcome, Locks, Registry};
use dlock_fixtures::{Relay, warnings};
use futures_util::TryStreamExt;
use sqlx::{Connection, MySql, Postgres};
use std::time::Duration;

const IN_TEST: &str = "allow_two_holders=transaction";

async fn runs_job(locks: &Locks, id: &str) -> bool {
    let run = locks.job("job").once_for(id).run(async |_| Ok::<_, Error>(()));
    matches!(Box::pin(run).await.unwrap(), JobOutcome::Ran(()))
}

async fn transactions_are_skipped_and_stay_intact<DB: Database>(server: &Server, parameters: &str) {
    let other = connect(&server.url()).await.unwrap();
    // What a handler leaves, how a later one ends it, and how many writes are then stored.
    let mut cases = vec![
        ("BEGIN; INSERT INTO writes VALUES (1)", "COMMIT", "1"),
        ("BEGIN; INSERT INTO writes VALUES (1)", "ROLLBACK", "0"),
        ("START TRANSACTION READ ONLY", "ROLLBACK", "0"),
    ];
    if DB::IS_POSTGRES {
        cases.push(("BEGIN ISOLATION LEVEL SERIALIZABLE; INSERT INTO writes VALUES (1)", "COMMIT", "1"));
        cases.push(("BEGIN; INSERT INTO writes VALUES (1); SAVEPOINT s; SELECT 1 / 0", "ROLLBACK TO s; COMMIT", "1"));
    } else {
        cases.push(("SET autocommit = 0", "ROLLBACK", "0"));
        cases.push(("SET autocommit = 0; INSERT INTO writes VALUES (1)", "COMMIT", "1"));
    }
    for (number, (left, end, stored)) in cases.into_iter().enumerate() {
        let pool = pool_of::<DB>(&server.url(), 2);
        let locks = client(&pool, parameters).await.unwrap();
        warnings::take();
        assert_eq!(DB::execute(&mut pool.acquire().await.unwrap(), left).await.is_err(), left.contains('/'));
        let id = format!("{number}{parameters}");
        let guard = locks.lock("k").acquire().await.unwrap();
        assert!(runs_job(&locks, &id).await, "{left}");
        for mut connection in all_connections(&pool).await {
            // The other connection has no savepoint.
            let _ = DB::execute(&mut connection, end).await;
        }
        assert!(other.lock("k").try_acquire().await.unwrap().is_none(), "{left}");
        assert!(!runs_job(&other, &id).await, "{left}");
        guard.release().await.unwrap();
        assert_eq!(server.sql("SELECT count(*) FROM writes"), stored, "{left}");
        assert_eq!(warnings::take().matches("skipping a connection").count(), 1, "{left}");
        on_all(&pool, "DELETE FROM writes; COMMIT").await;
    }
}

async fn cancelled_begin_erases_no_grant_and_no_run<DB: Database>(server: &Server) {
    let pool = pool_of::<DB>(&server.url(), 2);
    let locks = client(&pool, "").await.unwrap();
    let other = connect(&server.url()).await.unwrap();
    cancel_after(1, Connection::begin(&mut *pool.acquire().await.unwrap())).await;
    let guard = locks.lock("k").acquire().await.unwrap();
    assert!(runs_job(&locks, "cancelled").await);
    on_all(&pool, "ROLLBACK").await;
    assert!(other.lock("k").try_acquire().await.unwrap().is_none());
    assert!(!runs_job(&other, "cancelled").await);
    guard.release().await.unwrap();
}

async fn pool_without_a_usable_connection_names_the_cause<DB: Database>(server: &Server) {
    for size in [1, 3] {
        let pool = pool_of::<DB>(&server.url(), size);
        let locks = client(&pool, "op_timeout=2s").await.unwrap();
        on_all(&pool, "BEGIN; INSERT INTO writes VALUES (1)").await;
        let error = locks.lock("k").try_acquire().await.unwrap_err();
        assert!(error.is_retryable() && error.to_string().contains("open transaction"), "{}", error.chain());
        assert!(error.to_string().contains(&format!("127.0.0.1:{}", server.port())), "{error}");
        on_all(&pool, "COMMIT").await;
        assert_eq!(server.sql("SELECT count(*) FROM writes"), size.to_string());
        locks.lock("k").acquire().await.unwrap().release().await.unwrap();
        on_all(&pool, "DELETE FROM writes").await;
    }
}

async fn test_may_wrap_its_only_connection_in_a_transaction<DB: Database>(server: &Server) {
    let pool = pool_of::<DB>(&server.url(), 1);
    on_all(&pool, "BEGIN").await;
    let refusal = client(&pool, "").await.unwrap_err().to_string();
    assert!(refusal.contains("is in a transaction") && refusal.contains(IN_TEST), "{refusal}");
    let options = dlock_sql::SqlOptions::new();
    assert!(dlock_sql::SqlStore::from_pool(pool.clone(), options.clone()).await.is_err());
    dlock_sql::SqlStore::from_pool(pool.clone(), options.allow_two_holders("transaction").unwrap()).await.unwrap();
    let locks = client(&pool, IN_TEST).await.unwrap();
    assert!(warnings::take().contains("only connection is in a transaction"));
    assert!(runs_job(&locks, "wrapped").await && !runs_job(&locks, "wrapped").await);
    on_all(&pool, "ROLLBACK").await;
    assert!(runs_job(&connect(&server.url()).await.unwrap(), "wrapped").await);
}

/// In PostgreSQL, a failed statement would abort the transaction. In MySQL, `CREATE TABLE` would commit it.
async fn missing_table_leaves_the_transaction_of_a_test_intact<DB: Database>(server: &Server) {
    server.sql("CREATE TABLE outdated (id bigint)");
    let pool = pool_of::<DB>(&server.url(), 1);
    let registry = Registry::new().with(dlock_sql::driver_with(pool.clone()));
    let url = |parameters: &str| format!("{}://?{IN_TEST}&{parameters}", DB::URL_SCHEMES[0]);
    let is_intact = async || {
        let rows = DB::execute(&mut pool.acquire().await.unwrap(), "SELECT count(*) FROM writes").await.unwrap();
        on_all(&pool, "ROLLBACK").await;
        rows == [1] && server.sql("SELECT count(*) FROM writes") == "0"
    };
    for parameters in ["table=absent&create=true", "table=absent", "table=outdated&create=true"] {
        on_all(&pool, "BEGIN; INSERT INTO writes VALUES (1)").await;
        let error = registry.connect(&url(parameters)).await.unwrap_err();
        assert!(is_intact().await, "{parameters}: {}", error.chain());
        let text = error.to_string();
        assert!(text.contains("is in a transaction") && text.contains("run `dlock init`"), "{text}");
        assert_eq!(error.is_not_set_up(), parameters.contains("absent"), "{text}");
    }
    // PostgreSQL can roll a new table back.
    let absent = url("table=absent&create=true");
    on_all(&pool, "BEGIN; INSERT INTO writes VALUES (1)").await;
    assert!(Box::pin(registry.init(&absent.parse().unwrap())).await.is_ok() == DB::IS_POSTGRES && is_intact().await);
    // This follows the advice.
    Box::pin(registry.init(&absent.parse().unwrap())).await.unwrap();
    on_all(&pool, "BEGIN; INSERT INTO writes VALUES (1)").await;
    assert!(runs_job(&registry.connect(&absent).await.unwrap(), "initialized").await && is_intact().await);
}

async fn free_lock_needs_no_further_request_and_shows_a_pooler_no_setting<DB: Database>(server: &Server) {
    let relay = Relay::recording(server.port());
    let plain = if DB::IS_POSTGRES { "sslmode=disable" } else { "ssl-mode=disabled" };
    let pool = pool_of::<DB>(&format!("{}?{plain}", relay.url(&server.url())), 1);
    let locks = client(&pool, "pooler=true").await.unwrap();
    let connection = pool.acquire().await.unwrap();
    let before = relay.sent().len();
    relay.take_exchanges();
    drop(connection);
    locks.lock("free").acquire().await.unwrap().release().await.unwrap();
    let _connection = pool.acquire().await.unwrap();
    // The pool pings the server twice between two uses of a connection.
    assert_eq!(relay.exchanges(), 3 + 4 * 2);
    let sent = String::from_utf8_lossy(&relay.sent()[before..]).into_owned();
    let visible: String = sent.split("$$").step_by(2).collect();
    assert!(!visible.contains("; SET ") && !visible.contains("set_config"), "{visible}");
}

async fn cancelled_fence_leaves_no_transaction<DB: Database>(server: &Server) {
    let relay = Relay::slow(server.port(), Duration::from_millis(2));
    let pool = pool_of::<DB>(&relay.url(&server.url()), 1);
    for polls in 1.. {
        on_all(&pool, "DELETE FROM writes").await;
        let ended = cancel_after(polls, dlock_sql::fence::run(&pool, "r", FencingToken(1), async |_| Ok(()))).await;
        on_all(&pool, "INSERT INTO writes VALUES (1)").await;
        assert_eq!(server.sql("SELECT count(*) FROM writes"), "1", "after {polls} polls");
        if ended.transpose().unwrap().is_some() {
            break;
        }
    }
    // A cancelled body costs no connection, so the session's table survives.
    on_all(&pool, "CREATE TEMPORARY TABLE of_session (id bigint)").await;
    let entered = tokio::sync::Notify::new();
    let body = async |_: &mut DB::Connection| {
        entered.notify_one();
        std::future::pending::<sqlx::Result<()>>().await
    };
    tokio::select! {
        ended = dlock_sql::fence::run(&pool, "r", FencingToken(1), body) => panic!("{ended:?}"),
        () = entered.notified() => {}
    }
    on_all(&pool, "SELECT id FROM of_session; DELETE FROM writes").await;
}

async fn client_keeps_its_table_in_any_schema<DB: Database>(server: &Server) {
    server.sql("CREATE SCHEMA empty_tenant");
    for name in ["select", r#"Tenant-é.'$1' "$$" `\; SELECT x"#] {
        let quote = if DB::IS_POSTGRES { "\"" } else { "`" };
        let schema = format!("{quote}{}{quote}", name.replace(quote, &quote.repeat(2)));
        let pool = pool_of::<DB>(&server.url(), 1);
        on_all(&pool, &format!("CREATE SCHEMA {schema}; {}", DB::switch_to(&schema))).await;
        if DB::IS_POSTGRES {
            on_all(&pool, &dlock_sql::postgres_schema("dlock_locks")).await;
        }
        let clients = [client(&pool, "").await.unwrap(), client(&pool, "pooler=true").await.unwrap()];
        let guard = clients[0].lock("k").acquire().await.unwrap();
        for (locks, tenant) in clients.iter().zip(["empty_tenant", DB::home()]) {
            on_all(&pool, &DB::switch_to(tenant)).await;
            assert!(clients[1].lock("k").try_acquire().await.unwrap().is_none(), "{name}");
            assert_eq!(locks.list("k").try_collect::<Vec<_>>().await.unwrap().len(), 1, "{name}");
            assert!(runs_job(locks, tenant).await);
            locks.backend().diagnose().await.unwrap();
        }
        guard.release().await.unwrap();
    }
}

/// The claim of the build ends with a rollback in PostgreSQL, and the build itself commits in MySQL.
async fn init_builds_the_index_outside_transactions<DB: Database>(server: &Server) {
    crate::index::fill(server, 10).await;
    let pool = pool_of::<DB>(&server.url(), 5);
    for mut connection in all_connections(&pool).await.into_iter().skip(2) {
        DB::execute(&mut connection, "BEGIN; INSERT INTO writes VALUES (1)").await.unwrap();
    }
    let registry = Registry::new().with(dlock_sql::driver_with(pool.clone()));
    let message = Box::pin(registry.init(&server.url().parse().unwrap())).await.unwrap().unwrap();
    assert!(message.contains("added its index"), "{message}");
    assert_eq!(server.sql("SELECT count(*) FROM writes"), "0");
    on_all(&pool, "COMMIT").await;
    assert_eq!(server.sql("SELECT count(*) FROM writes"), "3");
}

async fn locks_work_with_escaped_bytea(server: &Server) {
    let pool = pool_of::<Postgres>(&server.url(), 1);
    on_all(&pool, "SET bytea_output = escape").await;
    assert!(runs_job(&client(&pool, "table=escaped_locks").await.unwrap(), "escaped").await);
}

async fn statement_timeout_costs_no_connection(server: &Server) {
    let pool = pool_of::<Postgres>(&server.url(), 1);
    let locks = client(&pool, "").await.unwrap();
    on_all(&pool, "CREATE TEMPORARY TABLE of_session (id bigint); SET statement_timeout = 300").await;
    let migration = pool_of::<Postgres>(&server.url(), 1);
    on_all(&migration, "BEGIN; LOCK dlock_locks").await;
    let error = locks.inspect("k").await.unwrap_err();
    assert!(error.chain().to_string().contains("statement timeout"), "{}", error.chain());
    on_all(&migration, "ROLLBACK").await;
    on_all(&pool, "SELECT id FROM of_session").await;
}

async fn all_cases<DB: Database>(server: &Server) {
    server.sql("CREATE TABLE writes (id bigint)");
    connect(&format!("{}?create=true", server.url())).await.unwrap();
    Box::pin(free_lock_needs_no_further_request_and_shows_a_pooler_no_setting::<DB>(server)).await;
    Box::pin(cancelled_fence_leaves_no_transaction::<DB>(server)).await;
    for parameters in ["", "pooler=true"] {
        Box::pin(transactions_are_skipped_and_stay_intact::<DB>(server, parameters)).await;
    }
    Box::pin(cancelled_begin_erases_no_grant_and_no_run::<DB>(server)).await;
    Box::pin(pool_without_a_usable_connection_names_the_cause::<DB>(server)).await;
    Box::pin(test_may_wrap_its_only_connection_in_a_transaction::<DB>(server)).await;
    Box::pin(missing_table_leaves_the_transaction_of_a_test_intact::<DB>(server)).await;
    Box::pin(client_keeps_its_table_in_any_schema::<DB>(server)).await;
    Box::pin(init_builds_the_index_outside_transactions::<DB>(server)).await;
}

#[tokio::test]
async fn sessions_of_a_service_affect_no_lock_in_postgres() {
    let server = Server::postgres();
    all_cases::<Postgres>(&server).await;
    Box::pin(locks_work_with_escaped_bytea(&server)).await;
    Box::pin(statement_timeout_costs_no_connection(&server)).await;
}

#[tokio::test]
async fn sessions_of_a_service_affect_no_lock_in_mariadb() {
    let server = Server::mariadb();
    all_cases::<MySql>(&server).await;
    // By default, mysqldump locks all tables in this way.
    let locks = connect(&server.url()).await.unwrap();
    let dump = pool_of::<MySql>(&server.url(), 1);
    on_all(&dump, "LOCK TABLES dlock_locks READ").await;
    let error = locks.lock("backup").try_acquire().await.unwrap_err();
    assert!(error.to_string().contains("--single-transaction"), "{}", error.chain());
}

#[tokio::test]
async fn failover_closes_no_connection_with_a_transaction() {
    let server = Server::postgres();
    server.sql("CREATE TABLE writes (id bigint)");
    let pool = pool_of::<Postgres>(&server.url(), 4);
    let locks = client(&pool, "").await.unwrap();
    on_all(&pool, "SET default_transaction_read_only = on").await;
    let left = "BEGIN READ WRITE; INSERT INTO writes VALUES (1)";
    Postgres::execute(&mut pool.acquire().await.unwrap(), left).await.unwrap();
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    on_all(&pool, "COMMIT").await;
    assert_eq!(server.sql("SELECT count(*) FROM writes"), "1");
}

#[tokio::test]
async fn own_thread_warns_only_with_a_shared_pool() {
    let server = Server::postgres();
    let count = || warnings::count("own_thread does not protect");
    assert_eq!(count(), 0);
    let pool = pool_of::<Postgres>(&server.url(), 2);
    client(&pool, "").await.unwrap();
    connect(&format!("{}?own_thread=true", server.url())).await.unwrap();
    assert_eq!(count(), 0);
    let _by_url = client(&pool, "own_thread=true").await.unwrap();
    let mut config = Config::new(server.url().parse().unwrap());
    config.own_thread = Some(true);
    Registry::new().with(dlock_sql::driver_with(pool)).connect_with(&config).await.unwrap();
    assert_eq!(count(), 2);
}

#[tokio::test]
async fn tests_in_transactions_work_at_any_isolation_level_and_learn_why_a_shared_key_fails() {
    let server = Server::postgres();
    connect(&format!("{}?create=true", server.url())).await.unwrap();
    let test = async |level: &str, prefix: &str| {
        let pool = pool_of::<Postgres>(&server.url(), 1);
        on_all(&pool, &format!("BEGIN ISOLATION LEVEL {level}; SELECT 1::bigint")).await;
        client(&pool, &format!("{IN_TEST}&prefix={prefix}")).await.unwrap()
    };
    let first = test("REPEATABLE READ", "shared").await;
    let _guard = first.lock("k").acquire().await.unwrap();
    assert!(runs_job(&test("SERIALIZABLE", "own").await, "1").await);
    let second = test("READ COMMITTED", "shared").await;
    for error in [second.lock("k").try_acquire().await.unwrap_err(), second.lock("k").acquire().await.unwrap_err()] {
        let message = error.to_string();
        assert!(message.contains("own prefix") && message.contains("READ COMMITTED"), "{}", error.chain());
    }
}
