//! A server that is also a cache, and fills up (rule D13).

use crate::holders::Holder;
use crate::*;
use dlock_core::__private::Risk;
use dlock_core::{Config, StoreUrl};
use dlock_fixtures::{RedisCluster, warnings};
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

/// No scheduled renewal happens during a test.
pub(crate) const LONG: Duration = Duration::from_secs(3_600);
pub(crate) const SCRIPT: &str = include_str!("../../src/scripts/lock.lua");

pub(crate) fn cache(policy: &str) -> RedisOptions {
    RedisOptions::default().with_settings(&["--maxmemory", "8mb", "--maxmemory-policy", policy])
}

/// Writes data with a TTL until the server has evicted these keys.
fn fill(server: &RedisServer, keys: &[&str]) {
    let mut raw = raw(server);
    let value = "x".repeat(10_000);
    for round in 0.. {
        assert!(round < 2_000, "the server does not evict the keys");
        let mut writes = redis::pipe();
        for number in 0..100 {
            writes.cmd("SET").arg(format!("cache/{round}/{number}")).arg(&value).arg(&["EX", "86400"]);
        }
        writes.exec(&mut raw).unwrap();
        if redis::cmd("EXISTS").arg(keys).query::<usize>(&mut raw).unwrap() == 0 {
            return;
        }
    }
}

pub(crate) fn copies(server: &RedisServer) -> usize {
    server.command(&["KEYS", "*\tcopy"]).lines().count()
}

/// The number of keys without a TTL.
pub(crate) fn lasting_keys(server: &RedisServer) -> usize {
    let keyspace = server.command(&["INFO", "keyspace"]);
    let count = |name: &str| {
        keyspace.split_once(name).map_or(0, |(_, rest)| rest.split(',').next().unwrap().parse::<usize>().unwrap())
    };
    count("keys=") - count(",expires=")
}

async fn open(url: StoreUrl) -> Result<Locks> {
    Registry::new().with(dlock_redis::driver()).connect_with(&Config::new(url)).await
}

/// Makes the server evict every key that it may.
fn evict_all(server: &RedisServer) {
    server.expect_ok(&["CONFIG", "SET", "maxmemory", "1"]);
    let end = Instant::now() + PATIENCE;
    while server.command(&["DBSIZE"]) != lasting_keys(server).to_string() {
        assert!(Instant::now() < end, "the server does not evict the keys");
    }
    server.expect_ok(&["CONFIG", "SET", "maxmemory", "8mb"]);
}

/// Runs one call as a client does that takes the server for one without a limit.
fn call_without_copies(server: &RedisServer, key: &str, id: &str, operation: &str) {
    let reply = server.command(&["EVAL", &format!("local COPIES = false {SCRIPT}"), "1", key, id, operation]);
    assert!(reply.starts_with(|first: char| first.is_ascii_digit()), "{operation}: {reply}");
}

