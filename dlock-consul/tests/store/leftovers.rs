//! Abandoned acquire requests leave nothing behind in Consul. Notes and tickets stay.
#![allow(clippy::unwrap_used)]

use crate::support::{self, client, eventually};
use dlock_core::backend::LockBackend;
use dlock_fixtures::ConsulServer;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn dropped_acquires_leave_a_free_lock_and_no_keys() {
    let server = ConsulServer::start();
    let one = client(&server).await;
    let two = client(&server).await;
    dlock_session_tests::dropped_acquires_leave_a_free_lock(&one, &two).await;
    eventually("no entries are left", async || !server.keys("").iter().any(|key| !key.contains("/.withdrawn/"))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_is_free_within_a_ttl_after_max_hold() {
    let server = ConsulServer::start();
    dlock_session_tests::lock_is_free_within_a_ttl_after_max_hold(&client(&server).await, &client(&server).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn note_keeps_its_stored_layout_and_hides_foreign_data() {
    let server = ConsulServer::start();
    let backend = support::backend(&server).await;
    let notes = backend.notes().unwrap();
    let name = dlock_core::LockKey::new("jobs/a.b").unwrap();
    assert!(notes.swap_note(&name, None, "done").await.unwrap());
    assert_eq!(server.keys(""), ["dlock/jobs=2fa=2eb.note"]);
    assert_eq!(server.api("GET", "/v1/kv/dlock/jobs=2fa=2eb.note?raw", ""), "done");
    server.api("PUT", "/v1/kv/dlock/jobs=2fa=2eb.note", "hunter2\n");
    let error = notes.read_note(&name).await.unwrap_err();
    assert!(error.kind() == dlock_core::ErrorKind::Corrupt && !format!("{error:?}").contains("hunter2"), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn ticket_shows_an_upper_bound_of_its_time() {
    let server = ConsulServer::start();
    let locks = client(&server).await;
    let time = Duration::from_secs(600);
    let _ticket = locks.lock("k").acquire().await.unwrap().into_ticket(time).await.unwrap();
    let remaining = locks.inspect("k").await.unwrap().holders[0].remaining.unwrap();
    assert!((time..2 * time).contains(&remaining), "{remaining:?}");
}
