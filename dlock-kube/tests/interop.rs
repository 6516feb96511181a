//! Tests mutual exclusion between dlock and a leader election that uses the same Lease.
#![allow(clippy::unwrap_used)]

mod support;

use dlock_core::LostCause;
use dlock_fixtures::{KubeServer, wait_until};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};
use support::connect;
use tempfile::TempDir;

/// Changes fields of the Lease `k`, as a program that uses leader election does.
fn write(server: &KubeServer, spec: &str) {
    server.kubectl(&["patch", "lease", "k", "--type=merge", "--patch", &format!(r#"{{"spec": {spec}}}"#)], "");
}

/// Changes the Lease `k` as if another program had acquired it for two seconds. `age` is how long ago that happened.
fn take(server: &KubeServer, age: Duration) {
    let time = humantime::format_rfc3339_micros(SystemTime::now() - age);
    write(server, &format!(r#"{{"holderIdentity": "elector", "leaseDurationSeconds": 2, "renewTime": "{time}"}}"#));
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_of_another_program_is_respected() {
    let server = KubeServer::start();
    let locks = connect(&server.url()).await.unwrap();
    let other = connect(&server.url()).await.unwrap();
    let guard = locks.lock("k").ttl(Duration::from_secs(6)).acquire().await.unwrap();
    server.kubectl(&["label", "lease", "k", "team=red"], "");
    let holder = server.kubectl(&["get", "lease", "k", "--output=jsonpath={.spec.holderIdentity}"], "");
    assert!(holder.ends_with(guard.holder().as_str()), "{holder}");

    take(&server, Duration::ZERO);
    let lost =
        tokio::time::timeout(guard.ttl(), guard.lost()).await.expect("the holder notices the loss within one TTL");
    assert_eq!(lost, LostCause::Revoked);
    let info = other.inspect("k").await.unwrap();
    assert_eq!(info.holders[0].id.as_str(), "elector");

    // A waiting dlock client leaves the other program's fields unchanged. It gets the lock as soon as that program
    // releases the Lease.
    write(&server, r#"{"leaseDurationSeconds": 60}"#);
    let waiting = tokio::spawn(locks.lock("k").acquire());
    while locks.inspect("k").await.unwrap().waiters.is_none_or(|waiters| waiters.is_empty()) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let holder = server.kubectl(&["get", "lease", "k", "--output=jsonpath={.spec.holderIdentity}"], "");
    assert_eq!((&*holder, waiting.is_finished()), ("elector", false));
    write(&server, r#"{"holderIdentity": ""}"#);
    let released = Instant::now();
    waiting.await.unwrap().unwrap().release().await.unwrap();
    assert!(released.elapsed() < Duration::from_secs(3), "[delay] {:?}", released.elapsed());

    // The other program crashes.
    take(&server, Duration::ZERO);
    let crashed = Instant::now();
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    assert!(crashed.elapsed().as_secs() >= 2, "{:?}", crashed.elapsed());
    assert!(crashed.elapsed().as_secs() < 10, "[delay] {:?}", crashed.elapsed());
    let label = server.kubectl(&["get", "lease", "k", "--output=jsonpath={.metadata.labels.team}"], "");
    assert_eq!(label, "red", "dlock keeps the labels of other programs");

    // If the other program crashed hours ago, a new client gets the lock at its first attempt.
    take(&server, Duration::from_secs(7_200));
    let new = connect(&server.url()).await.unwrap();
    new.lock("k").try_acquire().await.unwrap().expect("the lock is free").release().await.unwrap();
}

/// The Kubernetes scheduler elects its leader with client-go, as most controllers do.
#[tokio::test(flavor = "multi_thread")]
async fn leader_election_and_dlock_exclude_each_other() {
    let server = KubeServer::start();
    let locks = connect(&server.url()).await.unwrap();
    let holder = || server.kubectl(&["get", "lease", "k", "--output=jsonpath={.spec.holderIdentity}"], "");
    let guard = locks.lock("k").ttl(Duration::from_secs(6)).acquire().await.unwrap();
    let mut scheduler = server.start_scheduler("k");
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert!(guard.is_valid() && holder().ends_with(guard.holder().as_str()), "the scheduler took a held lock");
    guard.release().await.unwrap();
    while holder().is_empty() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    let waiting = tokio::spawn(locks.lock("k").acquire());
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert!(!waiting.is_finished(), "dlock took the lock while the scheduler held it");
    scheduler.kill();
    let killed = Instant::now();
    waiting.await.unwrap().unwrap().release().await.unwrap();
    assert!(killed.elapsed() < Duration::from_secs(15), "[delay] {:?}", killed.elapsed());
}

/// Each program requests the lock while the other one holds it, so every turn begins with a hand-over.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: builds a Go program and downloads its modules"]
async fn client_go_and_dlock_take_a_hundred_turns_each() {
    const TURNS: u32 = 100;
    let folder = TempDir::new().unwrap();
    let program = folder.path().join("elector");
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut build = Command::new("go");
    build.args(["build", "-o"]).arg(&program).arg(package.join("tests/elector/main.go"));
    // The benchmark's Go module pins the client-go version.
    assert!(build.current_dir(package.join("../tools/bench/compare/peers/go")).status().unwrap().success());

    let server = KubeServer::start();
    let locks = connect(&server.url()).await.unwrap();
    let mut elector = Command::new(program);
    elector.arg(format!("http://127.0.0.1:{}", server.port())).arg(folder.path()).arg(TURNS.to_string());
    let mut elector = elector.spawn().unwrap();
    let inside = folder.path().join("inside");
    for turn in 0..TURNS {
        let guard = locks.lock("k").acquire().await.unwrap();
        std::fs::create_dir(&inside).expect("the other program does not hold the lock");
        std::fs::write(folder.path().join(format!("dlock-{turn}")), "").unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
        std::fs::remove_dir(&inside).unwrap();
        guard.release().await.unwrap();
        let has_turn = || folder.path().join(format!("elector-{turn}")).exists();
        wait_until("the other program gets the lock", Duration::from_secs(30), has_turn);
    }
    assert!(elector.wait().unwrap().success(), "both programs held the lock at the same time");
}
