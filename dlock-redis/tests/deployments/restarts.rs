//! Holders notice a restart or a failover long before their next renewal.

use crate::*;
use dlock_core::LostCause;
use dlock_fixtures::{PATIENT, RedisCluster, RedisSentinels, Relay, free_port};
use futures_util::future::{join_all, try_join_all};

/// No scheduled renewal, and no automatic failover, happens during a test.
const LONG: Duration = Duration::from_secs(3_600);

async fn hold(locks: &Locks, key: &str) -> LockGuard {
    locks.lock(key).ttl(LONG).acquire().await.unwrap()
}

async fn expect_loss(guard: &LockGuard) {
    let began = Instant::now();
    assert_eq!(tokio::time::timeout(PATIENCE, guard.lost()).await, Ok(LostCause::Revoked));
    check_error(&guard.check().unwrap_err(), ErrorKind::LeaseLost, "lost its data");
    let took = began.elapsed();
    println!("the holder knew after {took:?}");
    assert!(took < Duration::from_secs(2), "[delay] the holder knew after {took:?}");
}

fn calls(server: &RedisServer, command: &str) -> usize {
    let statistics = server.command(&["INFO", "commandstats"]);
    let rest = statistics.split_once(&format!("cmdstat_{command}:calls="));
    rest.map_or(0, |(_, rest)| rest.split_once(',').unwrap().0.parse().unwrap())
}

/// The script reads the TTL of each lock that it renews. Replicas don't count that read.
fn renewals(server: &RedisServer) -> usize {
    calls(server, "pttl")
}

