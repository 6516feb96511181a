//! A holder keeps its lock while each reply of the store takes most of `op_timeout` (rule K1).

use dlock_fixtures::{Disturbance, Relay, Store, with_parameters};
use futures_util::future::join_all;
use std::time::Duration;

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
    let stores = ["redis", "etcd", "zk", "dynamo", "postgres", "mariadb", "nats", "consul"];
    let servers = stores.map(|name| Store::named(name).unwrap().start());
    let holds = servers.iter().flat_map(|(server, url)| INPUTS.map(|input| loss(url, server.port(), input)));
    let losses: Vec<_> = join_all(holds).await.into_iter().flatten().collect();
    assert!(losses.is_empty(), "{losses:#?}");
}