async fn check_evicted_locks_stay_held(options: RedisOptions) {
    let server = RedisServer::start_with(&options);
    let [holder, contender] = [connect(&server.url()).await, connect(&server.url()).await];
    let ticket = holder.lock("adopted").acquire().await.unwrap().into_ticket(LONG).await.unwrap();
    let adopted = holder.adopt(&ticket).await.unwrap();
    let leaving = contender.lock("shared").shared().acquire().await.unwrap();
    let held = [holder.lock("a"), holder.lock("a}b"), holder.lock("shared").shared(), holder.lock("permit").permits(1)];
    let first = join_all(held.map(|lock| Holder::acquire(lock.ttl(LONG)))).await;
    leaving.release().await.unwrap();
    let keys = ["a", "a}b", "shared", "permit", "adopted"];
    blocking(|| fill(&server, &keys));

    let observer = open(server.url().parse::<StoreUrl>().unwrap().read_only()).await.unwrap();
    assert_eq!(observer.list("").try_collect::<Vec<_>>().await.unwrap().len(), keys.len());
    let wanted = keys.map(|key| if key == "permit" { contender.lock(key).permits(1) } else { contender.lock(key) });
    for lock in &wanted {
        assert!(lock.try_acquire().await.unwrap().is_none(), "{lock:?} has a second holder");
    }
    blocking(|| fill(&server, &keys));
    adopted.release().await.unwrap();
    for (first, lock) in first.into_iter().zip(wanted) {
        let token = first.guard.token();
        let next = tokio::spawn(Holder::acquire(lock));
        first.guard.release().await.unwrap();
        let next = next.await.unwrap();
        assert!(next.guard.token() > token);
        next.guard.release().await.unwrap();
    }
    assert_eq!(copies(&server), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn evicted_locks_stay_held_under_each_volatile_policy() {
    for policy in ["volatile-ttl", "volatile-random"] {
        check_evicted_locks_stay_held(cache(policy)).await;
    }
    check_evicted_locks_stay_held(cache("volatile-ttl").with_settings(&["--rename-command", "INFO", ""])).await;
}

async fn check_parked_locks_survive(rights: &str) {
    let users = vec![format!("app on nopass ~* &* {rights}")];
    let server = RedisServer::start_with(&RedisOptions { users, ..cache("volatile-lru") });
    let url = server.url().replace("//", "//app:any@");
    let [holder, contender] = [connect(&url).await, connect(&url).await];
    let observer = open(url.parse::<StoreUrl>().unwrap().read_only()).await.unwrap();
    let keys = [("ticket", 10), ("minimum", 200)];
    let keys = keys.map(|(kind, count)| (0..count).map(|number| format!("{kind}/{number}")).collect::<Vec<_>>());
    let hand_over = async |key| holder.lock(key).acquire().await.unwrap().into_ticket(LONG).await.unwrap();
    let tickets = join_all(keys[0].iter().map(hand_over)).await;
    let finish = async |key| holder.lock(key).at_least(LONG).acquire().await.unwrap().release().await.unwrap();
    join_all(keys[1].iter().map(finish)).await;
    let keys = keys.concat();
    for ticket in &tickets {
        blocking(|| evict_all(&server));
        let tries = join_all(keys.iter().map(|key| contender.lock(key).try_acquire())).await;
        for (key, second) in keys.iter().zip(tries) {
            assert!(second.unwrap().is_none(), "{key} is lost");
        }
        holder.renew_ticket(ticket, LONG).await.unwrap();
    }
    blocking(|| evict_all(&server));
    assert_eq!(observer.list("").try_collect::<Vec<_>>().await.unwrap().len(), keys.len());
    for (number, ticket) in tickets.iter().enumerate() {
        let left = observer.inspect(&format!("ticket/{number}")).await.unwrap().holders[0].remaining.unwrap();
        assert!(LONG / 2 < left && left <= LONG, "{left:?}");
        if number % 2 == 0 {
            contender.adopt(ticket).await.unwrap().release().await.unwrap();
        } else {
            contender.release_ticket(ticket, None).await.unwrap();
        }
    }
    blocking(|| evict_all(&server));
    for ticket in &tickets {
        assert!(contender.adopt(ticket).await.is_err(), "a ticket has come back");
    }
    assert_eq!(observer.list("ticket/").try_collect::<Vec<_>>().await.unwrap().len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn tickets_and_minimum_holds_survive_evictions() {
    check_parked_locks_survive("+@all").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tickets_and_minimum_holds_survive_a_hidden_policy() {
    check_parked_locks_survive("+@all -info").await;
}

#[tokio::test]
async fn listing_does_not_take_a_ticket_for_data_of_another_program() {
    warnings::take();
    let server = RedisServer::start_with(&cache("volatile-lru"));
    let locks = connect(&server.url()).await;
    locks.lock("k").acquire().await.unwrap().into_ticket(LONG).await.unwrap();
    assert_eq!(locks.list("").try_collect::<Vec<_>>().await.unwrap().len(), 1);
    assert_eq!(warnings::take(), "");
}

/// With a TTL of more than 5 s, such an adopter writes only the lock's own key, and so leaves no trace.
#[tokio::test(flavor = "multi_thread")]
async fn ticket_stays_used_when_an_adopter_without_copies_crashes() {
    let server = RedisServer::start_with(&cache("volatile-lru"));
    let locks = connect(&server.url()).await;
    let ticket = locks.lock("k").acquire().await.unwrap().into_ticket(LONG).await.unwrap();
    let helpers = || server.command(&["MGET", "{k}\tfence", "{k}\tcopy"]);
    let before = helpers();
    call_without_copies(&server, "k", "aa", &format!("transfer|30000|0|{}|0|crashes", ticket.holder()));
    assert_eq!(helpers(), before);
    assert_eq!(server.command(&["PEXPIRE", "k", "1", "XX"]), "1", "the adopter's lease has no TTL");
    eventually("the adopter's lease has expired", async || server.command(&["EXISTS", "k"]) == "0").await;

    let observer = open(server.url().parse::<StoreUrl>().unwrap().read_only()).await.unwrap();
    assert!(!observer.inspect("k").await.unwrap().is_held());
    assert!(locks.adopt(&ticket).await.is_err(), "the ticket has come back");
    locks.lock("k").try_acquire().await.unwrap().unwrap().release().await.unwrap();
    assert_eq!(lasting_keys(&server), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn ticket_and_minimum_hold_end_on_time_for_every_client() {
    let server = RedisServer::start_with(&cache("volatile-lru"));
    let locks = connect(&server.url()).await;
    let brief = Duration::from_secs(1);
    let ticket = locks.lock("ticket").acquire().await.unwrap().into_ticket(brief).await.unwrap();
    locks.lock("minimum").at_least(brief).acquire().await.unwrap().release().await.unwrap();
    locks.close().await.unwrap();
    // Another library needs no dlock client to get the lock after a minimum hold.
    eventually("the key is free", async || server.command(&["SET", "minimum", "own", "NX", "EX", "9"]) == "OK").await;
    let observer = open(server.url().parse::<StoreUrl>().unwrap().read_only()).await.unwrap();
    eventually("the ticket has ended", async || !observer.inspect("ticket").await.unwrap().is_held()).await;
    call_without_copies(&server, "ticket", "aa", "acquire|30000|exclusive|1||next");
    assert!(connect(&server.url()).await.adopt(&ticket).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_gets_an_evicted_lock_only_after_its_holder() {
    let server = RedisServer::start_with(&cache("volatile-lru"));
    let first = Holder::acquire(connect(&server.url()).await.lock("k").ttl(LONG)).await;
    blocking(|| fill(&server, &["k"]));
    let waiter = enqueue(&server.url(), "k").await;
    blocking(|| fill(&server, &["k", "{k}\tqueue", "{k}\twaiters"]));
    eventually("the waiter has asked again", async || server.command(&["EXISTS", "k"]) == "1").await;
    assert!(!waiter.is_finished() && first.guard.is_valid());
    first.guard.release().await.unwrap();
    waiter.await.unwrap().unwrap().release().await.unwrap();
    assert_eq!(lasting_keys(&server), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_renews_an_evicted_lock_on_a_server_without_free_memory() {
    let server = RedisServer::start_with(&cache("volatile-lru"));
    let locks = connect(&server.url()).await;
    let guard = locks.lock("k").ttl(Duration::from_secs(3)).acquire().await.unwrap();
    server.expect_ok(&["CONFIG", "SET", "maxmemory", "1"]);
    eventually("the server refuses writes", async || server.command(&["SET", "x", "", "EX", "9"]).starts_with("OOM"))
        .await;
    renewed(&guard).await;
    guard.release().await.unwrap();
    assert_eq!(lasting_keys(&server), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_restores_nothing_that_a_client_without_copies_has_ended() {
    let server = RedisServer::start_with(&cache("volatile-lru"));
    let [holder, contender] = [connect(&server.url()).await, connect(&server.url()).await];
    let mut guards = Vec::new();
    for (key, operation) in [("broken", "remove|30000"), ("released", "remove|0")] {
        guards.push(holder.lock(key).ttl(LONG).acquire().await.unwrap());
        call_without_copies(&server, key, guards.last().unwrap().holder().as_str(), operation);
    }
    let ticket = holder.lock("adopted").acquire().await.unwrap().into_ticket(LONG).await.unwrap();
    call_without_copies(&server, "adopted", "aa", &format!("transfer|50|0|{}|0|crashes", ticket.holder()));
    eventually("the adopter's lease has expired", async || server.command(&["EXISTS", "adopted"]) == "0").await;
    // What that client has written is gone too.
    server.expect_ok(&["CONFIG", "SET", "maxmemory", "1"]);
    eventually("only copies are left", async || server.command(&["KEYS", "*\tfence"]).is_empty()).await;
    server.expect_ok(&["CONFIG", "SET", "maxmemory", "8mb"]);
    for key in ["broken", "released", "adopted"] {
        contender.lock(key).try_acquire().await.unwrap().expect(key).release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn running_client_follows_a_changed_policy() {
    let server = RedisServer::start();
    let locks = connect(&server.url()).await;
    let guard = locks.lock("k").ttl(LONG).acquire().await.unwrap();
    assert_eq!(lasting_keys(&server), 0);
    server.expect_ok(&["CONFIG", "SET", "maxmemory", "8mb", "maxmemory-policy", "volatile-ttl"]);
    eventually("the lock has a copy", async || copies(&server) == 1).await;
    let copy = server.command(&["GET", "{k}\tcopy"]);
    assert!(copy.ends_with(&format!("|3600000|{}", server.command(&["GET", "k"]))), "{copy}");
    assert!(server.command(&["GET", "{k}\tfence"]).starts_with('0'));

    // No other test uses this policy.
    assert_eq!(warnings::count("maxmemory-policy is allkeys-random"), 0);
    server.expect_ok(&["CONFIG", "SET", "maxmemory-policy", "allkeys-random"]);
    eventually("the client has warned", async || warnings::count("maxmemory-policy is allkeys-random") == 1).await;
    server.command(&["CLIENT", "KILL", "USER", "default"]);
    eventually("the client is back", async || locks.inspect("k").await.is_ok()).await;
    guard.release().await.unwrap();
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    assert_eq!(lasting_keys(&server), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn server_that_evicts_any_key_is_refused_unless_the_client_takes_no_locks_or_accepts_that() {
    let server = RedisServer::start_with(&cache("allkeys-lru"));
    for words in ["allkeys-lru", "noeviction", "allow_two_holders=eviction"] {
        refused(&server.url(), ErrorKind::InvalidConfig, words).await;
    }
    let url: StoreUrl = server.url().parse().unwrap();
    let careless = connect(&format!("{url}?allow_two_holders=eviction")).await;
    let first = Holder::acquire(careless.lock("k").ttl(LONG)).await;
    for url in [url.read_only(), Risk::waive_at_connect(&url)] {
        assert!(open(url).await.unwrap().inspect("k").await.unwrap().is_held());
    }
    server.expect_ok(&["CONFIG", "SET", "maxmemory", "1"]);
    eventually("the lock is evicted", async || server.command(&["DBSIZE"]) == "0").await;
    server.expect_ok(&["CONFIG", "SET", "maxmemory", "0"]);
    let second = Holder::acquire(connect(&server.url()).await.lock("k")).await;
    assert!(first.overlap_with(&second).await > Duration::ZERO);
}

/// Returns the URL of a relay for one connection, which reports the policy as Dragonfly does in its cache mode.
fn in_cache_mode(server: &RedisServer) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    let mut upstream = TcpStream::connect(("127.0.0.1", server.port())).unwrap();
    std::thread::spawn(move || {
        let (mut client, _) = listener.accept().unwrap();
        let [mut from, mut to] = [&client, &upstream].map(|stream| stream.try_clone().unwrap());
        std::thread::spawn(move || std::io::copy(&mut from, &mut to));
        let mut buffer = vec![0; 65_536];
        while let Ok(length @ 1..) = upstream.read(&mut buffer) {
            // Both texts have the same length.
            let replies = String::from_utf8_lossy(&buffer[..length]).replace(":noeviction", ":eviction\r\n");
            let _ = client.write_all(replies.as_bytes());
        }
    });
    url
}

#[tokio::test(flavor = "multi_thread")]
async fn server_in_cache_mode_is_refused() {
    let server = RedisServer::start_with(&cache("noeviction"));
    for words in ["cache_mode", "allow_two_holders=eviction"] {
        refused(&in_cache_mode(&server), ErrorKind::InvalidConfig, words).await;
    }
    let careless = connect(&format!("{}?allow_two_holders=eviction", in_cache_mode(&server))).await;
    careless.lock("k").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_keeps_copies_and_is_refused_for_the_policy_of_any_primary() {
    let cluster = RedisCluster::start(3, 0, PATIENCE, &cache("volatile-lru"));
    let url = cluster.servers[0].url();
    let [holder, contender] = [connect(&url).await, connect(&url).await];
    let keys = ["a", "b", "c", "a}b", "u:{42}"];
    let guards = join_all(keys.map(|key| Holder::acquire(holder.lock(key).ttl(LONG)))).await;
    for server in &cluster.servers {
        server.expect_ok(&["CONFIG", "SET", "maxmemory", "1"]);
        eventually("the locks are evicted", async || server.command(&["INFO", "keyspace"]).contains("expires=0")).await;
        server.expect_ok(&["CONFIG", "SET", "maxmemory", "8mb"]);
    }
    for (key, holder) in keys.into_iter().zip(guards) {
        assert!(contender.lock(key).try_acquire().await.unwrap().is_none(), "{key}");
        holder.guard.release().await.unwrap();
    }
    assert_eq!(cluster.servers.iter().map(lasting_keys).sum::<usize>(), 0);
    cluster.servers[2].expect_ok(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lfu"]);
    // `connect` goes on without a primary that is slow.
    eventually("the cluster is refused", async || try_connect(&url).await.is_err()).await;
    refused(&cluster.servers[2].url(), ErrorKind::InvalidConfig, "allkeys-lfu").await;
}
