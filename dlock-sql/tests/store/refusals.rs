//! Tests that rejected requests return errors and are not mistaken for contention.
#![allow(clippy::unwrap_used)]

use crate::common::{Server, connect, connect_backend};
use dlock_conformance::assert_never_contended;
use dlock_core::{ErrorKind, Locks};
use std::time::Duration;

/// `refuse` makes the server reject the user `guarded`, and `allow` makes it accept the user again.
async fn refusals_are_reported(server: &Server, cause: &str, refuse: [&str; 2], allow: &str, kind: ErrorKind) {
    let url = format!("{}?op_timeout=5s", server.url_as("guarded:right"));
    let backend = connect_backend(&url).await.unwrap();
    let patient = Locks::builder(backend.clone()).build().unwrap();
    let hasty = Locks::builder(backend).op_timeout(Duration::from_millis(300)).build().unwrap();
    patient.lock("k").acquire().await.unwrap().release().await.unwrap();
    for sql in refuse {
        server.sql(sql);
    }
    assert_never_contended(&hasty, cause).await;
    let error = patient.lock("k").try_acquire().await.unwrap_err();
    assert_eq!(error.kind(), kind, "{cause}: {}", error.chain());
    server.sql(allow);
}

async fn a_killed_server_is_reported(mut server: Server) {
    let backend = connect_backend(&server.url()).await.unwrap();
    let locks = Locks::builder(backend).op_timeout(Duration::from_millis(300)).build().unwrap();
    server.kill();
    assert_never_contended(&locks, "killed").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes more than ten seconds"]
async fn refusals_of_postgres_are_not_reported_as_contention() {
    let server = Server::postgres();
    drop(connect(&format!("{}?create=true", server.url())).await.unwrap());
    if let Server::Postgres(server) = &server {
        server.create_guarded_user();
    }
    server.sql("GRANT SELECT, INSERT, UPDATE ON dlock_locks TO guarded");
    let cut = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'guarded'";
    let refuse = ["ALTER ROLE guarded PASSWORD 'other'", cut];
    let allow = "ALTER ROLE guarded PASSWORD 'right'";
    refusals_are_reported(&server, "another password", refuse, allow, ErrorKind::Unauthorized).await;
    let refuse = ["ALTER ROLE guarded CONNECTION LIMIT 0", cut];
    let allow = "ALTER ROLE guarded CONNECTION LIMIT -1";
    refusals_are_reported(&server, "too many connections", refuse, allow, ErrorKind::Unavailable).await;
    a_killed_server_is_reported(server).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes more than ten seconds"]
async fn refusals_of_mariadb_are_not_reported_as_contention() {
    let server = Server::mariadb();
    drop(connect(&format!("{}?create=true", server.url())).await.unwrap());
    server.sql("CREATE USER guarded IDENTIFIED BY 'right'; GRANT SELECT, INSERT, UPDATE ON dlock_locks TO guarded");
    let cut = "KILL USER guarded";
    let refuse = ["ALTER USER guarded IDENTIFIED BY 'other'", cut];
    let allow = "ALTER USER guarded IDENTIFIED BY 'right'";
    refusals_are_reported(&server, "another password", refuse, allow, ErrorKind::Unauthorized).await;
    // With these ten connections, the server reaches its connection limit.
    let others = sqlx::mysql::MySqlPoolOptions::new().min_connections(10).max_connections(10);
    let others = others.connect(&server.url()).await.unwrap();
    let refuse = [cut, "SET GLOBAL max_connections = 10"];
    let allow = "SET GLOBAL max_connections = 151";
    refusals_are_reported(&server, "too many connections", refuse, allow, ErrorKind::Unavailable).await;
    drop(others);
    a_killed_server_is_reported(server).await;
}
