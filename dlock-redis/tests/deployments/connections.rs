//! Connections that a gateway forgets, passwords that expire, and a program's own client.

use crate::*;
use dlock_fixtures::{MeteredRelay, Relay};
use dlock_redis::{Credentials, RedisBackend, RedisBuilder};
use futures_util::TryStreamExt;
use std::sync::{Arc, Mutex};

/// The client checks a connection that was silent for one second.
async fn be_idle() {
    tokio::time::sleep(Duration::from_millis(1_100)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_call_succeeds_after_a_gateway_has_forgotten_the_connection() {
    let server = RedisServer::start();
    let gateway = Relay::to(server.port());
    let locks = connect(&gateway.url(&server.url())).await;
    let forget = async || {
        gateway.forget_connections();
        be_idle().await;
    };
    forget().await;
    let guard = locks.lock("k").try_acquire().await.unwrap().unwrap();
    forget().await;
    assert_eq!(locks.list("").try_collect::<Vec<_>>().await.unwrap().len(), 1);
    forget().await;
    guard.release().await.unwrap();
    assert_eq!(server.command(&["EXISTS", "k"]), "0");
    assert!(gateway.connections() >= 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_client_notices_that_its_server_has_become_a_writable_replica() {
    let primary = RedisServer::start();
    let server = start(&["--replica-read-only", "no"]);
    let locks = connect(&server.url()).await;
    server.expect_ok(&["REPLICAOF", "127.0.0.1", &primary.port().to_string()]);
    be_idle().await;
    check_error(&locks.inspect("k").await.unwrap_err(), ErrorKind::Unavailable, "the server is a replica");
}

/// Replaces the password of the user `app`, and closes the user's connections.
fn rotate(server: &RedisServer, password: &str) {
    server.expect_ok(&["ACL", "SETUSER", "app", "on", "resetpass", &format!(">{password}"), "~*", "&*", "+@all"]);
    server.command(&["CLIENT", "KILL", "USER", "app"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn holders_and_waiters_go_on_when_the_password_in_a_file_changes() {
    let server = RedisServer::start();
    let file = tempfile::NamedTempFile::new().unwrap();
    rotate(&server, "one");
    std::fs::write(&file, "one\r\n").unwrap();
    let url = format!("{}?password_file={}", server.url().replace("//", "//app@"), file.path().display());
    let guard = connect(&url).await.lock("k").acquire().await.unwrap();
    let waiter = enqueue(&url, "k").await;

    rotate(&server, "two");
    eventually("the waiter has tried the old password", async || server.command(&["ACL", "LOG"]).contains("auth"))
        .await;
    std::fs::write(&file, "two").unwrap();
    guard.release().await.unwrap();
    waiter.await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_provider_supplies_the_password_of_each_connection() {
    let server = RedisServer::start_with(&with_password());
    let token = Arc::new(Mutex::new(Err("no token yet")));
    let builder = || {
        let token = token.clone();
        let client = redis::Client::open(format!("redis://127.0.0.1:{}", server.port())).unwrap();
        let provider =
            move || std::future::ready(token.lock().unwrap().map(|token| Credentials::new(token).with_username("app")));
        RedisBuilder::from_client(&client).unwrap().credentials(provider)
    };
    check_error(&builder().connect().await.unwrap_err(), ErrorKind::Unavailable, "no token yet");
    rotate(&server, "one");
    *token.lock().unwrap() = Ok("one");
    let locks = Locks::new(builder().connect().await.unwrap()).unwrap();
    let guard = locks.lock("k").ttl(Duration::from_secs(3)).acquire().await.unwrap();
    *token.lock().unwrap() = Ok("two");
    rotate(&server, "two");
    renewed(&guard).await;
    guard.release().await.unwrap();
    assert!(!format!("{:?}", Credentials::new(PASSWORD)).contains(PASSWORD));
}

#[tokio::test]
async fn a_program_can_use_its_own_client() {
    let server = RedisServer::start_with(&with_password());
    let url = format!("{}/3", server.url());
    let client = redis::Client::open(url.as_str()).unwrap();
    let backend = RedisBackend::from_client(&client).await.unwrap();
    assert!(!format!("{backend:?} {:?}", RedisBuilder::from_client(&client)).contains(PASSWORD));
    check_same_locks(&Locks::new(backend).unwrap(), &url).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_client_with_wait_through_outages_waits_longer_than_op_timeout() {
    let server = start(&[]);
    let url = format!("{}?op_timeout=3s", server.url());
    let patient = connect(&format!("{url}&wait_through_outages=true")).await;
    let usual = connect(&url).await;
    server.expect_ok(&["CONFIG", "SET", "maxmemory", "1"]);
    let waiter = tokio::spawn(patient.lock("k").wait_at_most(PATIENCE).acquire());
    for lock in [usual.lock("k").wait_at_most(10 * PATIENCE), patient.lock("other"), patient.lock("k")] {
        let refusal = tokio::time::timeout(PATIENCE / 4, lock.acquire()).await.unwrap();
        assert_eq!(refusal.unwrap_err().kind(), ErrorKind::Unavailable);
    }
    server.expect_ok(&["CONFIG", "SET", "maxmemory", "0"]);
    waiter.await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test]
async fn own_client_gives_its_login_only_to_its_own_server() {
    let [server, other] = [(); 2].map(|()| RedisServer::start_with(&with_password()));
    let registry = Registry::new().with(dlock_redis::driver_with(redis::Client::open(server.url()).unwrap()));
    let locks =
        registry.connect(&format!("redis://127.0.0.1:{}/2?prefix=shop&lazy=true", server.port())).await.unwrap();
    check_same_locks(&locks, &format!("{}/2?prefix=shop", server.url())).await;
    let refusal = registry.connect(&format!("redis://127.0.0.1:{}", other.port())).await.unwrap_err();
    check_error(&refusal, ErrorKind::Unauthorized, "credentials");
    check_same_locks(&registry.connect(&other.url()).await.unwrap(), &other.url()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_after_a_pause_does_not_wait_for_a_greeting() {
    let server = RedisServer::start();
    let gateway = Relay::recording(server.port());
    let locks = connect(&gateway.url(&server.url())).await;
    // A check in the background may come at the same moment, or be late on a busy machine.
    eventually("a call needs no greeting", async || {
        be_idle().await;
        let before = gateway.sent().len();
        locks.lock("k").acquire().await.unwrap().release().await.unwrap();
        !String::from_utf8_lossy(&gateway.sent()[before..]).contains("hello")
    })
    .await;
}

#[tokio::test]
async fn connecting_takes_two_round_trips_and_one_for_the_pause_of_a_new_server() {
    let server = RedisServer::start();
    let relay = MeteredRelay::new(Duration::from_millis(100));
    let url = relay.url(&server.url(), server.port());
    // A stall can split a round trip in two.
    eventually("the checks travel together", async || {
        let before = relay.round_trips();
        connect(&url).await;
        relay.round_trips() - before == 3
    })
    .await;
}