#[tokio::test(flavor = "multi_thread")]
async fn holders_notice_each_restart_without_data() {
    let mut server = RedisServer::start();
    let locks = connect(&server.url()).await;
    for _ in 0..2 {
        let modes = [locks.lock("a"), locks.lock("b").shared(), locks.lock("c").permits(2)];
        let guards = try_join_all(modes.map(|lock| lock.ttl(LONG).acquire())).await.unwrap();
        blocking(|| server.restart());
        join_all(guards.iter().map(expect_loss)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_with_data_renews_each_of_ten_thousand_locks_once_in_batches() {
    const LOCKS: usize = 10_000;
    let mut server = RedisServer::start();
    let locks = connect(&format!("{}?{PATIENT}", server.url())).await;
    let acquire = |number| tokio::spawn(locks.lock(format!("k{number}")).ttl(LONG).acquire());
    let guards: Vec<_> = try_join_all((0..LOCKS).map(acquire)).await.unwrap().into_iter().map(Result::unwrap).collect();
    server.expect_ok(&["SAVE"]);
    blocking(|| server.restart());
    let began = Instant::now();
    eventually("all locks are renewed", async || renewals(&server) >= LOCKS).await;
    let requests = calls(&server, "evalsha");
    println!("{requests} requests in {:?}", began.elapsed());
    assert!(requests < LOCKS / 10, "{requests} requests");
    // A further round would begin within a second.
    tokio::time::sleep(Duration::from_millis(1_200)).await;
    assert_eq!(renewals(&server), LOCKS);
    assert!(guards.iter().all(|guard| guard.is_valid()));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_holders_reconnect_in_an_outage_and_their_deadlines_stay() {
    let server = RedisServer::start();
    let relays = [(); 2].map(|()| Relay::to(server.port()));
    let holder = connect(&relays[0].url(&server.url())).await;
    let guards = join_all(["a", "b", "c", "d"].map(|key| hold(&holder, key))).await;
    let deadline = guards[0].valid_until();
    let idle = connect(&relays[1].url(&server.url())).await;
    let released = hold(&idle, "released").await;
    let parked = hold(&idle, "parked").await;
    let _held = [released.held(), parked.held()];
    released.release().await.unwrap();
    let _ticket = parked.into_ticket(LONG).await.unwrap();

    let before = relays.each_ref().map(Relay::connections);
    relays.iter().for_each(|relay| relay.lead_to(free_port()));
    let began = Instant::now();
    server.command(&["CLIENT", "KILL", "USER", "default"]);
    eventually("the holder has tried three times", async || relays[0].connections() >= before[0] + 3).await;
    assert!(began.elapsed() > Duration::from_secs(1), "the holder does not back off");
    assert_eq!((guards[0].valid_until(), relays[1].connections()), (deadline, before[1]));
    let before = renewals(&server);
    relays[0].lead_to(server.port());
    eventually("the locks are renewed", async || renewals(&server) >= before + guards.len()).await;
}

/// The former primary keeps its connections, and the new one has no replica that could confirm a renewal.
#[tokio::test(flavor = "multi_thread")]
async fn holder_notices_that_the_new_primary_of_the_sentinels_lacks_its_lock() {
    let writable = RedisOptions::default().with_settings(&["--replica-read-only", "no"]);
    let deployment = RedisSentinels::start(1, LONG, &writable, &RedisOptions::default());
    let locks = connect(&deployment.url()).await;
    let careful = connect(&format!("{}?wait_replicas=1", deployment.url())).await;
    let [kept, lost] = [hold(&locks, "a").await, hold(&locks, "b").await];
    let [unconfirmed, also_lost] = [hold(&careful, "c").await, hold(&careful, "d").await];
    let deadlines = [kept.valid_until(), unconfirmed.valid_until()];
    assert_eq!(deployment.servers[1].command(&["DEL", "b", "d"]), "2");
    deployment.servers[0].expect_ok(&["ACL", "SETUSER", "default", "-client", "-slaveof", "-replicaof"]);
    blocking(|| deployment.fail_over());
    expect_loss(&lost).await;
    eventually("all locks are checked", async || !also_lost.is_valid() && renewals(&deployment.servers[1]) >= 2).await;
    assert_eq!([kept.valid_until(), unconfirmed.valid_until()], deadlines);
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_in_a_cluster_affects_only_the_locks_of_that_shard() {
    let mut cluster = RedisCluster::start(2, 1, Duration::from_secs(60), &RedisOptions::default());
    assert_eq!(["b", "c", "a"].map(|key| cluster.primary_of(key, 0)), [Some(0), Some(0), Some(1)]);
    let locks = connect(&cluster.url()).await;
    let [kept, lost, other] = [hold(&locks, "b").await, hold(&locks, "c").await, hold(&locks, "a").await];
    let before = renewals(&cluster.servers[1]);
    eventually("the replica has the locks", async || cluster.servers[2].command(&["KEYS", "?"]).len() == 3).await;
    cluster.servers[0].command(&["DEL", "c"]);
    eventually("the replica lacks a lock", async || cluster.servers[2].command(&["KEYS", "?"]) == "b").await;
    cluster.servers[0].kill();
    cluster.servers[2].expect_ok(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    expect_loss(&lost).await;
    eventually("the other lock of the shard is renewed", async || renewals(&cluster.servers[2]) > 0).await;
    assert_eq!(renewals(&cluster.servers[1]), before);

    // This primary becomes a replica without closing its connections.
    cluster.servers[3].expect_ok(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    eventually("the lock is renewed on the new primary", async || renewals(&cluster.servers[3]) > 0).await;
    assert!(kept.is_valid() && other.is_valid());

    blocking(|| cluster.servers[2].restart());
    eventually("the node serves again", async || cluster.servers[2].command(&["EXISTS", "b"]) == "0").await;
    expect_loss(&kept).await;
    other.release().await.unwrap();
}

#[tokio::test]
async fn own_database_protects_the_locks_from_flushdb_but_a_prefix_does_not() {
    let server = RedisServer::start();
    for (suffix, survives) in [("/1", true), ("?prefix=locks", false)] {
        let locks = connect(&(server.url() + suffix)).await;
        let _guard = hold(&locks, "k").await;
        server.expect_ok(&["FLUSHDB"]);
        assert_eq!(locks.inspect("k").await.unwrap().is_held(), survives, "{suffix}");
    }
}
