//! Abandoned acquire requests leave nothing behind in ZooKeeper. Notes stay.
#![allow(clippy::unwrap_used)]

use crate::support::{LIMIT, backend, client, eventually, nodes, raw, session_ids};
use dlock_core::backend::{Attempt, LockBackend, Release, Request};
use dlock_core::{Clock, LockKey, Ttl};
use dlock_fixtures::ZooKeeperServer;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

#[tokio::test(flavor = "multi_thread")]
async fn dropped_acquires_leave_a_free_lock_and_no_nodes() {
    let server = ZooKeeperServer::start();
    let one = client(&server).await;
    let two = client(&server).await;
    let raw = raw(&server).await;
    let clock = Clock::system();
    one.lock("k").acquire().await.unwrap().release().await.unwrap();
    let mut dropped = 0;
    let rounds = if dlock_fixtures::is_full() { 1_000 } else { 200 };
    for round in 0..rounds {
        let holder = if round % 2 == 0 { two.lock("k").try_acquire().await.unwrap() } else { None };
        let moment = clock.now() + Duration::from_micros(dlock_fixtures::seeds::random_below(2_500));
        let lock = if round % 3 == 0 { one.lock("k").shared() } else { one.lock("k") };
        let acquired = clock.timeout_at(moment, lock.acquire()).await;
        dropped += usize::from(acquired.is_none());
        drop(acquired);
        drop(holder);
        // A node that was left behind would stay until the clean-up of its session, which comes every 30 s.
        let guard = match two.lock("k").wait_at_most(Duration::from_secs(10)).acquire().await {
            Ok(guard) => guard,
            Err(error) => panic!("round {round}: {error}; nodes: {:?}", nodes(&raw).await),
        };
        guard.release().await.unwrap();
    }
    println!("{dropped} of {rounds} acquires were dropped");
    assert!(dropped > rounds * 3 / 10, "only {dropped} acquires were dropped");
    eventually("no node is left", async || nodes(&raw).await.is_empty()).await;
}

