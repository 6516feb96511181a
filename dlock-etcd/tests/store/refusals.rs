//! If a request fails, the client must report the failure. It must not report that another client holds the lock.
#![allow(clippy::unwrap_used)]

use crate::support;
use dlock_conformance::assert_never_contended;
use dlock_core::{ErrorKind, Locks};
use dlock_etcd::EtcdBackend;
use dlock_fixtures::{EtcdOptions, EtcdServer, Peer};
use std::sync::Arc;
use std::time::Duration;

/// Two clients that share a connection. The second client's calls don't time out.
async fn clients(url: &str) -> (Locks, Locks) {
    let backend = Arc::new(EtcdBackend::connect(&url.parse().unwrap()).await.unwrap());
    let client = |millis| Locks::builder(backend.clone()).op_timeout(Duration::from_millis(millis)).build().unwrap();
    let hasty = client(500);
    let patient = client(30_000);
    // Open a session first, so that later calls don't need to open one.
    patient.lock("before").acquire().await.unwrap().release().await.unwrap();
    (hasty, patient)
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_server_is_unavailable() {
    let mut server = EtcdServer::start();
    let (hasty, _) = clients(&server.url()).await;
    server.kill();
    let error = assert_never_contended(&hasty, "gone").await;
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
}

#[tokio::test(flavor = "multi_thread")]
async fn full_database_is_unavailable_and_the_error_says_what_to_do() {
    let server = EtcdServer::start_with(&EtcdOptions { quota: Some(120_000), ..EtcdOptions::default() });
    let (_, patient) = clients(&server.url()).await;
    let held = patient.lock("held").acquire().await.unwrap();
    let broken = patient.lock("broken").acquire().await.unwrap();
    // This raises the alarm, but keeps the file below its quota. Above it, etcd 3.4.16 refuses every transaction.
    assert!(!server.etcdctl().args(["put", "filler", &"x".repeat(120_000)]).output().unwrap().status.success());

    let error = patient.lock("nobody-has-it").try_acquire().await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("--auto-compaction-retention"), "{}", error.chain());
    held.release().await.expect("locks can be released while the database is full");
    assert!(patient.break_lock("broken", &broken.holder()).await.expect("locks can be broken while it is full"));

    // The error message and the README recommend these steps.
    let status = server.ctl(&["endpoint", "status", "-w", "json"]);
    let revision = status.split("\"revision\":").nth(1).unwrap().split(',').next().unwrap();
    server.ctl(&["compact", revision]);
    server.ctl(&["defrag"]);
    server.ctl(&["alarm", "disarm"]);
    patient.lock("nobody-has-it").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_without_a_leader_is_unavailable() {
    let mut cluster = EtcdServer::start_cluster(&[Peer::free(), Peer::free(), Peer::free()]);
    let (hasty, _) = clients(&cluster[0].url()).await;
    cluster[1].kill();
    cluster[2].kill();
    let error = assert_never_contended(&hasty, "no leader").await;
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_password_is_unauthorized() {
    let server = EtcdServer::start();
    for words in ["user add root:hunter1", "user grant-role root root", "auth enable"] {
        server.ctl(&words.split(' ').collect::<Vec<_>>());
    }
    let (hasty, patient) = clients(&server.url().replace("etcd://", "etcd://root:hunter1@")).await;
    let mut change = server.etcdctl();
    let change = change.args(["--user", "root:hunter1", "user", "passwd", "root", "--interactive=false"]);
    let change = change.stdin(std::process::Stdio::piped()).spawn();
    let mut change = change.unwrap();
    std::io::Write::write_all(change.stdin.as_mut().unwrap(), b"hunter2\n").unwrap();
    assert!(change.wait().unwrap().success());
    assert_never_contended(&hasty, "changed password").await;
    let error = patient.lock("nobody-has-it").try_acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthorized, "{}", error.chain());
}

#[tokio::test(flavor = "multi_thread")]
async fn connecting_waits_for_a_leader() {
    let mut cluster = EtcdServer::start_cluster(&[Peer::free(), Peer::free()]);
    let url = cluster[0].url();
    let connect =
        async move |limit: &str| EtcdBackend::connect(&format!("{url}?op_timeout={limit}").parse().unwrap()).await;
    cluster[1].kill();
    while !connect("500ms").await.is_err_and(|error| error.chain().contains("no leader")) {}
    let restarted = tokio::task::spawn_blocking(move || {
        cluster[1].restart();
        cluster
    });
    connect("120s").await.unwrap();
    restarted.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn entry_of_a_newer_format_is_refused() {
    let server = EtcdServer::start();
    server.ctl(&["put", &format!("dlock/k/x-{:032}", 1), dlock_session_tests::NEWER_ENTRY]);
    dlock_session_tests::newer_format_is_refused(&support::client(&server).await).await;
}
