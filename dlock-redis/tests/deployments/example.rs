//! Checks what the conformance suite can't see in `examples/short-backend`, which authors of backends copy.

use crate::{PASSWORD, PATIENCE, check_error, eventually, start, with_password};
use dlock_conformance::Proxy;
use dlock_conformance::proxy::{Action, Requests};
use dlock_core::backend::{Attempt, Lease, LockBackend, Release, Request};
use dlock_core::{Clock, ErrorKind, LockKey, Ttl};
use dlock_fixtures::RedisServer;
use futures_util::future::join_all;
use short_backend::ShortBackend;
use std::sync::Arc;

const MOST_CONNECTIONS: usize = 100;

fn request(key: &str) -> Request {
    Request::new(LockKey::new(key).unwrap()).with_ttl(Ttl::new(10 * PATIENCE).unwrap()).with_op_timeout(5 * PATIENCE)
}

async fn acquire(backend: &ShortBackend, key: String) -> Arc<dyn Lease> {
    let Attempt::Acquired(lease) = backend.try_acquire(&request(&key)).await.unwrap() else { panic!("{key} is held") };
    lease
}

#[tokio::test]
async fn thousands_of_locks_share_few_connections() {
    let server = start(&["--maxclients", &MOST_CONNECTIONS.to_string()]);
    let backend = ShortBackend::connect(&server.url(), PATIENCE).await.unwrap();
    let leases = join_all((0..5_000).map(|number| acquire(&backend, number.to_string()))).await;
    let answer_by = Clock::system().now() + 5 * PATIENCE;
    join_all(leases.iter().map(async |lease| lease.renew(answer_by).await.unwrap())).await;
    let releases = join_all(leases.iter().map(async |lease| lease.release(answer_by).await.unwrap())).await;
    assert!(releases.iter().all(|release| *release == Release::Released));
}

#[tokio::test]
async fn renewal_and_release_overtake_requests_that_hang() {
    let server = start(&[]);
    let proxy = Proxy::any_protocol(format!("127.0.0.1:{}", server.port())).await.unwrap();
    let backend = ShortBackend::connect(&format!("redis://{}", proxy.address()), PATIENCE).await.unwrap();
    let lease = acquire(&backend, "held".to_owned()).await;
    let keys: Vec<_> = (0..MOST_CONNECTIONS).map(|number| format!("hangs/{number}/")).collect();
    let rules: Vec<_> = keys.iter().map(|key| proxy.on(Requests::with(key), 0, Action::Hold)).collect();
    let holder = async {
        eventually("a request hangs", async || rules.iter().any(|rule| rule.is_triggered())).await;
        let answer_by = Clock::system().now() + PATIENCE;
        lease.renew(answer_by).await.unwrap();
        lease.release(answer_by).await.unwrap()
    };
    tokio::select! {
        _ = join_all(keys.into_iter().map(|key| acquire(&backend, key))) => panic!("the requests did not hang"),
        release = holder => assert_eq!(release, Release::Released),
    }
}

#[tokio::test]
async fn errors_have_their_kind_and_nothing_shows_the_password() {
    let server = RedisServer::start_with(&with_password());
    let connect = async |url: &str| ShortBackend::connect(url, PATIENCE).await;
    let address = format!("127.0.0.1:{}", server.port());
    for (url, kind, words) in [
        (format!("redis://{address}"), ErrorKind::Unauthorized, "credentials"),
        (format!("redis://:{PASSWORD}x@{address}"), ErrorKind::Unauthorized, "credentials"),
        (format!("redis://{address}?protocol={PASSWORD}"), ErrorKind::InvalidConfig, "URL"),
    ] {
        check_error(&connect(&url).await.unwrap_err(), kind, words);
    }
    let backend = connect(&server.url()).await.unwrap();
    let shown = format!("{backend:?} {:?}", acquire(&backend, "a".to_owned()).await);
    assert!(!shown.contains(PASSWORD), "{shown}");
    server.command(&["HSET", "lock:foreign", "name", "value"]);
    server.command(&["HSET", "lock:damaged", "id", "a", "token", "no number", "label", "b"]);
    for key in ["foreign", "damaged"] {
        check_error(&backend.acquire(&request(key)).await.unwrap_err(), ErrorKind::Corrupt, "not a lock");
    }
}

