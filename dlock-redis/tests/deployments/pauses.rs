//! A server that has just started or taken over grants no lock until the earlier holders know of their loss (rule D12).

use crate::holders::{Holder, LONG, longest_overlap};
use crate::*;
use dlock_core::Config;
use dlock_fixtures::{RedisCluster, Relay, free_port, warnings};
use futures_util::FutureExt;
use futures_util::future::join_all;

/// A call with this parameter fails if it meets a pause that has just begun.
const HASTY: &str = "op_timeout=1s";

pub(crate) fn fresh() -> RedisOptions {
    RedisOptions { pauses_at_first: true, ..RedisOptions::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_gives_no_second_holder_among_new_or_running_clients() {
    let restart = async |is_new: bool, forbidden: &str| {
        let mut server = start(&["--rename-command", forbidden, ""]);
        let url = server.url();
        let running = connect(&url).await;
        let contenders = async { if is_new { connect(&url).await } else { running } };
        longest_overlap(&url, || server.restart(), contenders).await
    };
    let cases = [(true, "CONFIG"), (false, "CONFIG"), (true, "INFO"), (false, "INFO")];
    assert_eq!(join_all(cases.map(|(is_new, forbidden)| restart(is_new, forbidden))).await, [Duration::ZERO; 4]);
}

/// Until the probe has passed, the address refuses connections, or holds them up.
#[tokio::test(flavor = "multi_thread")]
async fn restart_behind_a_readiness_probe_gives_no_second_holder() {
    let hanging = RedisServer::start();
    hanging.pause();
    let restart = async |meanwhile: u16| {
        let mut server = RedisServer::start();
        let address = Relay::to(server.port());
        let url = address.url(&server.url());
        let contenders = async {
            address.lead_to(meanwhile);
            blocking(|| server.restart());
            eventually("the server seems old", async || uptime(&server) > 3).await;
            address.lead_to(server.port());
            connect(&url).await
        };
        longest_overlap(&url, || {}, contenders).await
    };
    assert_eq!(join_all([free_port(), hanging.port()].map(restart)).await, [Duration::ZERO; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_accepts_restarts_gets_the_lock_of_a_holder_that_is_still_valid() {
    let mut server = RedisServer::start();
    let relay = Relay::to(server.port());
    let first = Holder::acquire(connect(&relay.url(&server.url())).await.lock("k").ttl(LONG)).await;
    relay.cut();
    blocking(|| server.restart());
    let locks = connect(&format!("{}?allow_two_holders=restart&{HASTY}", server.url())).await;
    let second = Holder::acquire(locks.lock("k")).await;
    assert!(first.overlap_with(&second).await > Duration::ZERO);
}

/// The replica has run for a while, and the contender has never seen the former primary.
#[tokio::test(flavor = "multi_thread")]
async fn replica_that_takes_over_the_address_gives_no_second_holder() {
    let [mut primary, replica] = [(); 2].map(|()| RedisServer::start_for_replication(&RedisOptions::default(), &[]));
    let replication = Relay::to(primary.port());
    replica.expect_ok(&["REPLICAOF", "127.0.0.1", &replication.port().to_string()]);
    eventually("the replica follows", async || replica.is_replicating(0)).await;
    eventually("the replica is old", async || uptime(&replica) > 3).await;
    replication.cut();
    let address = Relay::to(primary.port());
    let url = address.url(&primary.url());
    let fail_over = || {
        primary.kill();
        replica.expect_ok(&["REPLICAOF", "NO", "ONE"]);
        address.lead_to(replica.port());
    };
    assert_eq!(longest_overlap(&url, fail_over, connect(&url)).await, Duration::ZERO);
    check_no_pause(&replica).await;
}

fn uptime(server: &RedisServer) -> u64 {
    redis::cmd("INFO").query::<redis::InfoDict>(&mut raw(server)).unwrap().get("uptime_in_seconds").unwrap()
}

/// A client that does not wait in `connect`.
async fn connect_at_once(url: &str) -> Locks {
    let url = dlock_core::__private::Risk::waive_at_connect(&url.parse().unwrap());
    Registry::new().with(dlock_redis::driver()).connect_with(&Config::new(url)).await.unwrap()
}

async fn check_no_pause(server: &RedisServer) {
    let locks = connect_at_once(&format!("{}?{HASTY}", server.url())).await;
    locks.lock("other").try_acquire().await.unwrap().unwrap().release().await.unwrap();
}

fn promoted() -> RedisServer {
    let server = RedisServer::start();
    server.expect_ok(&["REPLICAOF", "127.0.0.1", &free_port().to_string()]);
    server.expect_ok(&["REPLICAOF", "NO", "ONE"]);
    server
}

/// No client lives for as long as the pause lasts, and none is closed.
#[tokio::test(flavor = "multi_thread")]
async fn pause_lasts_two_seconds_from_its_first_client_and_ends_without_it() {
    let check = async |server: RedisServer| {
        let url = format!("{}?lazy=true&{HASTY}", server.url());
        let begun = Instant::now();
        let mut number = 0;
        eventually("a client gets the lock", async || {
            // A call whose time ends just after the pause may leave a grant behind, so each client has its own key.
            number += 1;
            let locks = connect(&url).await;
            let acquired = locks.lock(format!("k{number}")).try_acquire().await.map(Option::unwrap);
            acquired.inspect_err(|error| assert_eq!(error.kind(), ErrorKind::Unavailable)).is_ok()
        })
        .await;
        assert!(begun.elapsed() >= Duration::from_secs(2), "{:?}", begun.elapsed());
        check_no_pause(&server).await;
    };
    let without_info = fresh().with_settings(&["--rename-command", "INFO", ""]);
    join_all([promoted(), RedisServer::start_with(&fresh()), RedisServer::start_with(&without_info)].map(check)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_comes_long_after_the_first_one_has_left_does_not_wait() {
    let server = promoted();
    drop(connect_at_once(&server.url()).await);
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    check_no_pause(&server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn next_promotion_has_a_pause_of_its_own() {
    let server = promoted();
    connect(&server.url()).await;
    server.expect_ok(&["REPLICAOF", "127.0.0.1", &free_port().to_string()]);
    server.expect_ok(&["REPLICAOF", "NO", "ONE"]);
    let begun = Instant::now();
    let locks = connect_at_once(&server.url()).await;
    let _guard = locks.lock("k").acquire().await.unwrap();
    assert!(begun.elapsed() >= Duration::from_secs(2), "{:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_accepts_failovers_neither_waits_for_a_promotion_nor_ends_its_pause() {
    let server = promoted();
    let hasty = connect_at_once(&format!("{}?allow_two_holders=failover&{HASTY}", server.url())).await;
    let _guard = hasty.lock("k").try_acquire().await.unwrap().unwrap();
    let begun = Instant::now();
    connect(&server.url()).await;
    assert!(begun.elapsed() >= Duration::from_secs(2), "{:?}", begun.elapsed());
}

/// One waiter was in the queue of the former server, and the other one begins in the pause.
#[tokio::test(flavor = "multi_thread")]
async fn wait_that_ends_in_the_pause_names_it_instead_of_a_holder() {
    let server = RedisServer::start();
    let successor = promoted();
    let address = Relay::to(server.port());
    let holder = connect(&server.url()).await;
    let _guard = holder.lock("k").acquire().await.unwrap();
    let locks = connect(&address.url(&server.url())).await;
    let mut operator = raw(&server);
    let begun = Instant::now();
    let queued = tokio::spawn(locks.lock("k").wait_at_most(Duration::from_secs(4)).acquire());
    eventually("the client waits", async || !holder.inspect("k").await.unwrap().waiters.unwrap().is_empty()).await;
    // The wait then ends in the middle of the pause.
    tokio::time::sleep(Duration::from_secs(3).saturating_sub(begun.elapsed())).await;
    address.lead_to(successor.port());
    redis::cmd("CLIENT").arg(&["KILL", "USER", "default"]).exec(&mut operator).unwrap();
    assert!(begun.elapsed() < Duration::from_millis(3_300), "[delay] the failover came after {:?}", begun.elapsed());
    let new = locks.lock("other").wait_at_most(Duration::from_millis(1_200)).acquire().await;
    for result in [queued.await.unwrap(), new] {
        check_error(&result.unwrap_err(), ErrorKind::Unavailable, "may have just taken over");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_way_to_wait_takes_the_pause_for_a_holder() {
    let server = promoted();
    let locks = connect_at_once(&server.url()).await;
    let lock = |key: &str| locks.lock(key).wait_at_most(Duration::from_millis(500));
    let scope = locks.scope();
    let calls = [
        lock("k").run(async |_| ()).boxed_local(),
        lock("k").run(async |_| ()).boxed_local(),
        lock("permit").permits(2).run(async |_| ()).boxed_local(),
        locks.all([lock("a"), lock("b")]).run(async |_| ()).boxed_local(),
        locks.any([lock("c"), lock("d")]).run(async |_| ()).boxed_local(),
        scope.run(lock("scope"), async |_| ()).boxed_local(),
        locks.job(lock("job")).once_for("1").wait().begin().map(|begun| begun.map(drop)).boxed_local(),
    ];
    // A call that begins with a try may outlast the pause.
    for error in join_all(calls).await.into_iter().filter_map(Result::err) {
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pause_of_a_node_that_the_url_omits_is_no_outage() {
    let mut cluster = RedisCluster::start(2, 0, PATIENCE, &RedisOptions::default());
    assert_eq!(cluster.primary_of("a", 0), Some(1));
    blocking(|| cluster.servers[1].restart());
    blocking(|| cluster.wait_until_healthy());
    let locks = connect_at_once(&format!("{}?{HASTY}", cluster.servers[0].url())).await;
    check_error(&locks.lock("a").try_acquire().await.unwrap_err(), ErrorKind::Unavailable, "may have just started");
    locks.lock("a").acquire().await.unwrap().release().await.unwrap();
}

/// The time for which a waiter outlasts an outage is its TTL by default.
#[tokio::test(flavor = "multi_thread")]
async fn waiter_with_a_short_ttl_outlasts_the_pause() {
    let server = RedisServer::start();
    let successor = promoted();
    let address = Relay::to(server.port());
    let holder = connect(&server.url()).await;
    let _guard = holder.lock("k").acquire().await.unwrap();
    let locks = connect(&address.url(&server.url())).await;
    let waiter = tokio::spawn(locks.lock("k").ttl(Duration::from_millis(1_500)).acquire());
    eventually("the client waits", async || !holder.inspect("k").await.unwrap().waiters.unwrap().is_empty()).await;
    address.lead_to(successor.port());
    server.command(&["CLIENT", "KILL", "USER", "default"]);
    waiter.await.unwrap().unwrap().check().unwrap();
}

/// The uptime includes the time of loading.
#[tokio::test(flavor = "multi_thread")]
async fn pause_begins_when_the_server_has_loaded_its_data() {
    let mut server = start(&["--key-load-delay", "2000", "--loading-process-events-interval-bytes", "1024"]);
    server.command(&["EVAL", "for at = 1, 2000 do redis.call('SET', at, redis.sha1hex(at)) end", "0"]);
    server.expect_ok(&["SAVE"]);
    let url = server.url();
    // This client connects again while the server loads.
    let running = connect(&format!("{url}?wait_through_outages=true")).await;
    let contend = async |is_new: bool| {
        let key = format!("k{is_new}");
        (Holder::acquire(connect(&url).await.lock(&key).ttl(LONG)).await, key)
    };
    let holders = [contend(false).await, contend(true).await];
    let waiter = tokio::spawn(Holder::acquire(running.lock(&holders[0].1)));
    blocking(|| server.restart());
    assert!(uptime(&server) > 3);
    let of_new_client = Holder::acquire(connect(&url).await.lock(&holders[1].1)).await;
    for ((first, _), second) in holders.into_iter().zip([waiter.await.unwrap(), of_new_client]) {
        assert_eq!(first.overlap_with(&second).await, Duration::ZERO);
    }
}

/// The snapshot still has the ticket, which a holder has adopted since.
#[tokio::test(flavor = "multi_thread")]
async fn ticket_is_not_adopted_again_while_its_first_adopter_is_valid() {
    let mut server = RedisServer::start();
    let [first, second] = [connect(&server.url()).await, connect(&server.url()).await];
    let ticket = first.lock("k").acquire().await.unwrap().into_ticket(LONG).await.unwrap();
    server.expect_ok(&["SAVE"]);
    let adopter = first.adopt(&ticket).await.unwrap();
    blocking(|| server.restart());
    let _again = second.adopt(&ticket).await.unwrap();
    assert!(!adopter.is_valid());
}

#[tokio::test(flavor = "multi_thread")]
async fn only_grants_wait_and_their_error_names_the_cause_and_the_setting() {
    let before = warnings::count("allow_two_holders=restart");
    let mut server = RedisServer::start_with(&RedisOptions { persistent: true, ..RedisOptions::default() });
    let locks = connect(&format!("{}?{HASTY}", server.url())).await;
    let guard = locks.lock("held").ttl(LONG).acquire().await.unwrap();
    blocking(|| server.restart());
    eventually("the client is back", async || locks.inspect("held").await.is_ok()).await;
    let (refused, released) = tokio::join!(locks.lock("k").try_acquire(), guard.release());
    released.unwrap();
    check_error(&refused.unwrap_err(), ErrorKind::Unavailable, "may have just started");
    assert!(warnings::count("allow_two_holders=restart") > before);
}

/// The lease counts from the end of the pause.
#[tokio::test(flavor = "multi_thread")]
async fn lock_with_a_ttl_below_the_pause_is_valid_after_it() {
    let server = RedisServer::start_with(&fresh());
    let locks = connect_at_once(&server.url()).await;
    let guard = locks.lock("k").ttl(Duration::from_millis(1_500)).try_acquire().await.unwrap().unwrap();
    guard.check().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn fresh_server_grants_its_first_lock_within_three_seconds() {
    let first_lock = async |options: RedisOptions| {
        let server = RedisServer::start_with(&options);
        let begun = Instant::now();
        let locks = connect(&format!("{}?{HASTY}", server.url())).await;
        let _guard = locks.lock("k").try_acquire().await.unwrap().unwrap();
        assert!(begun.elapsed() < Duration::from_secs(3), "[delay] the first lock took {:?}", begun.elapsed());
        check_no_pause(&server).await;
    };
    tokio::join!(first_lock(fresh()), first_lock(fresh().with_settings(&["--rename-command", "INFO", ""])));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: the server runs for a minute"]
async fn server_that_has_run_for_a_minute_needs_no_first_client() {
    let server = RedisServer::start_with(&fresh());
    tokio::time::sleep(Duration::from_secs(60)).await;
    eventually("the server is old", async || uptime(&server) > 65).await;
    check_no_pause(&server).await;
}

/// The node refuses renewals too, until it has been up for two seconds.
#[tokio::test(flavor = "multi_thread")]
async fn restarted_primary_of_a_cluster_gives_no_second_holder() {
    let mut cluster = RedisCluster::start(3, 0, PATIENCE, &RedisOptions::default());
    assert_eq!(cluster.primary_of("a", 0), Some(2));
    let url = cluster.servers[0].url();
    let first = Holder::acquire(connect(&url).await.lock("a").ttl(LONG)).await;
    blocking(|| cluster.servers[2].restart());
    let locks = connect(&format!("{url}?wait_through_outages=true")).await;
    let second = Holder::acquire(locks.lock("a")).await;
    assert_eq!(first.overlap_with(&second).await, Duration::ZERO);
}
