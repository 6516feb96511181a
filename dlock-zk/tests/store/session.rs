//! Tests how sessions are kept alive, and how holders notice that a session has ended.
#![allow(clippy::unwrap_used)]

use crate::support::{LIMIT, backend, client, eventually, nodes, raw, session_ids};
use dlock_core::{Clock, ErrorKind, LockGuard, Locks, LostCause};
use dlock_fixtures::{MeteredRelay, PATIENT, Relay, ZooKeeperServer, free_port, with_parameters};
use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

#[tokio::test(flavor = "multi_thread")]
async fn thousand_held_locks_need_no_more_packets_than_their_session() {
    let server = ZooKeeperServer::start();
    let locks = client(&server).await;
    let ttl = Duration::from_secs(3);
    let acquiring: JoinSet<_> = (0..1_000).map(|number| locks.lock(format!("k{number}")).ttl(ttl).acquire()).collect();
    let guards: Vec<LockGuard> = acquiring.join_all().await.into_iter().map(Result::unwrap).collect();
    let are_watched = async || {
        guards.iter().for_each(|guard| guard.check().unwrap());
        server.metric("zk_watch_count") >= 1_000
    };
    eventually("all locks are watched", are_watched).await;
    let before = server.metric("zk_packets_received");
    Clock::system().sleep(2 * ttl).await;
    let packets = server.metric("zk_packets_received") - before;
    println!("{packets} packets in {:?} with 1000 locks held", 2 * ttl);
    // Apart from pings, the client sends three keep-alives and one listing per TTL. Each has two packets.
    assert!(packets < 46, "{packets} packets");
    assert!(guards.iter().all(|guard| guard.is_valid()));
    assert_eq!(server.metric("zk_ephemerals_count"), 1_000);
    locks.close().await.unwrap();
    assert_eq!(server.metric("zk_ephemerals_count"), 0, "a closed client has no locks");
}

