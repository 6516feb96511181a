//! A server that has just started or taken over grants no lock until the earlier holders know of their loss (rule D12).

use crate::holders::Holder;
use crate::*;
use dlock_core::Config;
use dlock_fixtures::{RedisCluster, Relay, warnings};
use futures_util::future::join_all;

/// No scheduled renewal happens during a test.
const LONG: Duration = Duration::from_secs(3_600);
/// A call with this parameter fails if it meets a pause that has just begun.
const HASTY: &str = "op_timeout=1s";

fn fresh() -> RedisOptions {
    RedisOptions { pauses_at_first: true, ..RedisOptions::default() }
}

/// Returns the longest overlap of ten locks, each of which has a holder with its own client. `contenders` are the
/// clients that take the locks after `lose_locks`.
async fn longest_overlap(url: &str, lose_locks: impl FnOnce(), contenders: impl Future<Output = Locks>) -> Duration {
    let keys: Vec<_> = (0..10).map(|number| format!("k{number}")).collect();
    let mut first = Vec::new();
    for key in &keys {
        first.push(Holder::acquire(connect(url).await.lock(key).ttl(LONG)).await);
    }
    blocking(lose_locks);
    let locks = contenders.await;
    let second = join_all(keys.iter().map(|key| Holder::acquire(locks.lock(key)))).await;
    let overlaps = join_all(first.into_iter().zip(&second).map(|(first, second)| first.overlap_with(second))).await;
    overlaps.into_iter().max().unwrap()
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

/// Only the mark tells a client that a promotion is long over.
#[tokio::test(flavor = "multi_thread")]
async fn lazy_client_that_gives_up_during_the_pause_still_ends_it() {
    let primary = RedisServer::start();
    let promoted = RedisServer::start();
    promoted.expect_ok(&["REPLICAOF", "127.0.0.1", &primary.port().to_string()]);
    promoted.expect_ok(&["REPLICAOF", "NO", "ONE"]);
    let locks = connect(&format!("{}?lazy=true&{HASTY}", promoted.url())).await;
    assert!(!locks.inspect("k").await.unwrap().is_held());
    locks.close().await.unwrap();
    check_no_pause(&promoted).await;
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
async fn server_that_has_run_for_a_while_needs_no_first_client() {
    let server = RedisServer::start_with(&fresh());
    eventually("the server is old", async || uptime(&server) > 2).await;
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
