//! The client verifies the server's certificate, and reports why it refuses a connection.
#![allow(clippy::unwrap_used)]

use dlock_core::{ErrorKind, Locks, Result};
use dlock_fixtures::{Certificate, RedisOptions, RedisServer};
use dlock_redis::RedisBackend;

async fn connect(url: &str) -> Result<Locks> {
    Locks::new(RedisBackend::connect(&url.parse()?).await?)
}

async fn refused(url: &str, kind: ErrorKind, word: &str) {
    let error = connect(url).await.unwrap_err();
    let told = error.chain().to_string();
    assert_eq!(error.kind(), kind, "{told}");
    assert!(told.contains(word), "{word:?} is not in: {told}");
    assert!(!format!("{told}{error:?}").contains("hunter2"), "{told}");
}

#[tokio::test]
async fn locks_work_over_tls_and_untrusted_servers_are_refused() {
    let folder = tempfile::TempDir::new().unwrap();
    let certificate = Certificate::make(folder.path());
    let authority = certificate.certificate.display().to_string();
    let key = certificate.key.display().to_string();
    let options =
        RedisOptions { certificate: Some(certificate), password: Some("hunter2".into()), ..Default::default() };
    let mut server = RedisServer::start_with(&options);
    let plain = RedisServer::start();

    let url = format!("{}?op_timeout=5s&ca={authority}", server.url());
    let one = connect(&url).await.unwrap();
    let two = connect(&format!("{url}&cert={authority}&key={key}")).await.unwrap();
    let guard = one.lock("k").acquire().await.unwrap();
    let waiter = tokio::spawn(async move { two.lock("k").acquire().await.unwrap().token() });
    while one.inspect("k").await.unwrap().waiters.is_none_or(|waiters| waiters.is_empty()) {
        tokio::task::yield_now().await;
    }
    let token = guard.token();
    guard.release().await.unwrap();
    assert!(waiter.await.unwrap() > token);
    // The client reconnects after a server restart.
    server.restart();
    one.lock("k").acquire().await.unwrap().release().await.unwrap();

    let host = server.url();
    let other = server.url().replace("127.0.0.1", "localhost");
    refused(&format!("{host}?op_timeout=5s"), ErrorKind::Unavailable, "certificate").await;
    refused(&format!("{other}?op_timeout=5s&ca={authority}"), ErrorKind::Unavailable, "certificate").await;
    refused(&format!("{host}?ca=/no/such/file"), ErrorKind::InvalidConfig, "/no/such/file").await;
    refused(&format!("{host}?ca={key}"), ErrorKind::InvalidConfig, "no certificate").await;
    refused(&format!("{host}?cert={authority}"), ErrorKind::InvalidConfig, "needs both").await;
    // A server without TLS mistakes the handshake for the beginning of a command, and waits for the rest.
    let plain = plain.url().replace("redis", "rediss");
    refused(&format!("{plain}?op_timeout=3s"), ErrorKind::Unavailable, "did not answer").await;
}
