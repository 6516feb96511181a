//! Checks the request counts in docs/reference/costs.md, and the requests that follow a failed one.
#![allow(clippy::unwrap_used)]

mod support;

use dlock_core::{ErrorKind, Locks, Registry};
use dlock_fixtures::{ObjectServer, ObjectServerKind};
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use std::time::Duration;
use support::proxy::{Action, Proxy};

/// Returns the number of reads and writes since the last call.
fn counted(proxy: &Proxy) -> (usize, usize) {
    let log = proxy.take_log();
    let reads = log.iter().filter(|line| line.starts_with("GET")).count();
    (reads, log.len() - reads)
}

async fn connect(url: &str) -> Locks {
    Registry::new().with(dlock_object::driver()).connect(url).await.unwrap()
}

/// Starts a server that contains the test bucket.
async fn start(kind: ObjectServerKind) -> ObjectServer {
    let server = tokio::task::spawn_blocking(move || ObjectServer::start(kind)).await.unwrap();
    connect(&server.url()).await;
    server
}

const SERVICES: [ObjectServerKind; 3] = [ObjectServerKind::S3, ObjectServerKind::Gcs, ObjectServerKind::Azure];

#[tokio::test(flavor = "multi_thread")]
async fn calls_need_the_documented_number_of_requests() {
    join_all(SERVICES.map(check_calls)).await;
}

async fn check_calls(kind: ObjectServerKind) {
    let server = start(kind).await;
    let proxy = Proxy::start(server.port());
    let one = connect(&ObjectServer::url_at(kind, &proxy.address())).await;
    let other = connect(&ObjectServer::url_at(kind, &proxy.address())).await;
    // To connect, each client needs two or three writes and two reads, of which one checks for a move.
    let (reads, writes) = counted(&proxy);
    assert!(reads == 4 && (4..=6).contains(&writes), "{reads} reads and {writes} writes to connect twice");
    let guard = one.lock("k").acquire().await.unwrap();
    assert_eq!(counted(&proxy), (1, 1), "first acquire of a client");
    guard.release().await.unwrap();
    assert_eq!(counted(&proxy), (0, 1), "release");
    let guard = one.lock("k").acquire().await.unwrap();
    assert_eq!(counted(&proxy), (0, 1), "later acquire");
    assert!(other.lock("k").try_acquire().await.unwrap().is_none());
    assert_eq!(counted(&proxy), (1, 0), "first try of a held lock");
    guard.release().await.unwrap();
    other.lock("k").acquire().await.unwrap().release().await.unwrap();
    counted(&proxy);
    one.lock("k").acquire().await.unwrap().release().await.unwrap();
    assert_eq!(counted(&proxy), (1, 3), "acquire after another client, and release");
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_and_holding_need_the_documented_number_of_requests() {
    join_all(SERVICES.map(check_waiting)).await;
}

async fn check_waiting(kind: ObjectServerKind) {
    let server = start(kind).await;
    let holding = Proxy::start(server.port());
    let waiting = Proxy::start(server.port());
    let holder = connect(&ObjectServer::url_at(kind, &holding.address())).await;
    let guard = holder.lock("k").acquire().await.unwrap();
    let waiter = connect(&ObjectServer::url_at(kind, &waiting.address())).await;
    let waiter = tokio::spawn(waiter.lock("k").acquire());
    while holder.inspect("k").await.unwrap().waiters.is_none_or(|waiters| waiters.is_empty()) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    counted(&holding);
    counted(&waiting);
    // In 12 s, the holder renews its lease once, and the waiter repeats its request twice.
    tokio::time::sleep(Duration::from_secs(12)).await;
    let of_holder = counted(&holding);
    let of_waiter = counted(&waiting);
    println!("{kind:?}, in 12 s: the holder needs {of_holder:?} reads and writes, a waiter {of_waiter:?}");
    assert!(of_holder.0 <= 2 && (1..=4).contains(&of_holder.1), "{of_holder:?}");
    // The waiter polls faster at the start of its wait, which adds up to 16 reads.
    assert!((9..=16 + 16).contains(&of_waiter.0) && (1..=6).contains(&of_waiter.1), "{of_waiter:?}");
    guard.release().await.unwrap();
    let guard = waiter.await.unwrap().unwrap();
    let of_holder = counted(&holding);
    let of_waiter = counted(&waiting);
    println!("{kind:?}, hand-over: {of_holder:?} and {of_waiter:?}");
    assert!(of_holder.1 <= 2 && of_waiter.0 <= 3 && of_waiter.1 <= 2, "{of_holder:?} {of_waiter:?}");
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn release_that_was_carried_out_and_then_refused_is_no_loss() {
    let server = start(ObjectServerKind::S3).await;
    let proxy = Proxy::start(server.port());
    let locks = connect(&proxy.url()).await;
    for (status, code, requests) in [(412, "PreconditionFailed", (1, 1)), (503, "SlowDown", (1, 2))] {
        let guard = locks.lock("k").acquire().await.unwrap();
        let mut first = Some(Action::PassAndRefuse(status, code));
        proxy.act(move |_| first.take().unwrap_or(Action::Pass));
        counted(&proxy);
        guard.release().await.expect(code);
        assert_eq!(counted(&proxy), requests, "{code}");
    }

    let guard = locks.lock("k").acquire().await.unwrap();
    assert!(connect(&server.url()).await.break_lock("k", &guard.holder()).await.unwrap());
    assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::LeaseLost);
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_repeats_a_request_after_an_internal_error() {
    let server = start(ObjectServerKind::S3).await;
    let proxy = Proxy::start(server.port());
    let locks = connect(&format!("{}&ttl=1h", proxy.url())).await;
    let _guard = locks.lock("k").acquire().await.unwrap();
    counted(&proxy);
    let mut fails = false;
    proxy.act(move |_| {
        fails = !fails;
        if fails { Action::Refuse(500, "InternalError") } else { Action::Pass }
    });
    assert_eq!(locks.list("").try_collect::<Vec<_>>().await.unwrap().len(), 1);
    assert_eq!(counted(&proxy), (4, 0));
}
