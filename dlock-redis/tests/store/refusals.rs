//! If the server rejects a request, the client must report an error. It must not report that another client holds the
//! lock. The conformance suite has the refusals that affect only writes.
#![allow(clippy::unwrap_used)]

use dlock_core::{ErrorKind, Locks};
use dlock_fixtures::{RedisOptions, RedisServer, free_port, wait_until};
use dlock_redis::RedisBackend;
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;

const CALLERS: usize = 20;
/// The number of calls per caller.
const CALLS: usize = 25;

/// Each caller has its own lock, so that each call reaches the server.
fn free(caller: usize) -> String {
    format!("free/{caller}")
}

fn connection(url: &str) -> redis::Connection {
    redis::Client::open(url).unwrap().get_connection().unwrap()
}

fn config(raw: &mut redis::Connection, name: &str, value: impl ToString) {
    let () = redis::cmd("CONFIG").arg("SET").arg(name).arg(value.to_string()).query(raw).unwrap();
}

fn replica_of(raw: &mut redis::Connection, host: &str, port: impl ToString) {
    let () = redis::cmd("REPLICAOF").arg(host).arg(port.to_string()).query(raw).unwrap();
}

/// Runs a script that writes a key, and returns the server's error, if any.
fn refusal(raw: &mut redis::Connection) -> Option<String> {
    redis::cmd("EVAL").arg("return redis.call('SET', 'probe', 1)").arg(0).exec(raw).err().map(|error| error.to_string())
}

/// Two clients that share a connection. `patient` has a long timeout, so that it gets the server's error even on a busy
/// machine.
struct Clients {
    hasty: Locks,
    patient: Locks,
}

async fn clients(url: &str) -> Clients {
    let backend = Arc::new(RedisBackend::connect(&url.parse().unwrap()).await.unwrap());
    let client = |op_timeout| Locks::builder(backend.clone()).op_timeout(op_timeout).build().unwrap();
    Clients { hasty: client(Duration::from_millis(200)), patient: client(Duration::from_secs(3)) }
}

/// Repeatedly tries to acquire free locks, with short time limits.
async fn check_refusals(clients: &Clients, cause: &str) {
    let locks = &clients.hasty;
    let callers = (0..CALLERS).map(|caller| async move {
        for call in 0..CALLS {
            let limit = Duration::from_millis((7 * caller + 3 * call) as u64 % 60);
            let lock = locks.lock(free(caller)).wait_at_most(limit);
            let error = match call % 2 {
                0 => lock.acquire().await.map(drop).unwrap_err(),
                _ => lock
                    .try_acquire()
                    .await
                    .map(|guard| assert!(guard.is_some(), "{cause}: reported as held"))
                    .unwrap_err(),
            };
            let kind = error.kind();
            assert!([ErrorKind::Unavailable, ErrorKind::Unauthorized].contains(&kind), "{cause}: {}", error.chain());
        }
    });
    join_all(callers).await;
    let error = clients.patient.lock(free(0)).try_acquire().await.unwrap_err();
    assert!(error.chain().to_string().to_lowercase().contains(cause), "{cause}: {}", error.chain());
}

async fn check_recovery(clients: &Clients) {
    let guard = clients.patient.lock(free(0)).wait_at_most(Duration::from_secs(30)).acquire().await.unwrap();
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_is_never_reported_as_contention() {
    let mut server = RedisServer::start();
    let other = RedisServer::start();
    let clients = clients(&server.url()).await;
    let mut raw = connection(&server.url());

    config(&mut raw, "replica-serve-stale-data", "no");
    replica_of(&mut raw, "127.0.0.1", free_port());
    check_refusals(&clients, "masterdown").await;
    replica_of(&mut raw, "NO", "ONE");
    check_recovery(&clients).await;

    // The server becomes a replica, and takes a long time to load its data.
    let mut filled = connection(&other.url());
    config(&mut filled, "repl-diskless-sync-delay", 0);
    let fill = "for n = 1, 10000 do redis.call('SET', n, string.rep('x', 2000)) end";
    let () = redis::cmd("EVAL").arg(fill).arg(0).query(&mut filled).unwrap();
    config(&mut raw, "key-load-delay", 1_000);
    config(&mut raw, "loading-process-events-interval-bytes", 1_024);
    replica_of(&mut raw, "127.0.0.1", other.port());
    wait_until("the server loads data", Duration::from_secs(20), || {
        refusal(&mut raw).is_some_and(|error| error.contains("oading"))
    });
    check_refusals(&clients, "loading").await;

    server.kill();
    check_refusals(&clients, "refused").await;
    server.restart();
    check_recovery(&clients).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_password_is_never_reported_as_contention() {
    let server = RedisServer::start_with(&RedisOptions { password: Some("one".into()), ..RedisOptions::default() });
    let clients = clients(&server.url()).await;
    let mut raw = connection(&server.url());
    config(&mut raw, "requirepass", "two");
    for kind in ["normal", "pubsub"] {
        let () = redis::cmd("CLIENT").arg(&["KILL", "TYPE", kind, "SKIPME", "yes"]).query(&mut raw).unwrap();
    }
    check_refusals(&clients, "credentials").await;
}
