//! Tests how sessions are kept alive, and how holders notice that a session has ended.
#![allow(clippy::unwrap_used)]

use crate::support::{backend, client, eventually};
use dlock_core::backend::{Attempt, LockBackend, Request};
use dlock_core::{Clock, ErrorKind, LockKey, Locks, LostCause};
use dlock_etcd::EtcdBackend;
use dlock_fixtures::{Disturbance, EtcdServer, PATIENT, Peer, Relay, with_stock_settings};
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn thousand_locks_are_kept_alive_by_two_messages_per_interval() {
    let server = EtcdServer::start();
    let locks = client(&server).await;
    let mut guards = Vec::new();
    for number in 0..1_000 {
        guards.push(locks.lock(format!("k{number}")).ttl(Duration::from_secs(3)).acquire().await.unwrap());
    }
    eventually("all locks are watched", async || server.messages(Some("Watch")) >= 1_000).await;
    // Wait until the client sends no more read requests.
    let mut reads = 0;
    eventually("no more locks are read", async || {
        Clock::system().sleep(Duration::from_millis(200)).await;
        let before = std::mem::replace(&mut reads, server.messages(Some("Range")));
        before == reads
    })
    .await;
    let before = server.messages(Some("LeaseKeepAlive"));
    let all_before = server.messages(None);
    Clock::system().sleep(Duration::from_secs(6)).await;
    let keep_alives = server.messages(Some("LeaseKeepAlive")) - before;
    let all = server.messages(None) - all_before;
    println!("{keep_alives} keep-alives and {all} messages in 6 s for 1000 locks");
    assert!((4..=8).contains(&keep_alives), "{keep_alives} keep-alives in six intervals");
    // Each keep-alive has a read beside it. Once per TTL, the client also lists its entries.
    assert!(all <= 2 * keep_alives + 4, "{all} messages");
    assert!(guards.iter().all(|guard| guard.is_valid()));
    assert_eq!(server.ctl(&["lease", "list"]).lines().count(), 2, "all locks have one lease");
    locks.close().await.unwrap();
    assert_eq!((server.keys(""), server.ctl(&["lease", "list"]).lines().count()), (Vec::new(), 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn release_completes_even_if_it_is_not_polled() {
    let server = EtcdServer::start();
    let locks = client(&server).await;
    let not_polled = locks.lock("k").acquire().await.unwrap().release();
    locks.lock("k").wait_at_most(LIMIT).acquire().await.unwrap().release().await.unwrap();
    not_polled.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_notices_at_once_that_its_entry_was_deleted() {
    let server = EtcdServer::start();
    let locks = client(&server).await;
    for lock in [locks.lock("k"), locks.lock("k").shared(), locks.lock("k").permits(2)] {
        let guard = lock.acquire().await.unwrap();
        server.ctl(&["del", "--prefix", "dlock/k/"]);
        let began = Instant::now();
        assert_eq!(guard.lost().await, LostCause::Revoked);
        assert!(began.elapsed() < Duration::from_secs(3), "[delay] {:?}", began.elapsed());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn held_locks_are_watched_again_after_a_restart_of_the_server() {
    let mut server = EtcdServer::start();
    let locks = client(&server).await;
    let other = client(&server).await;
    let guard = locks.lock("k").acquire().await.unwrap();
    eventually("the lock is watched", async || server.messages(Some("Watch")) > 0).await;
    tokio::task::block_in_place(|| server.restart());
    assert!(guard.is_valid(), "a restart keeps leases");
    assert!(other.break_lock("k", &guard.holder()).await.unwrap());
    let lost = tokio::time::timeout(LIMIT, guard.lost()).await.expect("the holder notices that its lock was broken");
    assert_eq!(lost, LostCause::Revoked);
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_session_is_reported_at_once_and_replaced() {
    let server = EtcdServer::start();
    let one = client(&server).await;
    let two = client(&server).await;
    let guards = [one.lock("a").acquire().await.unwrap(), one.lock("b").shared().acquire().await.unwrap()];
    let leases = server.ctl(&["lease", "list"]);
    let waiting = tokio::spawn(two.lock("a").acquire());
    eventually("the locks are watched, and another client waits", async || {
        server.keys("dlock/a/").len() == 2 && server.messages(Some("Watch")) >= 3
    })
    .await;
    server.ctl(&["lease", "revoke", leases.lines().nth(1).unwrap()]);
    let began = Instant::now();
    for guard in &guards {
        assert_eq!(guard.lost().await, LostCause::SessionEnded);
    }
    assert!(began.elapsed() < Duration::from_secs(3), "[delay] reported only after {:?}", began.elapsed());
    let next = tokio::time::timeout(LIMIT, waiting).await.unwrap().unwrap().unwrap();
    next.release().await.unwrap();
    for guard in guards {
        assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::LeaseLost);
    }
    one.lock("a").try_acquire().await.unwrap().expect("the lock is free").release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_gets_the_lock_after_the_server_lost_its_data() {
    let mut server = EtcdServer::start();
    let one = client(&server).await;
    let two = client(&server).await;
    dlock_session_tests::waiter_gets_the_lock_after_data_loss(&one, &two, || server.wipe()).await;
}

/// With this TTL, only the watch can tell a holder of its loss within [`LIMIT`].
const LONG: Duration = Duration::from_secs(600);

async fn connect(url: &str, ttl: Duration) -> Locks {
    let url = format!("{url}?ttl={}s&{PATIENT}", ttl.as_secs());
    dlock_core::Registry::new().with(dlock_etcd::driver()).connect(&url).await.unwrap()
}

fn disconnect(relay: &Relay) {
    relay.disturb(Disturbance { disconnected: true, ..Disturbance::default() });
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_notices_a_restore_whatever_revision_the_store_has_by_then() {
    let mut server = EtcdServer::start();
    // The holder comes back to a lower revision than that of its entry, to the same one, and to a higher one.
    for writes in 0..3 {
        let relay = Relay::to(server.port());
        let locks = connect(&relay.url(&server.url()), LONG).await;
        let kept = locks.lock("kept").acquire().await.unwrap();
        server.back_up();
        let guard = locks.lock("k").acquire().await.unwrap();
        eventually("both locks are watched", async || server.watches() >= 2).await;
        disconnect(&relay);
        tokio::task::block_in_place(|| server.restore());
        let other = client(&server).await;
        let mut others = Vec::new();
        for key in ["k", "l"].into_iter().take(writes) {
            others.push(other.lock(key).try_acquire().await.unwrap().expect("the snapshot lacks the lock"));
        }
        relay.disturb(Disturbance::default());
        assert_eq!(tokio::time::timeout(LIMIT, guard.lost()).await, Ok(LostCause::Revoked), "{writes} writes");
        kept.release().await.unwrap();
        other.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_behind_a_grpc_proxy_notices_a_restore() {
    let mut server = EtcdServer::start();
    let (_proxy, url) = server.start_proxy();
    let locks = connect(&url, Duration::from_secs(10)).await;
    locks.lock("first").run(async |_| {}).await.unwrap();
    server.back_up();
    let reads = server.messages(Some("Range"));
    let guard = locks.lock("k").acquire().await.unwrap();
    eventually("the holder has read its entry", async || server.messages(Some("Range")) > reads).await;
    tokio::task::block_in_place(|| server.restore());
    println!("{}", tokio::time::timeout(LIMIT, guard.lost()).await.expect("the holder notices its loss"));
}

#[tokio::test(flavor = "multi_thread")]
async fn adopter_notices_that_a_restore_has_brought_its_ticket_back() {
    let mut server = EtcdServer::start();
    let locks = connect(&server.url(), LONG).await;
    let ticket = locks.lock("k").acquire().await.unwrap().into_ticket(LONG).await.unwrap();
    server.back_up();
    let guard = locks.adopt(&ticket).await.unwrap();
    tokio::task::block_in_place(|| server.restore());
    let second = client(&server).await.adopt(&ticket).await.unwrap();
    assert_eq!(tokio::time::timeout(LIMIT, guard.lost()).await, Ok(LostCause::Revoked));
    second.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: starts a cluster with slow links"]
async fn holder_keeps_its_lock_on_a_member_that_lags() {
    let links = [(); 3].map(|()| dlock_fixtures::free_port()).map(|port| (port, Relay::to(port)));
    let peers = links.each_ref().map(|(port, link)| Peer { port: *port, advertised: link.port() });
    let cluster = with_stock_settings(|| EtcdServer::start_cluster(&peers));
    // A follower learns of each commit a second after the leader's client. A sudden delay would cause an election.
    for step in 1..=4 {
        let delay = Duration::from_millis(250 * step);
        links.iter().for_each(|(_, link)| link.disturb(Disturbance { delay, ..Disturbance::default() }));
        Clock::system().sleep(delay).await;
    }
    let is_leader = |member: &EtcdServer| member.ctl(&["endpoint", "status"]).split(", ").nth(4) == Some("true");
    eventually("the cluster has a leader", async || cluster.iter().any(is_leader)).await;
    let leader = cluster.iter().position(is_leader).unwrap();
    let follower = &cluster[(leader + 1) % 3];
    let mut raw = etcd_client::Client::connect([follower.address()], None).await.unwrap();
    let relay = Relay::recording(cluster[leader].port());
    let locks = connect(&relay.url(&cluster[leader].url()), LONG).await;
    let guard = locks.lock("k").acquire().await.unwrap();

    relay.lead_to(follower.port());
    disconnect(&relay);
    Clock::system().sleep(Duration::from_millis(20)).await;
    let before = relay.sent().len();
    relay.disturb(Disturbance::default());
    let has_asked = async || String::from_utf8_lossy(&relay.sent()[before..]).contains("dlock/k/");
    eventually("the holder watches its entry on the follower", has_asked).await;
    // On a busy machine, the follower may have caught up by now.
    let local = etcd_client::GetOptions::new().with_prefix().with_serializable();
    println!("the follower has {} entries", raw.get("dlock/k/", Some(local)).await.unwrap().count());
    for _ in 0..2 {
        assert!(locks.inspect("k").await.unwrap().is_held());
    }
    guard.release().await.expect("the holder has kept its lock");
}

#[tokio::test(flavor = "multi_thread")]
async fn session_whose_mark_was_deleted_still_acquires_locks() {
    let server = EtcdServer::start();
    let backend = backend(&server).await;
    let request = |key: &str| Request::new(LockKey::new(key).unwrap()).with_op_timeout(LIMIT);
    let first = request("a");
    assert!(matches!(backend.try_acquire(&first).await.unwrap(), Attempt::Acquired(_)));
    // When the session cancels an acquisition, it writes a key under `dlock/.withdrawn/`.
    backend.withdraw(&first).await.unwrap();
    server.ctl(&["del", "--prefix", "dlock/.withdrawn/"]);
    for key in ["a", "b"] {
        let tried = backend.try_acquire(&request(key)).await.unwrap();
        assert!(matches!(tried, Attempt::Acquired(_)), "{key}: {tried:?}");
        let waited = tokio::time::timeout(LIMIT, backend.acquire(&request(&format!("{key}/w")))).await;
        assert!(matches!(waited.unwrap().unwrap(), Attempt::Acquired(_)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_reachable_host_is_enough() {
    let port = dlock_fixtures::free_port();
    let error = EtcdBackend::connect(&format!("etcd://127.0.0.1:{port}").parse().unwrap()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("nothing listens at"), "{error}");
    let server = EtcdServer::start();
    let url = format!("etcd://127.0.0.1:{port},127.0.0.1:{}", server.port());
    let locks = Locks::new(EtcdBackend::connect(&url.parse().unwrap()).await.unwrap()).unwrap();
    for _ in 0..20 {
        locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: starts a cluster, and waits for the end of a job"]
async fn finished_job_ends_at_its_time_after_an_election() {
    let cluster = EtcdServer::start_cluster(&[Peer::free(), Peer::free(), Peer::free()]);
    let clock = Clock::system();
    let job = client(&cluster[0]).await.lock("job").at_least(Duration::from_secs(8));
    let began = job.run(async |_| clock.now()).await.unwrap();
    clock.sleep_until(began + Duration::from_secs(6)).await;
    // The fields of a status are the address, the id, the version, the size, and whether the member leads.
    let status = |member: &EtcdServer| member.ctl(&["endpoint", "status"]).split(", ").map(str::to_owned).collect();
    let statuses: Vec<Vec<_>> = cluster.iter().map(status).collect();
    let leader = statuses.iter().position(|status| status[4] == "true").unwrap();
    cluster[leader].ctl(&["move-leader", &statuses[(leader + 1) % 3][1]]);
    clock.sleep_until(began + Duration::from_secs(12)).await;
    assert!(job.try_run(async |_| ()).await.unwrap().is_some(), "the next run was skipped");
}

/// After 10 s of silence, the driver pings the server before the next request, and gives up after 5 s. That ends the
/// request either just before or just after `op_timeout`, so the test has many clients.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: the clients are idle for 13 s"]
async fn idle_client_gets_its_lock_after_a_gateway_has_forgotten_the_connection() {
    let server = EtcdServer::start();
    let call = async |number: u64| {
        Clock::system().sleep(Duration::from_millis(50 * number)).await;
        let gateway = dlock_fixtures::Relay::to(server.port());
        let locks = Locks::new(EtcdBackend::connect(&gateway.url(&server.url()).parse()?).await?)?;
        if number.is_multiple_of(4) {
            locks.lock(format!("first-{number}")).run(async |_| {}).await?;
        }
        Clock::system().sleep(Duration::from_secs(13)).await;
        gateway.forget_connections();
        locks.lock(format!("k{number}")).run(async |_| {}).await
    };
    let results = futures_util::future::join_all((0..24).map(call)).await;
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).map(|error| error.chain()).collect();
    assert!(errors.is_empty(), "{errors:#?}");
}
