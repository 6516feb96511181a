//! TLS and users. Errors say what is wrong, and never contain a password.
#![allow(clippy::unwrap_used)]

use dlock_core::{Error, ErrorKind, Locks, Registry};
use dlock_fixtures::{EtcdOptions, EtcdServer};

async fn connect(url: &str) -> Result<Locks, Error> {
    Registry::new().with(dlock_etcd::driver()).connect(url).await
}

/// Creates the users `root` and `app`. `app` may only use the keys of the locks.
fn enable_users(server: &EtcdServer) {
    for words in [
        "user add root:hunter1",
        "user grant-role root root",
        "user add app:hunter2",
        "role add locks",
        "role grant-permission --prefix=true locks readwrite dlock/",
        "user grant-role app locks",
        "auth enable",
    ] {
        server.ctl(&words.split(' ').collect::<Vec<_>>());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn server_needs_a_certificate_of_the_given_authority() {
    let server = EtcdServer::start_with(&EtcdOptions { tls: true, ..EtcdOptions::default() });
    let other = EtcdServer::start_with(&EtcdOptions { tls: true, ..EtcdOptions::default() });
    let ca = |server: &EtcdServer| server.authority().display().to_string();
    let locks = connect(&format!("{}?ca={}", server.url(), ca(&server))).await.unwrap();
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    let by_name = format!("{}?ca={}&domain=localhost", server.url(), ca(&server));
    connect(&by_name).await.unwrap().lock("k").acquire().await.unwrap().release().await.unwrap();
    for url in [
        format!("{}?ca={}", server.url(), ca(&other)),
        format!("{}?ca={}&domain=example.org", server.url(), ca(&server)),
    ] {
        let error = connect(&url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert!(error.to_string().contains("certificate is not trusted"), "{}", error.chain());
    }
    let plain = server.url().replace("etcds", "etcd");
    assert_eq!(connect(&plain).await.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test(flavor = "multi_thread")]
async fn user_needs_its_password_and_only_the_keys_under_the_prefix() {
    let server = EtcdServer::start();
    enable_users(&server);
    let at = server.url().replace("etcd://", "");
    let locks = connect(&format!("etcd://app:hunter2@{at}")).await.unwrap();
    let short = locks.lock("short").ttl(std::time::Duration::from_secs(1)).acquire().await.unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    let waiting = tokio::spawn(locks.lock("k").acquire());
    tokio::time::sleep(std::time::Duration::from_millis(2_500)).await;
    // The user has all permissions that a session needs.
    assert!(short.is_valid());
    short.release().await.unwrap();
    // After a restart, the server no longer accepts the auth tokens that it issued before.
    let server = tokio::task::spawn_blocking(move || {
        let mut server = server;
        server.restart();
        server
    });
    let _server = server.await.unwrap();
    guard.release().await.unwrap();
    let waiting = tokio::time::timeout(std::time::Duration::from_secs(10), waiting);
    let waiting = async { waiting.await.expect("the waiter is served") };
    waiting.await.unwrap().unwrap().release().await.unwrap();
    locks.close().await.unwrap();
    for url in [
        format!("etcd://app:wrong-hunter2@{at}"),
        format!("etcd://nobody:hunter2@{at}"),
        format!("etcd://{at}"),
        format!("etcd://app:hunter2@{at}/elsewhere"),
    ] {
        let error = connect(&url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthorized, "{}", error.chain());
        let shown = format!("{error} {error:?} {}", error.chain());
        assert!(!shown.contains("hunter2"), "{shown}");
    }
    let unknown = connect(&format!("etcd://{at}?cacert=x")).await.unwrap_err();
    assert!(unknown.to_string().contains("ca, cert, domain, key"), "{unknown}");
}

/// Only etcd 3.4.42, 3.5.28, 3.6.9 and later check the token of a keep-alive.
#[tokio::test(flavor = "multi_thread")]
async fn idle_holder_keeps_its_lock_when_a_user_is_added() {
    let server = EtcdServer::start_with(&EtcdOptions { jwt: true, ..EtcdOptions::default() });
    enable_users(&server);
    let locks = connect(&server.url().replace("etcd://", "etcd://app:hunter2@")).await.unwrap();
    let guard = locks.lock("k").ttl(std::time::Duration::from_secs(5)).acquire().await.unwrap();
    let mut until = guard.valid_until();
    // Add the user once the holder is idle, but before the first renewal. After that renewal, the session's clean-up would come in time
    // to replace the token.
    tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    server.ctl(&["--user", "root:hunter1", "user", "add", "other:x"]);
    for _ in 0..2 {
        until = guard.renewed(until).await;
        assert!(guard.is_valid());
    }
    guard.release().await.unwrap();
}
