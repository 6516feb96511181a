//! Tests Redis as teams deploy it: clusters, Sentinels, replicas, managed services, and the URLs for them.
#![allow(clippy::unwrap_used)]

mod cluster;
mod connections;
#[cfg(target_os = "linux")]
mod descriptors;
mod eviction;
mod example;
mod format;
mod healthy;
mod holders;
mod neighbours;
mod notes;
#[cfg(target_os = "linux")]
mod partitions;
mod pauses;
mod power_loss;
mod replaced;
mod replicas;
mod restarts;
mod revoked;
mod sentinel;
mod servers;
mod services;
mod subscription;
mod sweeping;
mod urls;

use dlock_core::{Error, ErrorKind, LockGuard, Locks, Registry, Result};
use dlock_fixtures::{RedisOptions, RedisServer};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// The time limit for something that must happen.
const PATIENCE: Duration = Duration::from_secs(60);
/// The password of the servers, which no message may show.
const PASSWORD: &str = "hunter2";

fn with_password() -> RedisOptions {
    RedisOptions { password: Some(PASSWORD.into()), ..RedisOptions::default() }
}

fn start(settings: &[&str]) -> RedisServer {
    RedisServer::start_with(&RedisOptions::default().with_settings(settings))
}

fn raw(server: &RedisServer) -> redis::Connection {
    redis::Client::open(server.url()).unwrap().get_connection().unwrap()
}

async fn try_connect(url: &str) -> Result<Locks> {
    Registry::new().with(dlock_redis::driver()).connect(url).await
}

async fn connect(url: &str) -> Locks {
    try_connect(url).await.unwrap_or_else(|error| panic!("{url}: {}", error.chain()))
}

#[track_caller]
fn check_error(error: &Error, kind: ErrorKind, words: &str) {
    let message = error.chain();
    assert_eq!(error.kind(), kind, "{message}");
    assert!(message.contains(words), "{words:?} is not in: {message}");
    assert!(!format!("{message}{error:?}").contains(PASSWORD), "{error:?}");
}

async fn refused(url: &str, kind: ErrorKind, words: &str) {
    check_error(&try_connect(url).await.expect_err(url), kind, words);
}

/// Checks that a URL leads to the same locks as a client.
async fn check_same_locks(locks: &Locks, url: &str) {
    let guard = locks.lock("same").acquire().await.unwrap();
    assert!(connect(url).await.lock("same").try_acquire().await.unwrap().is_none(), "{url} has other locks");
    guard.release().await.unwrap();
}

async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let end = Instant::now() + PATIENCE;
    while !condition().await {
        assert!(Instant::now() < end, "not within {PATIENCE:?}: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Lets a new client wait for a lock, and returns when the client is in the queue.
async fn enqueue(url: &str, key: &str) -> JoinHandle<Result<LockGuard>> {
    let locks = connect(url).await;
    let waiters = async || locks.inspect(key).await.unwrap().waiters.unwrap().len();
    let before = waiters().await;
    let waiter = tokio::spawn(locks.lock(key).wait_at_most(PATIENCE).acquire());
    eventually("the client is in the queue", async || waiters().await > before).await;
    waiter
}

/// Waits until a renewal that began after this call has succeeded.
async fn renewed(guard: &LockGuard) {
    for _ in 0..2 {
        guard.renewed(guard.valid_until()).await;
        guard.check().unwrap();
    }
}

/// Runs blocking work, such as the start of servers, without stopping the clients.
fn blocking<T>(work: impl FnOnce() -> T) -> T {
    tokio::task::block_in_place(work)
}
