//! Slow replies and silent connections cost neither a held lock nor a call that waits (rules K1 and K7).

use dlock_fixtures::{Disturbance, Relay, Store, with_parameters};
use dlocks::{HolderId, Locks, StoreMove};
use futures_util::future::{join_all, select_all};
use std::time::Duration;

const STORES: [&str; 9] = ["redis", "etcd", "zk", "dynamo", "postgres", "mariadb", "nats", "consul", "mongo"];
const SLOW_FOR: Duration = Duration::from_secs(100);

#[derive(Clone, Copy, Debug)]
struct Input {
    /// In seconds.
    ttl: u64,
    reply: Duration,
    has_standby: bool,
    /// Their renewals are spread evenly.
    locks: u32,
}

const INPUTS: [Input; 5] = [
    Input { ttl: 15, reply: Duration::from_millis(3_800), has_standby: false, locks: 1 },
    Input { ttl: 30, reply: Duration::from_secs(3), has_standby: true, locks: 1 },
    Input { ttl: 30, reply: Duration::from_secs(1), has_standby: false, locks: 12 },
    Input { ttl: 30, reply: Duration::from_secs(2), has_standby: false, locks: 12 },
    Input { ttl: 40, reply: Duration::from_secs(2), has_standby: false, locks: 2 },
];

/// Describes the first loss, if there is one.
async fn loss(url: &str, port: u16, input: Input) -> Option<String> {
    let url = with_parameters(url, &format!("ttl={}s", input.ttl));
    let relay = Relay::to(port);
    let holder = dlocks::connect(&relay.url(&url)).await.unwrap();
    let standby = dlocks::connect(&url).await.unwrap();
    let mut guards = Vec::new();
    for _ in 0..input.locks {
        if !guards.is_empty() {
            tokio::time::sleep(Duration::from_secs(input.ttl) / 3 / input.locks).await;
        }
        let key = HolderId::random().to_string();
        guards.push(holder.lock(&key).acquire().await.unwrap());
        if input.has_standby {
            tokio::spawn(standby.lock(&key).acquire());
        }
    }
    relay.disturb(Disturbance { delay: input.reply / 2, ..Disturbance::default() });
    let began = tokio::time::Instant::now();
    let lost = select_all(guards.iter().map(|guard| Box::pin(guard.lost())));
    let (cause, ..) = tokio::time::timeout(SLOW_FOR, lost).await.ok()?;
    Some(format!("{url}, {input:?}: {cause} after {:?}", began.elapsed()))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes two minutes"]
async fn slow_replies_cost_no_lock() {
    let servers = STORES.map(|name| Store::named(name).unwrap().start());
    let holds = servers.iter().flat_map(|(server, url)| INPUTS.map(|input| loss(url, server.port(), input)));
    let losses: Vec<_> = join_all(holds).await.into_iter().flatten().collect();
    assert!(losses.is_empty(), "{losses:#?}");
}

/// No further connection can be opened in time. MongoDB is left out, because each of its renewals needs one.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes two minutes"]
async fn very_slow_replies_cost_none_of_several_locks() {
    let servers = STORES.iter().filter(|name| **name != "mongo").map(|name| Store::named(name).unwrap().start());
    let servers: Vec<_> = servers.collect();
    let input = Input { ttl: 30, reply: Duration::from_millis(3_500), has_standby: false, locks: 12 };
    let holds = servers.iter().map(|(server, url)| loss(url, server.port(), input));
    let losses: Vec<_> = join_all(holds).await.into_iter().flatten().collect();
    assert!(losses.is_empty(), "{losses:#?}");
}

/// Each attempt ends before its reply, so the client keeps checking its connection.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes two minutes"]
async fn checks_of_a_slow_connection_to_redis_cost_no_lock() {
    let (server, url) = Store::named("redis").unwrap().start();
    let input = |locks| Input { ttl: 9, reply: Duration::from_millis(2_600), has_standby: false, locks };
    assert_eq!(join_all([3, 12].map(|locks| loss(&url, server.port(), input(locks)))).await, [None, None]);
}

/// Redis reports each slow attempt as failed, and extends its lease later.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes two minutes"]
async fn slow_replies_cost_no_lock_during_a_move() {
    let check = async |name: &str| {
        let [(slow, old), (_server, new)] = ["redis", name].map(|name| Store::named(name).unwrap().start());
        let plan = StoreMove::prepare(&dlocks::registry(), &old.parse().unwrap(), &new.parse().unwrap()).await.unwrap();
        let new = with_parameters(&new, &format!("token_offset={}", plan.token_offset()));
        assert_eq!(loss(&format!("move:{old}|{new}"), slow.port(), INPUTS[0]).await, None);
    };
    join_all(["postgres", "etcd"].map(check)).await;
}

/// The URL does not show the lock's TTL, so the driver's own checks of a connection may be too rare.
async fn loss_after_silence(url: &str, port: u16) -> Option<String> {
    let relay = Relay::to(port);
    let holder = dlocks::connect(&relay.url(url)).await.unwrap();
    let ttl = holder.capabilities().ttl.min.max(Duration::from_secs(5));
    let guard = holder.lock("k").ttl(ttl).acquire().await.unwrap();
    relay.forget_connections();
    let cause = tokio::time::timeout(2 * ttl, guard.lost()).await.ok()?;
    Some(format!("{url}: {cause}"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes half a minute"]
async fn dead_connection_costs_no_lock_with_a_short_ttl_of_its_own() {
    let servers = STORES.map(|name| Store::named(name).unwrap().start());
    let holds = servers.iter().map(|(server, url)| loss_after_silence(url, server.port()));
    let losses: Vec<_> = join_all(holds).await.into_iter().flatten().collect();
    assert!(losses.is_empty(), "{losses:#?}");
}

/// Returns a client whose connections have been idle for `idle`, and then died in silence.
async fn client_with_dead_connections(url: &str, relay: &Relay, idle: Duration) -> Locks {
    let locks = dlocks::connect(&relay.url(url)).await.unwrap();
    locks.lock("first").run(async |_| {}).await.unwrap();
    tokio::time::sleep(idle).await;
    relay.forget_connections();
    locks
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes half a minute"]
async fn call_that_waits_outlasts_a_dead_connection() {
    let failure = async |url: &str, port: u16| {
        let relay = Relay::to(port);
        let locks = client_with_dead_connections(url, &relay, Duration::ZERO).await;
        let error = locks.lock("k").wait_at_most(Duration::from_secs(60)).run(async |_| {}).await.err()?;
        Some(format!("{url}: {}", error.chain()))
    };
    let servers = STORES.map(|name| Store::named(name).unwrap().start());
    let calls = servers.iter().map(|(server, url)| failure(url, server.port()));
    let failures: Vec<_> = join_all(calls).await.into_iter().flatten().collect();
    assert!(failures.is_empty(), "{failures:#?}");
}

/// Many proxies forget a connection after a minute. A try has no time for a second one.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes a minute"]
async fn dynamodb_uses_no_connection_that_was_idle_for_a_minute() {
    let (server, url) = Store::named("dynamo").unwrap().start();
    let relay = Relay::to(server.port());
    let locks = client_with_dead_connections(&url, &relay, Duration::from_secs(60)).await;
    assert!(locks.lock("k").try_acquire().await.unwrap().is_some());
}
