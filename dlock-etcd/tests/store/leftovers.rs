//! Abandoned acquire requests leave nothing behind in etcd.
#![allow(clippy::unwrap_used)]

use crate::support::{client, eventually};
use dlock_core::Clock;
use dlock_fixtures::EtcdServer;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn dropped_acquires_leave_a_free_lock_and_no_keys() {
    let server = EtcdServer::start();
    let one = client(&server).await;
    let two = client(&server).await;
    dlock_session_tests::dropped_acquires_leave_a_free_lock(&one, &two).await;
    eventually("no keys are left in the whole store", async || server.keys("").is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unneeded_entry_is_deleted_within_a_ttl() {
    let server = EtcdServer::start();
    let locks = client(&server).await;
    let other = client(&server).await;
    let clock = Clock::system();
    let ttl = Duration::from_secs(3);
    let guard = locks.lock("held").ttl(ttl).acquire().await.unwrap();
    let in_front = other.lock("waited").ttl(ttl).acquire().await.unwrap();
    let waiting = tokio::spawn(locks.lock("waited").ttl(ttl).acquire());
    let leases = server.ctl(&["lease", "list"]);
    let is_of_holder = |lease: &&str| server.ctl(&["lease", "timetolive", "--keys", lease]).contains("dlock/held/");
    let lease = leases.lines().skip(1).find(is_of_holder).unwrap();
    // Add an orphaned queue entry.
    server.ctl(&["put", "--lease", lease, "dlock/unneeded/x-0123456789abcdef0123456789abcdef", ""]);
    let began = clock.now();
    let next = other.lock("unneeded").wait_at_most(Duration::from_secs(30)).acquire().await.unwrap();
    let took = clock.now().since(began);
    clock.sleep(ttl).await;
    assert!(guard.is_valid() && !waiting.is_finished());
    assert_eq!(server.keys("dlock/held/").len() + server.keys("dlock/waited/").len(), 3, "a needed entry was deleted");
    in_front.release().await.unwrap();
    waiting.await.unwrap().unwrap().release().await.unwrap();
    guard.release().await.unwrap();
    next.release().await.unwrap();
    assert!(took < ttl + Duration::from_secs(2), "[delay] deleted only after {took:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_is_free_within_a_ttl_after_max_hold() {
    let server = EtcdServer::start();
    dlock_session_tests::lock_is_free_within_a_ttl_after_max_hold(&client(&server).await, &client(&server).await).await;
}
