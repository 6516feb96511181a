//! Tests TLS modes and passwords. No error may contain the password.
#![allow(clippy::unwrap_used)]

use crate::common::{Server, connect};
use dlock_core::{ErrorKind, Locks, Result};
use dlock_fixtures::{Certificate, MariaDbServer, PostgresServer};
use std::path::Path;

async fn expect_refusal(url: &str, kind: ErrorKind, words: &[&str]) {
    let error = connect(url).await.unwrap_err();
    let text = format!("{}\n{error:?}", error.chain());
    assert_eq!(error.kind(), kind, "{text}");
    for word in words {
        assert!(text.to_lowercase().contains(word), "{word:?} is not in: {text}");
    }
    assert!(!text.contains("hunter2"), "{text}");
}

async fn works(connected: Result<Locks>) {
    let locks = connected.unwrap_or_else(|error| panic!("{}", error.chain()));
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
}

/// `without_tls` is a server that does not support TLS.
async fn tls_modes_are_enforced(server: &Server, without_tls: &Server, authority: &Path) {
    let url = server.url();
    for tls in ["prefer", "require"] {
        works(connect(&format!("{url}?create=true&tls={tls}")).await).await;
    }
    let authority = authority.display();
    works(connect(&format!("{url}?tls=verify-full&tls_ca={authority}")).await).await;
    let words = ["certificate", "unknownissuer", "tls_ca"];
    expect_refusal(&format!("{url}?tls=verify-full&op_timeout=5s"), ErrorKind::Unavailable, &words).await;
    // The certificate is valid for the server's IP address, but not for the name `localhost`.
    let by_name = format!("{}?tls=verify-full&tls_ca={authority}", url.replace("127.0.0.1", "localhost"));
    expect_refusal(&by_name, ErrorKind::Unavailable, &["certificate", "name"]).await;
    let missing_file = format!("{url}?tls=verify-full&tls_ca=/no/such/file");
    expect_refusal(&missing_file, ErrorKind::InvalidConfig, &["/no/such/file"]).await;
    let url = format!("{}?tls=require&op_timeout=5s", without_tls.url());
    expect_refusal(&url, ErrorKind::Unavailable, &["tls"]).await;
}

#[tokio::test]
async fn tls_modes_are_enforced_with_postgres() {
    let server = PostgresServer::start();
    let certificate = server.turn_tls_on().certificate;
    let rules = server.folder().join("data/pg_hba.conf");
    let server = Server::Postgres(server);
    tls_modes_are_enforced(&server, &Server::postgres(), &certificate).await;
    // The server now rejects connections without TLS.
    std::fs::write(rules, "hostssl all all all trust\n").unwrap();
    server.sql("SELECT pg_reload_conf()");
    let url = format!("{}?tls=disable", server.url());
    expect_refusal(&url, ErrorKind::Unauthorized, &["pg_hba.conf"]).await;
}

#[tokio::test]
async fn tls_modes_are_enforced_with_mariadb() {
    let folder = tempfile::TempDir::new().unwrap();
    let certificate = Certificate::make(folder.path());
    let server = Server::MariaDb(MariaDbServer::start_with_tls(&certificate));
    let without_tls = Server::MariaDb(MariaDbServer::start_with(&["--skip-ssl"], None));
    tls_modes_are_enforced(&server, &without_tls, &certificate.certificate).await;
}

#[tokio::test]
async fn a_wrong_password_is_reported_without_the_password() {
    for server in Server::both() {
        drop(connect(&format!("{}?create=true", server.url())).await.unwrap());
        match &server {
            Server::Postgres(server) => server.create_guarded_user(),
            Server::MariaDb(server) => drop(server.sql("CREATE USER guarded IDENTIFIED BY 'right'")),
        }
        server.sql("GRANT SELECT, INSERT, UPDATE ON dlock_locks TO guarded");
        works(connect(&server.url_as("guarded:right")).await).await;
        for user in ["guarded:hunter2", "guarded"] {
            expect_refusal(&server.url_as(user), ErrorKind::Unauthorized, &["credentials"]).await;
        }
    }
}
