//! Tests a failover, in which another server takes over the address in the URL.
#![allow(clippy::unwrap_used)]

use dlock_core::{Clock, ErrorKind, Locks};
use dlock_fixtures::{RedisOptions, RedisServer, Relay, wait_until};
use dlock_redis::RedisBackend;
use redis::Commands;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

const OP_TIMEOUT: Duration = Duration::from_secs(5);

async fn client(address: &Relay) -> Locks {
    let url = format!("redis://127.0.0.1:{}?op_timeout=5s", address.port());
    let backend = RedisBackend::connect(&url.parse().unwrap()).await.unwrap();
    Locks::builder(Arc::new(backend)).op_timeout(OP_TIMEOUT).build().unwrap()
}

fn raw(server: &RedisServer) -> redis::Connection {
    redis::Client::open(server.url()).unwrap().get_connection().unwrap()
}

fn replicate(replica: &RedisServer, primary: &RedisServer) {
    let () = redis::cmd("CONFIG").arg(&["SET", "repl-diskless-sync-delay", "0"]).query(&mut raw(primary)).unwrap();
    let () = redis::cmd("REPLICAOF").arg("127.0.0.1").arg(primary.port()).query(&mut raw(replica)).unwrap();
    wait_until("the replica has a link to its primary", Duration::from_secs(30), || {
        let info: redis::InfoDict = redis::cmd("INFO").arg("replication").query(&mut raw(replica)).unwrap();
        info.get::<String>("master_link_status").is_some_and(|status| status == "up")
    });
}

fn promote(replica: &RedisServer) {
    let () = redis::cmd("REPLICAOF").arg("NO").arg("ONE").query(&mut raw(replica)).unwrap();
}

/// Acquires and releases a lock until `stop` is set. Returns the number of acquisitions, and the duration of the
/// slowest one.
async fn load(locks: Locks, task: usize, stop: Arc<AtomicU16>) -> (usize, Duration) {
    let clock = Clock::system();
    let mut taken = 0;
    let mut longest = Duration::ZERO;
    while stop.load(Ordering::SeqCst) == 0 {
        let begun = clock.now();
        // If the release reaches only the old primary, the lock stays held on the new primary until it expires.
        let lock = locks.lock(format!("load/{task}")).ttl(Duration::from_millis(500));
        let guard = lock.acquire().await.unwrap();
        longest = longest.max(clock.now().since(begun));
        // The new primary might not have received this lock.
        let _ = guard.release().await;
        taken += 1;
    }
    (taken, longest)
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_keep_and_take_locks_after_a_failover() {
    let old = RedisServer::start();
    let new = RedisServer::start();
    replicate(&new, &old);
    let address = Relay::to(old.port());
    let locks = client(&address).await;

    let held = locks.lock("held").ttl(Duration::from_secs(3)).acquire().await.unwrap();
    let waiting = tokio::spawn(locks.lock("held").acquire());
    while locks.inspect("held").await.unwrap().waiters.unwrap().is_empty() {
        tokio::task::yield_now().await;
    }
    let stop = Arc::new(AtomicU16::new(0));
    let load: Vec<_> = (0..8).map(|task| tokio::spawn(load(locks.clone(), task, stop.clone()))).collect();
    wait_until("the new primary has the lock", Duration::from_secs(30), || raw(&new).exists("held").unwrap());

    // The old primary keeps its connections open, but now refuses writes.
    promote(&new);
    address.lead_to(new.port());
    replicate(&old, &new);

    let first = locks.lock("new").wait_at_most(OP_TIMEOUT).acquire().await.unwrap();
    assert!(raw(&new).exists::<_, bool>("new").unwrap(), "the lock is not on the new primary");
    // Wait two TTLs, so that the lock expires unless it is being renewed on the new primary.
    tokio::time::sleep(Duration::from_secs(6)).await;
    held.check().unwrap();
    held.release().await.unwrap();
    waiting.await.unwrap().unwrap().release().await.unwrap();
    first.release().await.unwrap();

    stop.store(1, Ordering::SeqCst);
    let mut slowest = Duration::ZERO;
    for task in load {
        let (taken, longest) = task.await.unwrap();
        assert!(taken > 10, "a task has got its lock only {taken} times");
        slowest = slowest.max(longest);
    }
    assert!(slowest < OP_TIMEOUT, "[delay] the slowest acquisition took {slowest:?}");
}

#[tokio::test]
async fn the_client_connects_again_while_the_address_leads_to_a_replica() {
    let old = RedisServer::start();
    let new = RedisServer::start();
    replicate(&new, &old);
    let address = Relay::to(old.port());
    let locks = client(&address).await;
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    promote(&new);
    replicate(&old, &new);

    // The address still points to the old server, which refuses each call.
    let refused = locks.lock("k").try_acquire().await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Unavailable);
    assert!(refused.chain().to_string().contains("read only"), "{}", refused.chain());
    address.lead_to(new.port());
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn the_client_continues_once_its_password_is_valid_again() {
    let server = RedisServer::start_with(&RedisOptions { password: Some("one".into()), ..RedisOptions::default() });
    let mut admin = raw(&server);
    let backend = RedisBackend::connect(&server.url().parse().unwrap()).await.unwrap();
    let locks = Locks::builder(Arc::new(backend)).op_timeout(OP_TIMEOUT).build().unwrap();
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    let mut set_password = |password: &str| {
        let () = redis::cmd("CONFIG").arg("SET").arg("requirepass").arg(password).query(&mut admin).unwrap();
        let () = redis::cmd("CLIENT").arg(&["KILL", "TYPE", "normal", "SKIPME", "yes"]).query(&mut admin).unwrap();
        let () = redis::cmd("CLIENT").arg(&["KILL", "TYPE", "pubsub", "SKIPME", "yes"]).query(&mut admin).unwrap();
    };
    set_password("two");
    for _ in 0..3 {
        let refused = locks.lock("k").try_acquire().await.unwrap_err();
        assert!([ErrorKind::Unauthorized, ErrorKind::Unavailable].contains(&refused.kind()), "{}", refused.chain());
    }
    set_password("one");
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
}
