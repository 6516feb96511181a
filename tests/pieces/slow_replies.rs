//! A holder keeps its lock while each reply of the store takes most of `op_timeout`, and when its connections fall silent (rule K1).

use dlock_fixtures::{Disturbance, Relay, Store, with_parameters};
use dlocks::StoreMove;
use futures_util::future::join_all;
use std::time::Duration;

const STORES: [&str; 9] = ["redis", "etcd", "zk", "dynamo", "postgres", "mariadb", "nats", "consul", "mongo"];
const SLOW_FOR: Duration = Duration::from_secs(100);

#[derive(Clone, Copy, Debug)]
struct Input {
    ttl: &'static str,
    reply: Duration,
    has_standby: bool,
}

const INPUTS: [Input; 2] = [
    Input { ttl: "15s", reply: Duration::from_millis(3_800), has_standby: false },
    Input { ttl: "30s", reply: Duration::from_secs(3), has_standby: true },
];

/// Describes the loss, if there is one.
async fn loss(url: &str, port: u16, input: Input) -> Option<String> {
    let url = with_parameters(url, &format!("ttl={}", input.ttl));
    let relay = Relay::to(port);
    let holder = dlocks::connect(&relay.url(&url)).await.unwrap();
    let standby = dlocks::connect(&url).await.unwrap();
    let guard = holder.lock(input.ttl).acquire().await.unwrap();
    if input.has_standby {
        tokio::spawn(standby.lock(input.ttl).acquire());
    }
    relay.disturb(Disturbance { delay: input.reply / 2, ..Disturbance::default() });
    let began = tokio::time::Instant::now();
    let cause = tokio::time::timeout(SLOW_FOR, guard.lost()).await.ok()?;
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
