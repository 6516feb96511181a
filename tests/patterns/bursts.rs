//! A large burst of calls succeeds on a healthy store, and needs few sockets (rule K5).

use dlock_fixtures::{Relay, Store, is_full};
use std::time::Duration;
use tokio::task::JoinSet;

#[tokio::test(flavor = "multi_thread")]
async fn large_burst_of_tries_succeeds() {
    let count = if is_full() { 10_000 } else { 1_000 };
    for name in ["redis", "etcd"] {
        let (server, url) = Store::named(name).unwrap().start();
        for relay in [Relay::to(server.port()), Relay::slow(server.port(), Duration::from_millis(50))] {
            let locks = dlocks::connect(&relay.url(&url)).await.unwrap();
            let tries: JoinSet<_> = (0..count).map(|key| locks.lock(format!("k{key}")).try_acquire()).collect();
            let guards: Vec<_> = tries.join_all().await.into_iter().map(|tried| tried.unwrap().unwrap()).collect();
            let releases: JoinSet<_> = guards.into_iter().map(|guard| guard.release()).collect();
            releases.join_all().await.into_iter().for_each(Result::unwrap);
            locks.close().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: waits for the renewals"]
async fn thousand_keys_on_dynamodb_need_few_sockets() {
    let sockets = sockets_for_a_thousand_keys("dynamo").await;
    assert!(sockets <= 256, "{sockets} sockets");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: waits for the renewals"]
async fn thousand_keys_in_a_bucket_or_on_consul_fit_the_usual_limit_of_files() {
    for name in ["s3", "consul"] {
        let sockets = sockets_for_a_thousand_keys(name).await;
        assert!(sockets < 1_000, "{name}: {sockets} sockets");
    }
}

/// Takes, renews and releases the locks, and returns the most connections that were open at once.
async fn sockets_for_a_thousand_keys(name: &str) -> usize {
    let (server, url) = Store::named(name).unwrap().start();
    let relay = Relay::to(server.port());
    let locks = dlocks::connect(&relay.url(&url)).await.unwrap();
    let calls: JoinSet<_> = (0..1_000).map(|key| locks.lock(format!("k{key}")).acquire()).collect();
    let guards: Vec<_> = calls.join_all().await.into_iter().map(Result::unwrap).collect();
    println!("{name}: {} sockets to acquire", relay.peak_connections());
    let first_deadline = guards.iter().map(|guard| guard.valid_until()).max().unwrap();
    while guards.iter().any(|guard| guard.is_valid() && guard.valid_until() <= first_deadline) {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    println!("{name}: {} sockets with the renewals", relay.peak_connections());
    let releases: JoinSet<_> = guards.into_iter().map(|guard| guard.release()).collect();
    releases.join_all().await.into_iter().for_each(Result::unwrap);
    println!("{name}: {} sockets with the releases", relay.peak_connections());
    relay.peak_connections()
}
