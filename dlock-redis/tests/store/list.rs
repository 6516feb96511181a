//! Tests that `list` returns only locks, even if the database contains other keys.
#![allow(clippy::unwrap_used)]

use dlock_core::backend::{LockBackend, Request};
use dlock_core::{LockKey, Locks};
use dlock_fixtures::RedisServer;
use dlock_redis::RedisBackend;
use futures_util::TryStreamExt;
use redis::Commands;
use std::collections::HashSet;

async fn names(locks: &Locks, prefix: &str) -> Vec<String> {
    let mut names: Vec<_> = locks.list(prefix).map_ok(|info| info.key.to_string()).try_collect().await.unwrap();
    names.sort_unstable();
    names
}

async fn connect(url: &str) -> Locks {
    Locks::new(RedisBackend::connect(&url.parse().unwrap()).await.unwrap()).unwrap()
}

#[tokio::test]
async fn locks_are_found_among_other_keys() {
    let server = RedisServer::start();
    let locks = connect(&server.url()).await;
    let mut raw = redis::Client::open(server.url()).unwrap().get_connection().unwrap();
    for n in 0..2_000 {
        let () = raw.set(format!("jobs/session-{n}"), "x".repeat(100)).unwrap();
    }
    let () = raw.set(b"jobs/\xff".as_slice(), "no text").unwrap();
    let () = raw.set("jobs/empty", "").unwrap();
    let () = raw.set("jobs/foreign", "another client's").unwrap();
    let () = raw.set("jobs/bars", "ab|1|rest").unwrap();
    let () = raw.rpush("jobs/list", "a").unwrap();
    let () = raw.hset("jobs/hash", "0123456789abcdef|1|1|a", "1").unwrap();
    let () = raw.set("{jobs/braces}", "no lock").unwrap();

    let names_of_locks = ["jobs/a*[b]?", "jobs/{c}", "jobs/%d", "jobs/ü"];
    let mut held = Vec::new();
    for name in names_of_locks {
        held.push(locks.lock(name).acquire().await.unwrap());
    }
    held.push(locks.lock("jobs/shared").shared().acquire().await.unwrap());
    held.push(locks.lock("jobs/permit").permits(2).acquire().await.unwrap());
    held.push(locks.lock("other").acquire().await.unwrap());
    let released = locks.lock("jobs/released").acquire().await.unwrap();
    released.release().await.unwrap();
    // A lock held by a non-dlock client is listed only while a dlock client is waiting for it.
    let waiting = tokio::spawn(locks.lock("jobs/foreign").acquire());
    while locks.inspect("jobs/foreign").await.unwrap().waiters.unwrap().is_empty() {
        tokio::task::yield_now().await;
    }

    let mut expected: Vec<_> = names_of_locks.to_vec();
    expected.extend(["jobs/shared", "jobs/permit", "jobs/foreign"]);
    expected.sort_unstable();
    assert_eq!(names(&locks, "jobs/").await, expected);
    assert_eq!(names(&locks, "jobs/a*").await, ["jobs/a*[b]?"]);
    assert_eq!(names(&locks, "jobs/{").await, ["jobs/{c}"]);
    expected.push("other");
    assert_eq!(names(&locks, "").await, expected);
    waiting.abort();

    // The list only contains the locks that the user may read.
    let mut user = redis::cmd("ACL");
    user.arg(&["SETUSER", "mine", "on", ">secret", "~jobs/p*", "~{jobs/p*", "&dlock:*", "+@all"]);
    let () = user.query(&mut raw).unwrap();
    let mine = connect(&format!("redis://mine:secret@127.0.0.1:{}", server.port())).await;
    assert_eq!(names(&mine, "jobs/").await, ["jobs/permit"]);
}

/// The part of a key that determines its slot in a cluster.
fn hash_tag(key: &str) -> &str {
    let tag = key.split_once('{').and_then(|(_, rest)| rest.split_once('}'));
    tag.map(|(tag, _)| tag).filter(|tag| !tag.is_empty()).unwrap_or(key)
}

#[tokio::test]
async fn each_lock_has_its_own_keys_in_one_cluster_slot() {
    let server = RedisServer::start();
    let mut raw = redis::Client::open(server.url()).unwrap().get_connection().unwrap();
    let mut seen = HashSet::new();
    for name in ["a", "a%b", "{a}", "a{b}c", "{a}{b}", "a{b", "{", "{a}:f", "{{a}}"] {
        let backend = RedisBackend::connect(&server.url().parse().unwrap()).await.unwrap();
        backend.withdraw(&Request::new(LockKey::new(name).unwrap())).await.unwrap();
        let locks = Locks::new(backend).unwrap();
        let _held = locks.lock(name).acquire().await.unwrap();
        let other = connect(&server.url()).await;
        let waiting = tokio::spawn(other.lock(name).acquire());
        while locks.inspect(name).await.unwrap().waiters.unwrap().is_empty() {
            tokio::task::yield_now().await;
        }
        assert_eq!(names(&locks, "").await, [name]);
        let keys: Vec<String> = raw.keys("*").unwrap();
        assert_eq!(keys.len(), 5, "{keys:?}");
        for key in keys {
            assert_eq!(hash_tag(&key), hash_tag(name), "{key:?}");
            assert!(seen.insert(key.clone()), "two locks use {key:?}");
        }
        waiting.abort();
        drop(other);
        let () = redis::cmd("FLUSHALL").query(&mut raw).unwrap();
    }
}
