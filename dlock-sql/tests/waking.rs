//! Tests how waiters are woken: by advisory locks and their own channel on PostgreSQL, and by named locks on MySQL.
#![allow(clippy::unwrap_used)]

mod common;

use common::{Server, connect};
use dlock_core::{LockGuard, Locks, Result};
use dlock_fixtures::wait_until;
use sqlx::postgres::PgListener;
use std::time::Duration;
use tokio::task::{JoinHandle, block_in_place};

const SOON: Duration = Duration::from_secs(30);
/// Finds the connections that wait for a named lock.
const LISTENING: &str = "FROM information_schema.processlist WHERE state = 'User lock'";

async fn queue_up(locks: &Locks) -> JoinHandle<Result<LockGuard>> {
    let waiters = async || locks.inspect("k").await.unwrap().waiters.unwrap().len();
    let before = waiters().await;
    let waiting = tokio::spawn(locks.lock("k").acquire());
    while waiters().await == before {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    waiting
}

async fn granted(waiting: JoinHandle<Result<LockGuard>>) -> LockGuard {
    tokio::time::timeout(SOON, waiting).await.unwrap().unwrap().unwrap()
}

fn wait_for(server: &Server, query: &str, expected: &str) {
    block_in_place(|| wait_until(query, SOON, || server.sql(query) == expected));
}

fn bell_query(guard: &LockGuard) -> String {
    format!("SELECT IS_USED_LOCK('dlock:{}') IS NOT NULL", guard.holder())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_waiter_without_its_own_channel_is_notified_on_the_shared_one() {
    let server = Server::postgres();
    let url = format!("{}?create=true", server.url());
    let mut shared = PgListener::connect(&server.url()).await.unwrap();
    shared.listen("dlock_grants").await.unwrap();
    let first = connect(&url).await.unwrap().lock("k").acquire().await.unwrap();
    let with_channel = queue_up(&connect(&url).await.unwrap()).await;
    let without_channel = queue_up(&connect(&format!("{url}&pooler=true")).await.unwrap()).await;
    first.release().await.unwrap();
    granted(with_channel).await.release().await.unwrap();
    let id = granted(without_channel).await.holder();
    for expected in [id.to_string(), format!("{id} k")] {
        assert_eq!(shared.recv().await.unwrap().payload(), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_named_lock_wakes_the_next_waiter_but_never_grants_the_lock() {
    let server = Server::mariadb();
    let url = format!("{}?create=true", server.url());
    let clients = [connect(&url).await.unwrap(), connect(&url).await.unwrap(), connect(&url).await.unwrap()];
    let first = clients[0].lock("k").acquire().await.unwrap();
    let [second, third] = [queue_up(&clients[1]).await, queue_up(&clients[2]).await];
    wait_for(&server, &format!("SELECT COUNT(*) {LISTENING}"), "2");

    // The holder's named lock ends with its connection. The first waiter wakes up, and finds that it must go on waiting.
    server.sql(&format!("KILL {}", server.sql(&format!("SELECT IS_USED_LOCK('dlock:{}')", first.holder()))));
    wait_for(&server, &format!("SELECT COUNT(*) {LISTENING}"), "1");
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(first.is_valid() && !second.is_finished() && !third.is_finished());

    first.release().await.unwrap();
    for waiting in [second, third] {
        let guard = granted(waiting).await;
        let has_bell = bell_query(&guard);
        wait_for(&server, &has_bell, "1");
        guard.release().await.unwrap();
        wait_for(&server, &has_bell, "0");
    }

    // A waiter that gives up leaves no named lock, and nobody waiting for one.
    let holder = clients[1].lock("k").acquire().await.unwrap();
    let waiting = queue_up(&clients[2]).await;
    wait_for(&server, &format!("SELECT COUNT(*) {LISTENING}"), "1");
    let id = clients[0].inspect("k").await.unwrap().waiters.unwrap().remove(0).id;
    waiting.abort();
    wait_for(&server, &format!("SELECT COUNT(*) + (IS_USED_LOCK('dlock:{id}') IS NOT NULL) {LISTENING}"), "0");
    assert!(holder.is_valid());

    // Without connections to spare, and behind a pooler, waiters poll.
    holder.release().await.unwrap();
    server.sql("CREATE USER few IDENTIFIED BY 'x' WITH MAX_USER_CONNECTIONS 4; GRANT ALL ON test.* TO few");
    for url in [server.url_as("few:x"), format!("{url}&pooler=true")] {
        let clients = [connect(&url).await.unwrap(), connect(&url).await.unwrap()];
        let holder = clients[0].lock("k").acquire().await.unwrap();
        let waiting = queue_up(&clients[1]).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert_eq!(server.sql(&bell_query(&holder)), "0", "{url}");
        holder.release().await.unwrap();
        granted(waiting).await.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_advisory_lock_replaces_the_notification_but_never_grants_the_lock() {
    const BELLS: &str = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'";
    let server = Server::postgres();
    let url = format!("{}?create=true", server.url());
    let clients = [connect(&url).await.unwrap(), connect(&url).await.unwrap(), connect(&url).await.unwrap()];
    let mut observer = PgListener::connect(&server.url()).await.unwrap();
    let first = clients[0].lock("k").acquire().await.unwrap();
    let second = queue_up(&clients[1]).await;
    wait_for(&server, BELLS, "1");
    let third = queue_up(&clients[2]).await;
    wait_for(&server, &format!("{BELLS} AND NOT granted"), "1");
    let channel = server.sql("SELECT 'dlock_' || (record::json #>> '{queue,1,origin}') FROM dlock_locks");
    observer.listen(&channel).await.unwrap();
    first.release().await.unwrap();
    granted(second).await.release().await.unwrap();
    let holder = granted(third).await;
    server.sql(&format!("NOTIFY {channel}, 'end'"));
    assert_eq!(observer.recv().await.unwrap().payload(), "end", "[delay] the waiter got a notification");
    holder.release().await.unwrap();
    wait_for(&server, BELLS, "0");

    // A holder that did not wait takes its advisory lock for the first waiter. That lock ends early, or after its lifetime.
    for is_killed in [false, true] {
        let holder = clients[1].lock("k").acquire().await.unwrap();
        let waiting = queue_up(&clients[2]).await;
        wait_for(&server, &format!("{BELLS} AND NOT granted"), "1");
        if is_killed {
            server.sql("SELECT pg_terminate_backend(unnest(pg_blocking_pids(pid))) FROM pg_locks WHERE NOT granted");
        }
        wait_for(&server, &format!("{BELLS} AND NOT granted"), "0");
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert!(holder.is_valid() && !waiting.is_finished());
        holder.release().await.unwrap();
        granted(waiting).await.release().await.unwrap();
        wait_for(&server, BELLS, "0");
    }
}