#[tokio::test]
async fn unneeded_node_is_deleted_within_a_ttl() {
    let server = ZooKeeperServer::start();
    let backend = Arc::new(backend(&server).await);
    let raw = raw(&server).await;
    let ttl = Ttl::new(Duration::from_secs(5)).unwrap();
    let request = |key: &str| Request::new(LockKey::new(key).unwrap()).with_ttl(ttl);
    let held = backend.try_acquire(&request("held")).await.unwrap();
    let Attempt::Acquired(lease) = held else { panic!("the lock is free") };
    // A lease that is dropped without a release leaves its node behind.
    drop(backend.try_acquire(&request("dropped")).await.unwrap());
    let waiting = tokio::spawn({
        let backend = backend.clone();
        let request = request("held");
        async move { backend.acquire(&request).await.map(drop) }
    });
    eventually("another request waits", async || nodes(&raw).await.len() == 3).await;
    waiting.abort();
    let _ = waiting.await;
    let clock = Clock::system();
    let began = Clock::system().now();
    eventually("only the held lock has a node", async || nodes(&raw).await.len() == 1).await;
    let took = clock.now().since(began);
    assert!(lease.deadline().at() > clock.now());
    assert_eq!(session_ids(&backend).len(), 1);
    assert!(took < 2 * ttl.get() + Duration::from_secs(2), "[delay] {took:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_several_attempts_gets_a_free_lock() {
    let server = ZooKeeperServer::start();
    let clients = [client(&server).await, client(&server).await, client(&server).await, client(&server).await];
    for round in 0..150 {
        let key = format!("k{}", round % 3);
        let mut attempts = JoinSet::new();
        for locks in &clients {
            attempts.spawn(locks.lock(&key).try_acquire());
        }
        let guards: Vec<_> = attempts.join_all().await.into_iter().filter_map(Result::unwrap).collect();
        assert_eq!(guards.len(), 1, "round {round}");
        for guard in guards {
            guard.release().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn attempts_during_a_release_leave_no_nodes() {
    let server = ZooKeeperServer::start();
    let holder = client(&server).await;
    let raw = raw(&server).await;
    let clients = [client(&server).await, client(&server).await, client(&server).await];
    // Use a long TTL, so that the test ends before the clients clean up unneeded nodes.
    let ttl = Duration::from_secs(40);
    for round in 0..200 {
        let key = format!("k{round}");
        let guard = holder.lock(&key).ttl(ttl).acquire().await.unwrap();
        let mut attempts = JoinSet::new();
        for locks in &clients {
            let lock = locks.lock(&key).ttl(ttl);
            attempts.spawn(async move {
                if let Some(guard) = lock.try_acquire().await.unwrap() {
                    guard.release().await.unwrap();
                }
            });
        }
        tokio::time::sleep(Duration::from_micros(dlock_fixtures::seeds::random_below(3_000))).await;
        guard.release().await.unwrap();
        tokio::time::timeout(LIMIT, attempts.join_all()).await.expect("attempts do not wait");
        assert_eq!(nodes(&raw).await, [""; 0], "round {round}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn note_keeps_its_stored_layout_and_hides_foreign_data() {
    let server = ZooKeeperServer::start();
    let backend = backend(&server).await;
    let notes = backend.notes().unwrap();
    let name = dlock_core::LockKey::new("jobs/a.b").unwrap();
    assert!(notes.swap_note(&name, None, "done").await.unwrap());
    let raw = raw(&server).await;
    let (data, stat) = raw.get_data("/dlock/jobs%2Fa.b%note").await.unwrap();
    assert_eq!((data.as_slice(), stat.ephemeral_owner), (&b"done"[..], 0));
    raw.set_data("/dlock/jobs%2Fa.b%note", b"hunter2\n", None).await.unwrap();
    let error = notes.read_note(&name).await.unwrap_err();
    assert!(error.kind() == dlock_core::ErrorKind::Corrupt && !format!("{error:?}").contains("hunter2"), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_removes_only_the_empty_folders_that_it_has_created() {
    use zookeeper_client::{Acls, CreateMode};
    let server = ZooKeeperServer::start_with("-Dznode.container.checkIntervalMs=3600000");
    let url = format!("{}?{}", server.url(), dlock_fixtures::PATIENT);
    let connect = async || dlock_core::Registry::new().with(dlock_zk::driver()).connect(&url).await.unwrap();
    let locks = connect().await;
    let raw = raw(&server).await;
    let persistent = CreateMode::Persistent.with_acls(Acls::anyone_all());
    raw.mkdir("/dlock/foreign", &persistent).await.unwrap();
    for key in ["foreign", "replaced", "taken"] {
        locks.lock(key).run(async |_| {}).await.unwrap();
    }
    // On a slow machine, the client may have been first.
    let _ = raw.delete("/dlock/replaced", None).await;
    raw.mkdir("/dlock/replaced", &persistent).await.unwrap();
    let taken = connect().await.lock("taken").acquire().await.unwrap();
    let held = locks.lock("held").acquire().await.unwrap();
    let uses = (0..300).map(|number| locks.lock(format!("orders/{number}")).run(async |_| {}));
    futures_util::future::try_join_all(uses).await.unwrap();
    let folders = async || raw.list_children("/dlock").await.unwrap();
    let count = async || raw.check_stat("/dlock").await.unwrap().unwrap().num_children;
    eventually("the unused folders are gone", async || count().await <= 4).await;
    let mut left = folders().await;
    left.sort();
    assert_eq!(left, ["foreign", "held", "replaced", "taken"]);
    taken.release().await.unwrap();
    held.release().await.unwrap();
}

#[tokio::test]
async fn broken_lock_fails_alone_among_many_releases() {
    use futures_util::future::try_join_all;
    let server = ZooKeeperServer::start();
    let url = format!("{}?{}", server.url(), dlock_fixtures::PATIENT);
    let backend = dlock_zk::ZkBackend::connect(&url.parse().unwrap()).await.unwrap();
    let raw = raw(&server).await;
    let requests: Vec<_> = (0..250).map(|number| Request::new(LockKey::new(format!("k{number}")).unwrap())).collect();
    let attempts = try_join_all(requests.iter().map(|request| backend.try_acquire(request))).await.unwrap();
    let lease = |attempt| if let Attempt::Acquired(lease) = attempt { lease } else { panic!("the lock is free") };
    let leases: Vec<_> = attempts.into_iter().map(lease).collect();
    let broken = nodes(&raw).await.into_iter().find(|node| node.starts_with("/dlock/k120/")).unwrap();
    raw.delete(&broken, None).await.unwrap();
    let answer_by = Clock::system().now() + LIMIT;
    let released = try_join_all(leases.iter().map(|lease| lease.release(answer_by))).await.unwrap();
    assert_eq!(Vec::from_iter((0..250).filter(|number| released[*number] != Release::Released)), [120]);
    assert_eq!(nodes(&raw).await, [""; 0]);
}
