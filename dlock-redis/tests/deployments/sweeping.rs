//! The removal of expired copies, and what it costs (rule D13).

use crate::eviction::{LONG, SCRIPT, cache, copies, lasting_keys};
use crate::*;
use dlock_fixtures::{RedisCluster, Relay};

const BRIEF: Duration = Duration::from_millis(1);

fn large_cache() -> RedisOptions {
    cache("volatile-lru").with_settings(&["--maxmemory", "2gb"])
}

/// Grants locks to holders that never come back.
fn grant(server: &RedisServer, folder: &str, count: usize, ttl: Duration) {
    let mut raw = raw(server);
    let hash = redis::Script::new(&format!("local COPIES = true {SCRIPT}")).load(&mut raw).unwrap();
    let operation = format!("acquire|{}|exclusive|1||crashes", ttl.as_millis());
    for first in (0..count).step_by(1_000) {
        let mut grants = redis::pipe();
        for number in first..count.min(first + 1_000) {
            grants.cmd("EVALSHA").arg(&[&hash, "1", &format!("{folder}/{number}"), "aa", &operation]);
        }
        grants.exec(&mut raw).unwrap();
    }
}

/// How often the server has run a command, also inside a script.
fn calls(server: &RedisServer, command: &str) -> usize {
    let statistics = server.command(&["INFO", "commandstats"]);
    let rest = statistics.split_once(&format!("cmdstat_{command}:calls="));
    rest.map_or(0, |(_, rest)| rest.split(',').next().unwrap().parse().unwrap())
}

async fn check_crashed_holders_leave_nothing(count: usize) {
    let server = RedisServer::start_with(&large_cache());
    grant(&server, "shop", count, BRIEF);
    assert_eq!(lasting_keys(&server), 2 * count);
    let locks = connect(&format!("{}?prefix=shop", server.url())).await;
    let guard = locks.lock("held").ttl(LONG).acquire().await.unwrap();
    let begun = Instant::now();
    let mut left = usize::MAX;
    while left > 2 {
        // Each count starts a process.
        tokio::time::sleep(Duration::from_millis(500)).await;
        eventually("more copies are gone", async || lasting_keys(&server) < left).await;
        left = lasting_keys(&server);
    }
    println!("{count} copies were removed in {:?}", begun.elapsed());
    assert_eq!(server.command(&["KEYS", "*\tcopy"]), "{shop/held}\tcopy");
    guard.release().await.unwrap();
    assert_eq!(lasting_keys(&server), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn crashed_holders_leave_no_lasting_keys() {
    check_crashed_holders_leave_nothing(3_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: a million keys take minutes"]
async fn a_million_crashed_holders_leave_no_lasting_keys() {
    check_crashed_holders_leave_nothing(1_000_000).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_copies_disappear_among_held_locks() {
    let server = RedisServer::start_with(&large_cache());
    grant(&server, "held", 3_000, LONG);
    grant(&server, "crashed", 300, BRIEF);
    let _locks = connect(&server.url()).await;
    eventually("only the held locks have copies", async || copies(&server) == 3_000).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_tickets_and_minimum_holds_leave_no_lasting_keys() {
    let server = RedisServer::start_with(&large_cache());
    let locks = connect(&server.url()).await;
    let brief = Duration::from_secs(1);
    for number in 0..20 {
        locks.lock(format!("ticket/{number}")).acquire().await.unwrap().into_ticket(brief).await.unwrap();
        locks.lock(format!("minimum/{number}")).at_least(brief).acquire().await.unwrap().release().await.unwrap();
    }
    eventually("all keys have a TTL", async || lasting_keys(&server) == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn held_locks_of_others_cost_a_client_no_script_call() {
    let server = RedisServer::start_with(&large_cache());
    grant(&server, "held", 3_000, LONG);
    server.expect_ok(&["CONFIG", "RESETSTAT"]);
    let idle = connect(&server.url()).await;
    eventually("the client has looked twice", async || calls(&server, "scan") >= 2).await;
    idle.close().await.unwrap();
    for _ in 0..10 {
        connect(&server.url()).await.close().await.unwrap();
    }
    // Each call of the script for locks reads keys, and each client reads one key when it connects.
    assert!(calls(&server, "get") <= 11, "{} reads", calls(&server, "get"));
    assert!(calls(&server, "mget") <= calls(&server, "scan"));
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_is_swept_by_samples() {
    let cluster = RedisCluster::start(1, 0, PATIENCE, &large_cache());
    let server = &cluster.servers[0];
    grant(server, "crashed", 300, BRIEF);
    let locks = connect(&cluster.url()).await;
    eventually("the copies are gone", async || lasting_keys(server) == 0).await;
    locks.close().await.unwrap();

    grant(server, "held", 3_000, LONG);
    server.expect_ok(&["CONFIG", "RESETSTAT"]);
    let locks = connect(&cluster.url()).await;
    eventually("the client has looked twice", async || calls(server, "scan") >= 2).await;
    locks.close().await.unwrap();
    // The script reads two keys of each lock.
    assert!(calls(server, "get") <= 1 + 2 * 20 * calls(server, "scan"), "{} reads", calls(server, "get"));
}

/// These clients need fewer round trips for their work than for a sweep.
#[tokio::test(flavor = "multi_thread")]
async fn short_lived_clients_remove_as_many_copies_as_they_leave() {
    let server = RedisServer::start_with(&large_cache());
    let relay = Relay::slow(server.port(), Duration::from_millis(20));
    for client in 0..20 {
        grant(&server, &client.to_string(), 50, BRIEF);
        connect(&relay.url(&server.url())).await.close().await.unwrap();
    }
    // A client begins at a random key, so the last ones may have missed most copies.
    assert!(copies(&server) < 700, "{} of 1,000 copies are left", copies(&server));
}