async fn connect(url: &str) -> Locks {
    dlock_core::Registry::new().with(dlock_zk::driver()).connect(url).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: the server is away for 14 s"]
async fn client_works_and_keeps_its_lock_as_soon_as_its_only_server_is_back() {
    let mut server = ZooKeeperServer::start();
    let relay = Relay::to(server.port());
    let locks = connect(&relay.url(&server.url())).await;
    let guard = locks.lock("held").acquire().await.unwrap();
    // The relay hides the start, during which the server may leave a connection unanswered.
    relay.lead_to(free_port());
    let back = Clock::system().now() + Duration::from_secs(14);
    tokio::task::block_in_place(|| server.restart());
    // The first requests after a start are slow.
    connect(&format!("{}?{PATIENT}", server.url())).await.lock("first").run(async |_| {}).await.unwrap();
    Clock::system().sleep_until(back).await;
    relay.lead_to(server.port());
    assert!(locks.lock("free").try_acquire().await.expect("a try after the restart").is_some());
    guard.release().await.unwrap();
}

/// One session would end with a transaction of 2.4 MB, which the server can't read again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes 10,000 locks, and waits for their TTL"]
async fn server_restarts_after_a_client_with_many_long_keys_has_died() {
    let mut server = ZooKeeperServer::start();
    let relay = Relay::to(server.port());
    let locks = connect(&format!("{}?ttl=20s&{PATIENT}", relay.url(&server.url()))).await;
    let key = |number| format!("/srv/data/exports/2026/{number:0>130}.csv");
    let guards = try_join_all((0..10_000).map(|number| locks.lock(key(number)).acquire())).await.unwrap();
    assert_eq!(server.metric("zk_ephemerals_count"), 10_000);
    assert_eq!(session_ids(locks.backend()).len(), 5);
    relay.cut();
    guards[0].lost().await;
    eventually("the sessions have expired", async || server.metric("zk_ephemerals_count") == 0).await;
    tokio::task::block_in_place(|| server.restart());
    assert!(client(&server).await.lock(key(0)).try_acquire().await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_reads_empty_folders_in_batches() {
    let server = ZooKeeperServer::start();
    let locks = connect(&format!("{}?{PATIENT}", server.url())).await;
    let _guard = locks.lock("k1000x").acquire().await.unwrap();
    // Unlike a used lock's folder, these stay until the test ends.
    let raw = raw(&server).await;
    let options = zookeeper_client::CreateMode::Persistent.with_acls(zookeeper_client::Acls::anyone_all());
    let folders: Vec<_> = (0..2_000).map(|number| format!("/dlock/k{number}")).collect();
    try_join_all(folders.iter().map(|folder| raw.create(folder, &[], &options))).await.unwrap();
    let before = server.metric("zk_packets_received");
    let listed: Vec<_> = locks.list("").map_ok(|info| info.key.to_string()).try_collect().await.unwrap();
    let packets = server.metric("zk_packets_received") - before;
    assert_eq!(listed, ["k1000x"]);
    assert!(packets < 100, "{packets} packets");
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_run_again_soon_after_the_server_has_lost_its_data() {
    let mut server = ZooKeeperServer::start();
    let locks = connect(&format!("{}?ttl=40s", server.url())).await;
    let run = async |id: u32| {
        locks.job("report").once_for(id.to_string()).run(async |_| Ok::<_, dlock_core::Error>(())).await.is_ok()
    };
    // The new server will not catch up with these transactions.
    for id in 0..50 {
        assert!(run(id).await);
    }
    let guard = locks.lock("k").acquire().await.unwrap();
    tokio::task::block_in_place(|| server.wipe());
    assert_eq!(tokio::time::timeout(LIMIT, guard.lost()).await, Ok(LostCause::SessionEnded));
    eventually("a job runs", async || run(50).await).await;
    locks.close().await.unwrap();
}

/// By default, the log that a backup copies has 64 MB.
const SMALL_LOG: &str = "-Dzookeeper.preAllocSize=64";

/// Moves the server on by this many transactions.
async fn write(server: &ZooKeeperServer, count: usize) {
    let raw = raw(server).await;
    try_join_all((0..count).map(|_| raw.set_data("/dlock", b"", None))).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_notices_a_restore_whether_or_not_the_server_takes_its_session_back() {
    // The server takes a session back once it has caught up with the transactions that the session has seen.
    for (writes, cause) in [(0, LostCause::SessionEnded), (400, LostCause::Revoked)] {
        let mut server = ZooKeeperServer::start_with(SMALL_LOG);
        let relay = Relay::to(server.port());
        let locks = connect(&format!("{}?ttl=40s&{PATIENT}", relay.url(&server.url()))).await;
        let _kept = locks.lock("kept").acquire().await.unwrap();
        server.back_up();
        write(&server, 200).await;
        let guard = locks.lock("k").acquire().await.unwrap();
        let restored = tokio::task::block_in_place(|| server.start_from_backup(SMALL_LOG));
        write(&restored, writes).await;
        let other = connect(&format!("{}?{PATIENT}", restored.url())).await;
        let second = other.lock("k").try_acquire().await.unwrap().expect("the backup lacks the lock");
        relay.lead_to(restored.port());
        server.kill();
        assert_eq!(tokio::time::timeout(2 * LIMIT, guard.lost()).await, Ok(cause), "{writes} writes");
        second.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn error_of_a_session_that_a_restored_server_refuses_names_the_restore() {
    let mut server = ZooKeeperServer::start_with(SMALL_LOG);
    let relay = Relay::to(server.port());
    let locks = connect(&format!("{}?ttl=40s&op_timeout=3s", relay.url(&server.url()))).await;
    let _guard = locks.lock("before").wait_at_most(LIMIT).acquire().await.unwrap();
    server.back_up();
    write(&server, 500).await;
    locks.inspect("before").await.unwrap();
    let restored = tokio::task::block_in_place(|| server.start_from_backup(SMALL_LOG));
    relay.lead_to(restored.port());
    server.kill();
    // On a busy machine, the first calls fail before the client has reached the server.
    eventually("the error names the restore", async || {
        let error = locks.lock("k").try_acquire().await.expect_err("the session is refused");
        println!("{error}");
        error.is_retryable() && error.to_string().contains("restore") && !error.to_string().contains("op_timeout")
    })
    .await;
}

/// The driver notices the silence after about a second, and tries to reconnect up to 3.5 s later, and then after 7 s.
#[tokio::test(flavor = "multi_thread")]
async fn error_after_an_ordinary_outage_does_not_suggest_a_restore() {
    let server = ZooKeeperServer::start();
    let relay = Relay::to(server.port());
    let locks = connect(&format!("{}?ttl=15s&op_timeout=1s", relay.url(&server.url()))).await;
    // On a busy machine, the driver may reconnect before the client has seen that the server is back.
    eventually("an error says that the client waits", async || {
        eventually("the client has a session", async || locks.lock("before").try_acquire().await.is_ok()).await;
        relay.lead_to(free_port());
        relay.forget_connections();
        tokio::time::sleep(Duration::from_secs(5)).await;
        relay.lead_to(server.port());
        let mut errors = String::new();
        eventually("the client has reconnected", async || {
            locks.lock("k").try_acquire().await.inspect_err(|error| errors += &error.chain()).is_ok()
        })
        .await;
        println!("{errors}");
        assert!(!errors.contains("restore"), "{errors}");
        errors.contains("waiting to reconnect")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_clients_get_their_locks_while_a_minority_of_the_hosts_is_silent() {
    let server = ZooKeeperServer::start();
    lock_beside_silent_hosts(&server.address(), 40, Duration::ZERO, |hosts| format!("zk://{hosts}")).await;
}

#[cfg(feature = "tls")]
#[tokio::test(flavor = "multi_thread")]
async fn new_clients_with_tls_get_their_locks_while_a_minority_of_the_hosts_is_silent() {
    let (_server, address, files) = ZooKeeperServer::start_with_tls();
    let url = |hosts: &str| {
        format!("zks://{hosts}?ca={0}&cert={0}&key={1}", files.certificate.display(), files.key.display())
    };
    // The server's first handshake is slow.
    connect(&format!("{}&{PATIENT}", url(&address))).await.close().await.unwrap();
    // Many handshakes at the same time would overload a server that has just started.
    let clients = if dlock_fixtures::is_full() { 40 } else { 12 };
    lock_beside_silent_hosts(&address, clients, Duration::from_millis(500), url).await;
}

/// A listener that accepts no connection is as silent as a machine that is gone. In a tenth of the connections to five
/// hosts, the driver tries both silent ones first.
async fn lock_beside_silent_hosts(
    address: &str,
    clients: u32,
    interval: Duration,
    url: impl Fn(&str) -> String + Sync,
) {
    let silent = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let silent = silent.each_ref().map(|listener| listener.local_addr().unwrap().to_string());
    let lock_once = async |number: u32, minority: usize| {
        tokio::time::sleep(interval * number).await;
        let hosts = [&silent[..minority], &vec![address.to_owned(); minority + 1]].concat().join(",");
        // Waiting for both silent hosts would take twelve seconds.
        let url = with_parameters(&url(&hosts), "op_timeout=9s");
        let locks = dlock_core::Registry::new().with(dlock_zk::driver()).connect(&url).await?;
        let job = locks.job(format!("k{number}")).once_for("1");
        let _ran = job.run(async |_| Ok::<_, dlock_core::Error>(())).await?;
        assert!(locks.lock(format!("l{number}")).try_acquire().await?.is_some());
        locks.close().await
    };
    let clients = (0..clients).map(|number| lock_once(number, if number < 30 { 2 } else { 1 }));
    try_join_all(clients).await.expect("each client gets its locks");
}

#[tokio::test]
async fn holder_notices_at_once_that_its_node_was_deleted() {
    let server = ZooKeeperServer::start();
    let locks = client(&server).await;
    let raw = raw(&server).await;
    let guard = locks.lock("k").acquire().await.unwrap();
    let other = locks.lock("l").acquire().await.unwrap();
    let node = nodes(&raw).await.into_iter().find(|node| node.starts_with("/dlock/k/")).unwrap();
    // Changing the content of a node must not end the lease.
    raw.set_data(&node, b"x", None).await.unwrap();
    raw.delete(&node, None).await.unwrap();
    let began = Instant::now();
    assert_eq!(guard.lost().await, LostCause::Revoked);
    assert!(began.elapsed() < Duration::from_secs(3), "[delay] {:?}", began.elapsed());
    assert!(other.is_valid());
    assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::LeaseLost);
    other.release().await.unwrap();
}

#[tokio::test]
async fn closed_client_that_only_inspected_locks_has_no_session() {
    let server = ZooKeeperServer::start();
    let locks = client(&server).await;
    locks.inspect("k").await.unwrap();
    assert!(server.metric("zk_global_sessions") > 0);
    locks.close().await.unwrap();
    eventually("all sessions have ended", async || server.metric("zk_global_sessions") == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ended_session_is_reported_at_once_and_replaced() {
    let server = ZooKeeperServer::start();
    let backend = Arc::new(backend(&server).await);
    let locks = Locks::builder(backend.clone()).build().unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    let ids = session_ids(&backend);
    tokio::task::block_in_place(|| ids.iter().for_each(|id| server.end_session(*id)));
    let lost = tokio::time::timeout(Duration::from_secs(15), guard.lost()).await.expect("long before the TTL");
    assert_eq!(lost, LostCause::SessionEnded);
    let next = locks.lock("k").try_acquire().await.unwrap().expect("the lock is free");
    assert_ne!(session_ids(&backend), ids);
    assert!(next.token() > guard.token());
    next.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_work_again_after_an_outage_longer_than_the_ttl() {
    let mut server = ZooKeeperServer::start();
    let one = client(&server).await;
    let two = client(&server).await;
    let ttl = Duration::from_secs(3);
    let guard = one.lock("k").ttl(ttl).acquire().await.unwrap();
    let waiting = tokio::spawn(two.lock("k").ttl(ttl).wait_at_most(2 * LIMIT).acquire());
    eventually("the other client waits", async || {
        one.inspect("k").await.unwrap().waiters.is_some_and(|waiters| waiters.len() == 1)
    })
    .await;
    dlock_session_tests::entry_is_confirmed(&two, ttl).await;
    server.kill();
    assert_eq!(guard.lost().await, LostCause::Expired);
    assert!(!waiting.is_finished(), "two clients hold the lock");
    Clock::system().sleep(ttl).await;
    tokio::task::block_in_place(|| server.restart_process());
    let next = waiting.await.unwrap().unwrap();
    assert!(next.is_valid() && next.token() > guard.token());
    next.release().await.unwrap();
    one.lock("k").wait_at_most(LIMIT).acquire().await.unwrap().release().await.unwrap();
    assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::LeaseLost);
    let raw = raw(&server).await;
    eventually("no node is left", async || nodes(&raw).await.is_empty()).await;
}

/// On one thread, the driver writes the requests of a round trip at once.
#[tokio::test]
async fn new_key_takes_two_round_trips_also_after_silence() {
    let server = ZooKeeperServer::start();
    let relay = MeteredRelay::new(Duration::from_millis(40));
    let url = relay.url(&server.url(), server.port()) + "?ttl=40s&op_timeout=30s";
    let locks = dlock_core::Registry::new().with(dlock_zk::driver()).connect(&url).await.unwrap();
    locks.lock("first").acquire().await.unwrap().release().await.unwrap();
    for silence in [Duration::ZERO, Duration::from_millis(1_300)] {
        // A ping, a keep-alive or the holder's watch may fall into a count, but not into every one.
        eventually("a new key takes two round trips", async || {
            Clock::system().sleep(silence).await;
            let before = relay.round_trips();
            let guard = locks.lock(dlock_core::HolderId::random().as_str()).acquire().await.unwrap();
            let to_acquire = relay.round_trips() - before;
            Clock::system().sleep(silence).await;
            let before = relay.round_trips();
            guard.release().await.unwrap();
            let counts = (to_acquire, relay.round_trips() - before);
            println!("{counts:?} round trips to acquire and release after {silence:?}");
            counts == (1, 1)
        })
        .await;
    }
}

#[tokio::test]
async fn folder_that_was_removed_just_after_its_use_is_created_again() {
    let server = ZooKeeperServer::start();
    let locks = client(&server).await;
    let raw = raw(&server).await;
    for _ in 0..5 {
        locks.lock("k").acquire().await.unwrap().release().await.unwrap();
        // The server may have been faster.
        let _ = raw.delete("/dlock/k", None).await;
        raw.delete("/dlock", None).await.unwrap();
    }
}

/// The paths of these locks have more bytes than the driver can watch through a reconnect.
#[tokio::test(flavor = "multi_thread")]
async fn reconnect_loses_no_lock_and_no_watch() {
    let server = ZooKeeperServer::start();
    let relay = Relay::to(server.port());
    let locks = connect(&format!("{}?ttl=40s&{PATIENT}", relay.url(&server.url()))).await;
    let (count, width) = if dlock_fixtures::is_full() { (4_000, 6) } else { (600, 240) };
    let key = |number: usize| format!("orders/{number:0>width$}");
    let mut guards = try_join_all((0..count).map(|number| locks.lock(key(number)).acquire())).await.unwrap();
    let other = connect(&format!("{}?{PATIENT}", server.url())).await;
    let blocker = other.lock(key(count)).acquire().await.unwrap();
    let raw = raw(&server).await;
    let delete_node = async |guard: &LockGuard| {
        let folder = format!("/dlock/{}", guard.key().as_str().replace('/', "%2F"));
        raw.delete(&format!("{folder}/{}", raw.list_children(&folder).await.unwrap()[0]), None).await.unwrap();
    };
    let break_lock = async |guard: LockGuard| {
        delete_node(&guard).await;
        assert_eq!(tokio::time::timeout(LIMIT, guard.lost()).await.unwrap(), LostCause::Revoked);
    };
    // When the last holder has noticed this, all holders have their watches.
    break_lock(guards.pop().unwrap()).await;
    let waiter = tokio::spawn(locks.lock(key(count)).acquire());
    for _ in 0..2 {
        let connections = relay.connections();
        relay.disturb(dlock_fixtures::Disturbance { disconnected: true, ..Default::default() });
        let missed = guards.pop().unwrap();
        delete_node(&missed).await;
        relay.disturb(Default::default());
        eventually("the client has reconnected", async || relay.connections() > connections).await;
        tokio::time::timeout(LIMIT, missed.lost()).await.unwrap();
        locks.lock("new").run(async |_| {}).await.unwrap();
        for _ in 0..10 {
            let index = dlock_fixtures::seeds::random_below(guards.len() as u64);
            break_lock(guards.swap_remove(usize::try_from(index).unwrap())).await;
        }
    }
    blocker.release().await.unwrap();
    guards.push(tokio::time::timeout(LIMIT, waiter).await.unwrap().unwrap().unwrap());
    assert_eq!(session_ids(locks.backend()).len(), 1);
    try_join_all(guards.into_iter().map(LockGuard::release)).await.unwrap();
    eventually("no watch is left", async || server.metric("zk_watch_count") == 0).await;
}
