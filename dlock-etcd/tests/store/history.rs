//! The costs that grow with the server's history, and the warning about them.
#![allow(clippy::unwrap_used)]

use crate::support::{client, eventually};
use dlock_core::{Lock, Registry, Severity};
use dlock_fixtures::{EtcdServer, PATIENT, Relay};
use futures_util::{StreamExt, stream};
use std::time::Duration;

/// Returns how often the client's requests scan the folder of this free lock. The lock's key has no characters to
/// escape.
fn scans(relay: &Relay, key: &str) -> usize {
    // A range that reaches the end of the folder `dlock/k/` ends at `dlock/k0`.
    let ranges = String::from_utf8_lossy(&relay.sent()).matches(&format!("dlock/{key}0")).count();
    // The transaction that adds the entry has one range for the case that it fails, which it does not on a free lock.
    ranges - 1
}

#[tokio::test(flavor = "multi_thread")]
async fn free_lock_costs_one_scan_also_for_a_try_and_a_long_hold() {
    let server = EtcdServer::start();
    let relay = Relay::recording(server.port());
    let url = format!("{}?ttl=5s&{PATIENT}", relay.url(&server.url()));
    let locks = Registry::new().with(dlock_etcd::driver()).connect(&url).await.unwrap();
    let modes = [("x", (|lock| lock) as fn(Lock) -> Lock), ("s", Lock::shared), ("p", |lock| lock.permits(2))];
    let reads = server.messages(Some("Range"));
    let mut guards = Vec::new();
    for (name, with_mode) in modes {
        guards.push(with_mode(locks.lock(format!("wait-{name}"))).acquire().await.unwrap());
        guards.push(with_mode(locks.lock(format!("try-{name}"))).try_acquire().await.unwrap().unwrap());
    }
    eventually("each holder has read its entry", async || server.messages(Some("Range")) >= reads + 6).await;
    guards[0].renewed(guards[0].valid_until()).await;
    let mut counts = Vec::new();
    for guard in guards {
        let key = guard.key().to_string();
        guard.release().await.unwrap();
        counts.push((scans(&relay, &key), key));
    }
    assert!(counts.iter().all(|(scans, _)| *scans == 1), "{counts:?}");
    // Each hold has added, read and deleted its entry.
    assert_eq!(server.messages(Some("Txn")), 12);
    let has_six_reads = async || server.messages(Some("Range")) == reads + 6 + server.messages(Some("LeaseKeepAlive"));
    eventually("all further reads belong to keep-alives", has_six_reads).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_try_sees_the_other_readers_and_the_keys_next_to_them() {
    let server = EtcdServer::start();
    let one = client(&server).await;
    let two = client(&server).await;
    let _first = one.lock("k").shared().try_acquire().await.unwrap().unwrap();
    let second = two.lock("k").shared().try_acquire().await.unwrap().expect("readers share the lock");
    assert!(two.lock("k").try_acquire().await.unwrap().is_none());
    second.release().await.unwrap();
    // An entry of a newer format counts as exclusive, whatever its name says.
    server.ctl(&["put", "dlock/k/s-1", dlock_session_tests::NEWER_ENTRY]);
    let tried = two.lock("k").shared().try_acquire();
    let error = tokio::time::timeout(Duration::from_secs(30), tried).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), dlock_core::ErrorKind::Unsupported, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: writes 105,000 revisions"]
async fn diagnosis_warns_of_a_history_that_has_grown_since_the_only_compaction() {
    let server = EtcdServer::start();
    let locks = client(&server).await;
    let raw = etcd_client::Client::connect([server.address()], None).await.unwrap();
    let write = async |count| {
        let put = async |_| drop(raw.kv_client().put("k", "", None).await.unwrap());
        stream::iter(0..count).for_each_concurrent(500, put).await;
    };
    let compaction = async || {
        let findings = locks.backend().diagnose().await.unwrap().findings;
        findings.into_iter().find(|finding| finding.topic == "compaction").unwrap()
    };
    write(10).await;
    server.ctl(&["compact", "10"]);
    assert_eq!(compaction().await.severity, Severity::Ok);
    write(105_000).await;
    let finding = compaction().await;
    assert!(finding.severity == Severity::Warning && finding.message.contains("last 100000"), "{finding:?}");
    server.ctl(&["compact", "100000"]);
    assert_eq!(compaction().await.severity, Severity::Ok);
}
