//! Tests that locks work with unusual server settings.
#![allow(clippy::unwrap_used)]

use crate::common::{Server, connect};
use dlock_core::{ErrorKind, Locks};
use dlock_fixtures::{MariaDbServer, PostgresServer, Relay};
use dlock_sql::{MySqlStore, SqlOptions};
use futures_util::TryStreamExt;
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
    let direct = connect(&url).await.unwrap();
    let pooled = connect(&format!("{url}&pooler=true")).await.unwrap();
    let two = connect(&url).await.unwrap();
    // The first write inserts the row, and the others update it.
    for one in [&direct, &direct, &pooled] {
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

#[tokio::test(flavor = "multi_thread")]
async fn writes_behind_a_pooler_name_no_setting() {
    let server = PostgresServer::start_with(&["synchronous_commit=on"], None);
    drop(connect(&format!("{}?create=true", server.url())).await.unwrap());
    let relay = Relay::recording(server.port());
    let url = relay.url(&server.url());
    let locks = connect(&format!("{url}?pooler=true")).await.unwrap();
    for id in ["1", "2"] {
        let work = async |_| Ok::<_, dlock_core::Error>(());
        assert!(matches!(locks.job("k").once_for(id).run(work).await.unwrap(), dlock_core::JobOutcome::Ran(())));
    }
    let sent = String::from_utf8_lossy(&relay.sent()).into_owned();
    assert!(sent.contains("UPDATE") && !sent.contains("set_config"), "{sent}");
}

#[tokio::test(flavor = "multi_thread")]
async fn user_that_may_only_read_sees_the_locks_of_a_primary() {
    let server = Server::postgres();
    let _guard = connect(&format!("{}?create=true", server.url())).await.unwrap().lock("k").acquire().await.unwrap();
    if let Server::Postgres(server) = &server {
        server.create_guarded_user();
    }
    server.sql("GRANT ALL ON dlock_locks TO guarded; ALTER ROLE guarded SET default_transaction_read_only = on");
    let reader = connect(&format!("{}?op_timeout=3s", server.url_as("guarded:right"))).await.unwrap();
    assert!(reader.inspect("k").await.unwrap().is_held());
    assert_eq!(reader.list("").try_collect::<Vec<_>>().await.unwrap().len(), 1);
    let error = reader.lock("free").try_acquire().await.unwrap_err();
    assert!(error.chain().contains("may only read"), "{}", error.chain());
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_listener_pauses_between_its_attempts() {
    let server = Server::postgres();
    let holder = connect(&format!("{}?create=true", server.url())).await.unwrap();
    let guard = holder.lock("k").shared().acquire().await.unwrap();
    if let Server::Postgres(server) = &server {
        server.create_guarded_user();
    }
    server.sql("GRANT ALL ON dlock_locks TO guarded");
    let relay = Relay::to(server.port());
    let url = relay.url(&server.url_as("guarded:right"));
    let locks = connect(&url).await.unwrap();
    let waiter = tokio::spawn(locks.lock("k").run(async |_| ()));
    let listeners = "FROM pg_stat_activity WHERE application_name = 'dlock-listener' AND usename = 'guarded'";
    let is_listening = || server.sql(&format!("SELECT count(*) {listeners}")) == "1";
    tokio::task::block_in_place(|| {
        dlock_fixtures::wait_until("the waiter listens", Duration::from_secs(60), is_listening)
    });
    guard.release().await.unwrap();
    waiter.await.unwrap().unwrap();
    let before = relay.connections();
    let began = std::time::Instant::now();
    server.sql("ALTER ROLE guarded NOLOGIN");
    server.sql(&format!("SELECT pg_terminate_backend(pid) {listeners}"));
    tokio::time::sleep(Duration::from_secs(4)).await;
    let attempts = (relay.connections() - before) as u64;
    assert!((1..=8 + began.elapsed().as_secs() / 2).contains(&attempts), "{attempts} attempts");
}

#[tokio::test(flavor = "multi_thread")]
async fn table_that_has_grown_since_its_analysis_is_not_scanned() {
    let server = PostgresServer::start_with(&["autovacuum=off"], None);
    let locks = connect(&format!("{}?create=true", server.url())).await.unwrap();
    // Most of these requests share a statement.
    let keys = || (0..8).map(|key| locks.lock(format!("k{key}")).run(async |_| {}));
    let pair = async || drop(futures_util::future::try_join_all(keys()).await.unwrap());
    pair().await;
    server.sql("ANALYZE dlock_locks");
    pair().await;
    server.sql("INSERT INTO dlock_locks SELECT n, 1, '', '', NULL, 0, now() FROM generate_series(1, 3000) n");
    for _ in 0..3 {
        pair().await;
    }
    locks.close().await.unwrap();
    let counter = |name: &str| {
        let sql = format!("SELECT {name} FROM pg_stat_user_tables WHERE relname = 'dlock_locks'");
        server.sql(&sql).parse::<u32>().unwrap()
    };
    dlock_fixtures::wait_until("the server has counted", Duration::from_secs(30), || counter("n_tup_upd") >= 72);
    let read = counter("seq_tup_read + idx_tup_fetch");
    assert!(read < 3_000, "{read} rows were read");
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_work_without_plpgsql() {
    let server = Server::postgres();
    drop(connect(&format!("{}?create=true", server.url())).await.unwrap());
    server.sql("DROP EXTENSION plpgsql");
    connect(&server.url()).await.unwrap().lock("k").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn login_defaults_to_the_user_of_the_process_and_a_rejection_has_one_cause() {
    let server = PostgresServer::start();
    let id = std::process::Command::new("id").arg("-un").output().unwrap();
    let user = std::env::var("PGUSER").unwrap_or_else(|_| String::from_utf8_lossy(&id.stdout).trim().to_owned());
    if user != "postgres" {
        server.sql(&format!("CREATE ROLE \"{user}\" LOGIN SUPERUSER"));
    }
    connect(&format!("postgres://127.0.0.1:{}/test?create=true", server.port())).await.unwrap();
    assert_eq!(server.sql("SELECT tableowner FROM pg_tables WHERE tablename = 'dlock_locks'"), user);

    server.create_guarded_user();
    let rejected = connect(&Server::Postgres(server).url_as("guarded:wrong")).await.unwrap_err().chain();
    assert!(rejected.contains("credentials") && !rejected.contains("GRANT"), "{rejected}");
    assert_eq!(rejected.matches("password authentication failed").count(), 1, "{rejected}");
}
