//! Tests that an administrator's open transaction neither fills the server with sessions, nor fails other keys.
#![allow(clippy::unwrap_used, clippy::future_not_send, reason = "each test has its own runtime")]

use crate::common::{Server, connect, uncommitted};
use dlock_core::{ErrorKind, Locks, Result};
use dlock_fixtures::{PgBouncer, Relay, wait_until};
use futures_util::future::join_all;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(30);

async fn use_lock(locks: &Locks, key: &str) -> Result<()> {
    locks.lock(key).acquire().await?.release().await
}

/// How many statements are in the server, also of clients that have gone.
fn statements(server: &Server) -> usize {
    let count = server.sql(match server {
        Server::Postgres(_) => "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'",
        Server::MariaDb(_) => {
            "SELECT COUNT(*) FROM information_schema.processlist WHERE info LIKE '%dlock_locks%' AND id <> \
             CONNECTION_ID()"
        }
    });
    count.parse().unwrap()
}

/// On a busy machine, connecting can take longer than the short `op_timeout` that a test needs for its calls.
async fn connect_patiently(url: &str) -> Locks {
    let end = Instant::now() + LIMIT;
    loop {
        match connect(url).await {
            Err(error) if error.is_retryable() && Instant::now() < end => println!("{error}"),
            connected => return connected.unwrap(),
        }
    }
}

/// Returns a direct client, and one with `pooler=true`.
async fn clients(server: &Server, pooler: &str, op_timeout: &str) -> [Locks; 2] {
    use_lock(&connect(&format!("{}?create=true&op_timeout=1m", server.url())).await.unwrap(), "stuck").await.unwrap();
    let client = async |url: String| connect_patiently(&format!("{url}op_timeout={op_timeout}")).await;
    [client(server.url() + "?").await, client(format!("{pooler}?pooler=true&")).await]
}