#[tokio::test]
async fn locks_are_renewed_while_the_server_rejects_new_connections() {
    for server in [start(&[]), RedisServer::start_with(&with_password())] {
        let backend = ShortBackend::connect(&server.url(), PATIENCE).await.unwrap();
        let held = acquire(&backend, "held".to_owned()).await;
        server.expect_ok(&["SET", "lock:foreign", "not a lock"]);
        // This client keeps the server full even if the first one closes its connection.
        let _other = ShortBackend::connect(&server.url(), PATIENCE).await.unwrap();
        server.expect_ok(&["CONFIG", "SET", "maxclients", "1"]);
        let error = ShortBackend::connect(&server.url(), PATIENCE).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
        let answer_by = Clock::system().now() + PATIENCE;
        for tasks in [4, 40] {
            let others = join_all((0..tasks).map(|task| acquire(&backend, format!("{tasks}/{task}"))));
            let (_, renewed) = tokio::join!(others, held.renew(answer_by));
            renewed.unwrap();
            check_error(&backend.try_acquire(&request("foreign")).await.unwrap_err(), ErrorKind::Corrupt, "not a lock");
        }
        assert_eq!(held.release(answer_by).await.unwrap(), Release::Released);
    }
}

#[tokio::test]
async fn user_without_write_permission_is_unauthorized() {
    let server = start(&[]);
    let backend = ShortBackend::connect(&server.url(), PATIENCE).await.unwrap();
    let lease = acquire(&backend, "held".to_owned()).await;
    server.expect_ok(&["ACL", "SETUSER", "default", "-@write"]);
    let answer_by = Clock::system().now() + PATIENCE;
    for error in [
        backend.try_acquire(&request("free")).await.unwrap_err(),
        backend.withdraw(&request("free")).await.unwrap_err(),
        lease.renew(answer_by).await.unwrap_err(),
        lease.release(answer_by).await.unwrap_err(),
    ] {
        check_error(&error, ErrorKind::Unauthorized, "credentials");
    }
}

#[tokio::test]
async fn lock_is_renewed_and_released_while_memory_is_full() {
    let server = start(&[]);
    let backend = ShortBackend::connect(&server.url(), PATIENCE).await.unwrap();
    let lease = acquire(&backend, "held".to_owned()).await;
    server.expect_ok(&["CONFIG", "SET", "maxmemory", "1"]);
    assert_eq!(backend.try_acquire(&request("free")).await.unwrap_err().kind(), ErrorKind::Unavailable);
    let answer_by = Clock::system().now() + PATIENCE;
    lease.renew(answer_by).await.unwrap();
    assert_eq!(lease.release(answer_by).await.unwrap(), Release::Released);
    assert_eq!(server.command(&["EXISTS", "lock:held"]), "0");
    assert_eq!(server.command(&["EXISTS", &format!("ended:{}", lease.holder().as_str())]), "1");
}

#[tokio::test]
async fn connections_to_a_former_primary_are_closed() {
    let old = start(&[]);
    let new = start(&[]);
    let proxy = Proxy::any_protocol(format!("127.0.0.1:{}", old.port())).await.unwrap();
    let backend = ShortBackend::connect(&format!("redis://{}", proxy.address()), PATIENCE).await.unwrap();
    join_all((0..4).map(|number| acquire(&backend, number.to_string()))).await;
    old.expect_ok(&["REPLICAOF", "127.0.0.1", &new.port().to_string()]);
    dlock_conformance::proxy::wire::lead_to(&proxy, format!("127.0.0.1:{}", new.port()));
    assert_eq!(backend.try_acquire(&request("a")).await.unwrap_err().kind(), ErrorKind::Unavailable);
    acquire(&backend, "a".to_owned()).await;
    assert_eq!(new.command(&["EXISTS", "lock:a"]), "1");
}
