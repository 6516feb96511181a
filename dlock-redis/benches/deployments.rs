//! Compares the ways to deploy Redis: `cargo bench -p dlock-redis`.
//!
//! Each task acquires and releases a lock of its own. The deployments take turns, so that the load of the machine
//! affects them equally.
#![allow(clippy::unwrap_used)]

use dlock_core::Locks;
use dlock_fixtures::{RedisCluster, RedisOptions, RedisSentinels, RedisServer};
use dlock_redis::RedisBackend;
use std::time::{Duration, Instant};

const TURNS: usize = 21;
const TURN: Duration = Duration::from_millis(100);
const NEVER: Duration = Duration::from_secs(600);

async fn pairs_per_second(locks: &Locks, tasks: u32) -> f64 {
    let begun = Instant::now();
    let task = async |task: u32| {
        let key = format!("bench/{task}");
        let mut pairs = 0_u32;
        while begun.elapsed() < TURN {
            locks.lock(key.as_str()).acquire().await.unwrap().release().await.unwrap();
            pairs += 1;
        }
        pairs
    };
    let pairs: u32 = futures_util::future::join_all((0..tasks).map(task)).await.into_iter().sum();
    f64::from(pairs) / begun.elapsed().as_secs_f64()
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    // `cargo test --all-targets` runs this program without the argument.
    if !std::env::args().any(|argument| argument == "--bench") {
        return;
    }
    let options = RedisOptions::default();
    let single = RedisServer::start();
    let cache = RedisServer::start_with(&options.clone().with_settings(&[
        "--maxmemory",
        "1gb",
        "--maxmemory-policy",
        "volatile-lru",
    ]));
    let cluster = RedisCluster::start(3, 0, NEVER, &options);
    let sentinel = RedisSentinels::start(0, NEVER, &options, &options);
    let replicated = RedisSentinels::start(2, NEVER, &options, &options);
    let mut clients = Vec::new();
    for (name, url) in [
        ("one server", single.url()),
        ("one server, volatile-lru", cache.url()),
        ("cluster, three shards", cluster.url()),
        ("Sentinel", sentinel.url()),
        ("Sentinel, two replicas", replicated.url()),
        ("the same, without waiting", format!("{}?allow_two_holders=failover", replicated.url())),
        ("the same, wait_replicas=2", format!("{}?wait_replicas=2", replicated.url())),
    ] {
        clients.push((name, Locks::new(RedisBackend::connect(&url.parse().unwrap()).await.unwrap()).unwrap()));
    }
    for tasks in [1, 64] {
        let mut rates = vec![Vec::new(); clients.len()];
        for _ in 0..TURNS {
            for ((_, locks), rates) in clients.iter().zip(&mut rates) {
                rates.push(pairs_per_second(locks, tasks).await);
            }
        }
        println!("tasks: {tasks} (median pairs per second, and median ratio to one server)");
        for ((name, _), own) in clients.iter().zip(&rates) {
            let ratio = median(own.iter().zip(&rates[0]).map(|(own, single)| own / single).collect());
            println!("  {name:<26}{:>8.0}{ratio:>6.2}", median(own.clone()));
        }
    }
}