async fn locked_row_fails_only_its_own_key(server: &Server, pooler: &str) {
    let clients = clients(server, pooler, "6s").await;
    let transaction = uncommitted(server, "DELETE FROM dlock_locks WHERE dlock_locks.key = 'stuck'").await;
    let call = async |locks: &Locks, number: u32| {
        tokio::time::sleep(Duration::from_millis(500) * number).await;
        let other = format!("other/{}", dlock_core::HolderId::random());
        let (stuck, other) = tokio::join!(locks.lock("stuck").try_acquire(), use_lock(locks, &other));
        assert_eq!(stuck.unwrap_err().kind(), ErrorKind::Unavailable);
        other.expect("another key");
    };
    let calls = if dlock_fixtures::is_full() { 70 } else { 6 };
    join_all((0..calls).flat_map(|number| clients.each_ref().map(|locks| call(locks, number)))).await;
    let waiting = statements(server);
    assert!(waiting <= 10, "two pools of five have {waiting} statements in the server");
    drop(transaction);
    for locks in &clients {
        locks.lock("stuck").wait_at_most(2 * LIMIT).run(async |_| {}).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn locked_row_fails_only_its_own_key_in_postgres() {
    let server = Server::postgres();
    let pooler = PgBouncer::start(server.port(), 5);
    locked_row_fails_only_its_own_key(&server, &pooler.url()).await;
    let options = pooler.url().parse::<sqlx::postgres::PgConnectOptions>().unwrap().extra_float_digits(None);
    let application = sqlx::PgPool::connect_with(options).await.unwrap();
    for _ in 0..5 {
        let setting = sqlx::raw_sql("SHOW lock_timeout").fetch_one(&application).await.unwrap();
        assert_eq!(sqlx::Row::get::<String, _>(&setting, 0), "0", "a setting has stayed in the pooler's session");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn locked_row_fails_only_its_own_key_in_mariadb() {
    let server = Server::mariadb();
    locked_row_fails_only_its_own_key(&server, &server.url()).await;
}

/// The pool can serve only two calls a second that each wait for a row.
#[tokio::test(flavor = "multi_thread")]
async fn locked_range_fails_only_its_own_keys() {
    let check = async |server: Server| {
        let stuck: Vec<_> = (0..60).map(|number| format!("stuck/{number}")).collect();
        let patient = connect(&format!("{}?create=true&op_timeout=1m", server.url())).await.unwrap();
        // MySQL also locks the gap in front of the range, which must end at "row".
        for key in stuck.iter().map(String::as_str).chain(["row"]) {
            use_lock(&patient, key).await.unwrap();
        }
        let locks = connect(&format!("{}?op_timeout=10s", server.url())).await.unwrap();
        let _transaction = uncommitted(&server, "DELETE FROM dlock_locks WHERE dlock_locks.key LIKE 'stuck/%'").await;
        let call = async |(number, key): (u32, &String)| {
            tokio::time::sleep(Duration::from_millis(100) * number).await;
            let other = format!("other/{number}");
            let (stuck, other) = tokio::join!(locks.lock(key).try_acquire(), use_lock(&locks, &other));
            assert_eq!(stuck.unwrap_err().kind(), ErrorKind::Unavailable);
            other.expect("another key");
        };
        join_all((0..).zip(&stuck).map(call)).await;
    };
    join_all(Server::both().map(check)).await;
}

/// An insertion does not wait for a row that is only selected, so its success says nothing about the row.
#[tokio::test(flavor = "multi_thread")]
async fn only_the_first_write_waits_for_a_row_that_is_selected_for_update() {
    let server = Server::postgres();
    use_lock(&connect(&format!("{}?create=true&op_timeout=1m", server.url())).await.unwrap(), "stuck").await.unwrap();
    let relay = Relay::recording(server.port());
    // A write waits for a fifth of the URL's `op_timeout`. An insertion that took as long would mark the row as locked.
    let patient = connect(&format!("{}?pooler=true&op_timeout=12s", relay.url(&server.url()))).await.unwrap();
    let locks = Locks::builder(patient.backend().clone()).op_timeout(Duration::from_secs(5)).build().unwrap();
    let _transaction = uncommitted(&server, "SELECT FROM dlock_locks WHERE key = 'stuck' FOR UPDATE").await;
    for _ in 0..2 {
        assert_eq!(locks.lock("stuck").try_acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
    }
    let sent = String::from_utf8_lossy(&relay.sent()).into_owned();
    let updates: Vec<_> =
        sent.split("lock_timeout = ").filter(|request| request.contains("(UPDATE dlock_locks")).collect();
    assert!(updates.len() > 1, "the client has sent {} updates", updates.len());
    let waiting = updates.iter().filter(|request| request.starts_with("2400;")).count();
    assert_eq!(waiting, 1, "{waiting} updates have waited for the row");
}

/// While one client waits for the row, the others find its gate closed.
#[tokio::test(flavor = "multi_thread")]
async fn locked_row_is_no_busy_lock_for_several_clients() {
    for server in Server::both() {
        let url = format!("{}?create=true&op_timeout=30s", server.url());
        let clients = join_all([(); 3].map(async |()| connect(&url).await.unwrap())).await;
        use_lock(&clients[0], "stuck").await.unwrap();
        let _transaction = uncommitted(&server, "DELETE FROM dlock_locks WHERE dlock_locks.key = 'stuck'").await;
        // Just after a grant, the lock counts as busy.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let waits = clients.iter().map(|locks| locks.lock("stuck").wait_at_most(Duration::from_secs(2)).acquire());
        for error in join_all(waits).await.into_iter().map(Result::unwrap_err) {
            assert_eq!(error.kind(), ErrorKind::Unavailable, "nobody has held the lock: {error}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn locked_table_keeps_no_statement_of_a_client_that_has_gone() {
    let check = async |server: Server| {
        let clients = clients(&server, &server.url(), "2s").await;
        let is_postgres = matches!(server, Server::Postgres(_));
        let sql = if is_postgres { "ALTER TABLE dlock_locks ADD later int" } else { "LOCK TABLES dlock_locks WRITE" };
        let _transaction = uncommitted(&server, sql).await;
        let fail = async |locks: &Locks| {
            let (used, seen) = tokio::join!(use_lock(locks, "k"), locks.inspect("k"));
            assert!(used.unwrap_err().is_retryable() && seen.unwrap_err().is_retryable());
            // A withdrawal may be unfinished.
            let _ = locks.close().await;
        };
        join_all(clients.iter().map(fail)).await;
        wait_until("the server has ended the statements", LIMIT, || statements(&server) == 0);
    };
    join_all(Server::both().map(check)).await;
}
