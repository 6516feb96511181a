//! Tests that cancelled acquisitions leave no keys behind, and that leases survive outages and corrupt keys.
#![allow(clippy::unwrap_used)]

use dlock_conformance::proxy::{Action, Framing, Proxy, Requests};
use dlock_core::backend::{Attempt, LockBackend, Release, Request};
use dlock_core::{Clock, ErrorKind, LockKey, Locks, LostCause};
use dlock_fixtures::RedisServer;
use dlock_redis::RedisBackend;
use redis::Commands;
use std::sync::Arc;
use std::time::{Duration, Instant};

async fn client(server: &RedisServer) -> Locks {
    let backend = RedisBackend::connect(&server.url().parse().unwrap()).await.unwrap();
    Locks::builder(Arc::new(backend)).op_timeout(Duration::from_secs(5)).build().unwrap()
}

fn raw(server: &RedisServer) -> redis::Connection {
    redis::Client::open(server.url()).unwrap().get_connection().unwrap()
}

fn keys(server: &RedisServer) -> Vec<String> {
    let mut raw = raw(server);
    raw.keys("*").unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_cancelled_acquires_leave_nothing_behind() {
    let server = RedisServer::start();
    let one = client(&server).await;
    let two = client(&server).await;
    let clock = Clock::system();
    let mut cut = 0;
    for round in 0..1_000_u64 {
        let holder = if round % 2 == 0 { two.lock("k").try_acquire().await.unwrap() } else { None };
        let moment = clock.now() + Duration::from_micros(dlock_fixtures::seeds::random_below(900));
        let acquired = clock.timeout_at(moment, one.lock("k").acquire()).await;
        cut += usize::from(acquired.is_none());
        drop(acquired);
        drop(holder);
        // A queue entry that was left behind would stay for 15 s.
        let guard = two.lock("k").wait_at_most(Duration::from_secs(10)).acquire().await.expect("the key is free");
        guard.release().await.unwrap();
    }
    println!("{cut} of 1000 calls were cancelled");
    assert!(cut > 300, "only {cut} calls were cancelled");
    // The fence expires five seconds after the last release.
    let end = clock.now() + Duration::from_secs(20);
    while !keys(&server).is_empty() {
        assert!(clock.now() < end, "left: {:?}", keys(&server));
        clock.sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn the_next_renewal_notices_that_the_server_lost_the_lock() {
    let server = RedisServer::start();
    let locks = client(&server).await;
    let guard = locks.lock("k").ttl(Duration::from_secs(3)).acquire().await.unwrap();
    let mut raw = raw(&server);
    let () = redis::cmd("FLUSHALL").query(&mut raw).unwrap();
    assert_eq!(guard.lost().await, LostCause::Revoked);
    assert_eq!(raw.exists::<_, usize>("k").unwrap(), 0, "a renewal created the lock again");
    assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::LeaseLost);
}

#[tokio::test]
async fn waiters_and_holders_continue_after_a_restart() {
    let mut server = RedisServer::start_with(&dlock_fixtures::RedisOptions { persistent: true, ..Default::default() });
    let one = client(&server).await;
    let two = client(&server).await;
    let guard = one.lock("k").acquire().await.unwrap();
    let waiting = tokio::spawn(two.lock("k").acquire());
    while one.inspect("k").await.unwrap().waiters.unwrap().is_empty() {
        tokio::task::yield_now().await;
    }
    let server = tokio::task::spawn_blocking(move || {
        server.restart();
        server
    })
    .await
    .unwrap();
    assert!(guard.is_valid());
    guard.release().await.unwrap();
    let next = tokio::time::timeout(Duration::from_secs(30), waiting).await.unwrap().unwrap().unwrap();
    next.release().await.unwrap();
    drop(server);
}

#[tokio::test]
async fn a_hanging_server_and_the_lost_lease_are_reported_in_time() {
    let server = RedisServer::start();
    let backend = RedisBackend::connect(&server.url().parse().unwrap()).await.unwrap();
    let locks = Locks::new(backend).unwrap();
    let hasty = Locks::builder(locks.backend().clone()).op_timeout(Duration::from_millis(500)).build().unwrap();
    let guard = locks.lock("k").ttl(Duration::from_secs(3)).acquire().await.unwrap();
    server.pause();
    let clock = Clock::system();
    let begun = clock.now();
    let error = hasty.lock("other").try_acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    let took = clock.now().since(begun);
    assert!(took < Duration::from_secs(3), "[delay] {took:?}");
    let until = guard.valid_until();
    assert_eq!(guard.lost().await, LostCause::Expired);
    assert!(
        clock.now().since(until) < Duration::from_secs(2),
        "[delay] the loss was reported {:?} late",
        clock.now().since(until)
    );
    server.resume();
    let again = tokio::time::timeout(Duration::from_secs(30), locks.lock("k").acquire()).await.unwrap();
    again.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn an_empty_queue_leaves_only_the_fence() {
    let server = RedisServer::start();
    let locks = client(&server).await;
    let guard = locks.lock("k").ttl(Duration::from_secs(600)).acquire().await.unwrap();
    let wait = || locks.lock("k").ttl(Duration::from_secs(3)).wait_at_most(Duration::from_secs(3)).acquire();
    let (one, two, three) = tokio::join!(wait(), wait(), wait());
    for waited in [one, two, three] {
        assert_eq!(waited.unwrap_err().kind(), ErrorKind::TimedOut);
    }
    let mut raw = raw(&server);
    let mut keys: Vec<String> = raw.keys("*").unwrap();
    keys.sort_unstable();
    assert_eq!(keys, ["k", "{k}\tfence"]);
    let left: i64 = raw.pttl("{k}\tfence").unwrap();
    assert!((0..=20_000).contains(&left), "the fence expires in {left} ms");
    let token = guard.token();
    guard.release().await.unwrap();
    assert_eq!(raw.get::<_, String>("{k}\tfence").unwrap(), token.to_string());
    let next = locks.lock("k").acquire().await.unwrap();
    assert!(next.token() > token);
}

#[tokio::test]
async fn a_silent_connection_is_replaced_only_once() {
    let server = RedisServer::start();
    let proxy = Proxy::tcp(Framing::Resp, server.url().trim_start_matches("redis://")).await.unwrap();
    let url = format!("redis://{}", proxy.address());
    let backend = RedisBackend::connect(&url.parse().unwrap()).await.unwrap();
    let request = |name: String, millis: u64| {
        Request::new(LockKey::new(name).unwrap()).with_op_timeout(Duration::from_millis(millis))
    };
    let _warm = backend.try_acquire(&request("warm".into(), 30_000)).await.unwrap();
    let connections = proxy.count(Requests::with("HELLO"));
    let silent = proxy.on(Requests::with("EVALSHA"), 0, Action::Stall);
    let calls = (1..=10).map(|n| {
        let backend = backend.clone();
        let request = request(format!("k{n}"), 2_000 + 100 * n);
        tokio::spawn(async move { backend.try_acquire(&request).await })
    });
    for call in calls.collect::<Vec<_>>() {
        assert_eq!(call.await.unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    }
    assert!(silent.is_triggered());
    let _after = backend.try_acquire(&request("after".into(), 30_000)).await.unwrap();
    assert_eq!(connections.seen(), 1);
}

#[tokio::test]
async fn a_new_connection_subscribes_again_after_an_outage() {
    let mut server = RedisServer::start();
    let proxy = Proxy::tcp(Framing::Resp, server.url().trim_start_matches("redis://")).await.unwrap();
    let backend = RedisBackend::connect(&format!("redis://{}", proxy.address()).parse().unwrap()).await.unwrap();
    let locks = Locks::builder(Arc::new(backend)).op_timeout(Duration::from_secs(3)).build().unwrap();
    locks.lock("warm").acquire().await.unwrap().release().await.unwrap();
    let silent = proxy.on(Requests::with("EVALSHA"), 0, Action::Stall);
    let lock = locks.lock("k");
    let call = tokio::spawn(async move { lock.try_acquire().await.map(drop) });
    silent.triggered().await;
    server.kill();
    assert_eq!(call.await.unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    // Wait until the client has dropped the silent connection and failed to open a new one.
    let clock = Clock::system();
    clock.sleep(Duration::from_millis(500)).await;
    server.restart();
    let mut raw = raw(&server);
    let end = clock.now() + Duration::from_secs(30);
    loop {
        let listening: Vec<String> = redis::cmd("PUBSUB").arg(&["CHANNELS", "dlock:*"]).query(&mut raw).unwrap();
        if !listening.is_empty() {
            break;
        }
        assert!(clock.now() < end, "the client has not subscribed again");
        clock.sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn a_wait_that_ends_in_an_outage_is_unavailable() {
    let mut server = RedisServer::start();
    let backend = RedisBackend::connect(&server.url().parse().unwrap()).await.unwrap();
    let locks = Locks::builder(Arc::new(backend)).op_timeout(Duration::from_secs(3)).build().unwrap();
    let _guard = locks.lock("k").acquire().await.unwrap();
    let mut wait = locks.lock("k").wait_at_most(Duration::from_secs(3)).acquire();
    let queued = async { while locks.inspect("k").await.unwrap().waiters.unwrap().is_empty() {} };
    tokio::select! {
        biased;
        waited = &mut wait => panic!("{waited:?}"),
        () = queued => server.kill(),
    }
    let error = wait.await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
}

#[tokio::test]
async fn a_corrupt_fence_key_is_kept_and_leases_survive() {
    let server = RedisServer::start();
    let locks = client(&server).await;
    let mut raw = raw(&server);
    for garbage in [&["SET", "{k}\tfence", "no fence"], &["RPUSH", "{k}\tfence", "no fence"]] {
        let guard = locks.lock("k").ttl(Duration::from_secs(3)).acquire().await.unwrap();
        let () = raw.del("{k}\tfence").unwrap();
        let () = redis::cmd(garbage[0]).arg(&garbage[1..]).query(&mut raw).unwrap();
        let refused = locks.lock("k").wait_at_most(Duration::from_secs(30)).acquire().await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Corrupt);
        assert!(!raw.exists::<_, bool>(&["{k}\tqueue", "{k}\twaiters"]).unwrap());
        guard.renewed(guard.valid_until()).await;
        guard.check().unwrap();
        guard.release().await.unwrap();
        assert!(!raw.exists::<_, bool>("k").unwrap());
        let dumped = |raw: &mut redis::Connection| redis::cmd("DUMP").arg("{k}\tfence").query::<Vec<u8>>(raw).unwrap();
        let left = dumped(&mut raw);
        let () = redis::cmd(garbage[0]).arg("other").arg(&garbage[2..]).query(&mut raw).unwrap();
        let () = raw.rename("other", "{k}\tfence").unwrap();
        assert_eq!(left, dumped(&mut raw));
        let () = raw.del("{k}\tfence").unwrap();
    }
}

#[tokio::test]
async fn waiters_that_arrive_together_are_all_served() {
    let server = RedisServer::start();
    let backend = RedisBackend::connect(&server.url().parse().unwrap()).await.unwrap();
    let wait = || {
        let backend = backend.clone();
        async move {
            let request = Request::new(LockKey::new("k").unwrap());
            match backend.acquire(&request).await.unwrap() {
                Attempt::Acquired(lease) => lease,
                other => panic!("{other:?}"),
            }
        }
    };
    let soon = || backend.clock().now() + Duration::from_secs(30);
    let held = wait().await;
    let waiting: Vec<_> = (0..40).map(|_| tokio::spawn(wait())).collect();
    let mut raw = raw(&server);
    let end = Instant::now() + Duration::from_secs(30);
    while raw.llen::<_, u64>("{k}\tqueue").unwrap() < 40 {
        assert!(Instant::now() < end, "not all waiters are in the queue");
        tokio::task::yield_now().await;
    }
    held.release(soon()).await.unwrap();
    let released = waiting.into_iter().map(|waiting| async { waiting.await.unwrap().release(soon()).await });
    for released in futures_util::future::join_all(released).await {
        assert_eq!(released.unwrap(), Release::Released);
    }
}

/// The test moves the expiry of the waiter's queue entry an hour into the future. This can happen if the server's clock
/// is set back.
#[tokio::test]
async fn a_lease_from_a_hand_over_lasts_no_longer_than_its_ttl() {
    let server = RedisServer::start();
    let locks = client(&server).await;
    let mut raw = raw(&server);
    for shared in [false, true] {
        let first = if shared { locks.lock("k").shared() } else { locks.lock("k") };
        let first = first.acquire().await.unwrap();
        let waiting = tokio::spawn(locks.lock("k").ttl(Duration::from_secs(20)).acquire());
        let id = loop {
            let info = locks.inspect("k").await.unwrap();
            if let Some(waiter) = info.waiters.unwrap().first() {
                break waiter.id.to_string();
            }
        };
        let entry: String = raw.hget("{k}\twaiters", &id).unwrap();
        let (before, rest) = entry.split_once("\"expiry\":").unwrap();
        let (expiry, after) = rest.split_at(13);
        let later = expiry.parse::<u64>().unwrap() + 3_600_000;
        let () = raw.hset("{k}\twaiters", &id, format!("{before}\"expiry\":{later}{after}")).unwrap();
        first.release().await.unwrap();
        assert!((15_000..=20_000).contains(&raw.pttl::<_, i64>("k").unwrap()));
        waiting.await.unwrap().unwrap().release().await.unwrap();
    }
}

#[tokio::test]
async fn the_fence_outlasts_the_queue() {
    let server = RedisServer::start();
    let locks = client(&server).await;
    let mut raw = raw(&server);
    let _guard = locks.lock("k").ttl(Duration::from_secs(60)).acquire().await.unwrap();
    let token: String = raw.get::<_, String>("k").unwrap().split('|').nth(1).unwrap().to_owned();
    // The fence key now expires in five seconds. When the next waiter joins the queue, it must extend the fence key's
    // TTL.
    let () = raw.pset_ex("{k}\tfence", format!("{token}|"), 5_000).unwrap();
    let waiting = tokio::spawn(locks.lock("k").ttl(Duration::from_secs(60)).acquire());
    while locks.inspect("k").await.unwrap().waiters.unwrap().is_empty() {
        tokio::task::yield_now().await;
    }
    let fence: i64 = raw.pttl("{k}\tfence").unwrap();
    let queue: i64 = raw.pttl("{k}\tqueue").unwrap();
    assert!(fence >= queue, "the fence expires in {fence} ms, the queue in {queue} ms");
    waiting.abort();
}

#[tokio::test]
async fn locks_are_renewed_and_released_without_free_memory() {
    let server = RedisServer::start();
    let locks = client(&server).await;
    let mut raw = raw(&server);
    let ttl = Duration::from_secs(3);
    let exclusive = locks.lock("k").ttl(ttl).acquire().await.unwrap();
    let shared = locks.lock("s").shared().ttl(ttl).acquire().await.unwrap();
    // A request that shares its script with a renewal could pass, because the server checks only the first write.
    let other = client(&server).await;
    let () = raw.del("{k}\tfence").unwrap();
    let () = redis::cmd("CONFIG").arg(&["SET", "maxmemory", "1"]).query(&mut raw).unwrap();
    tokio::time::sleep(ttl).await;
    assert_eq!(other.lock("other").acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
    let token = exclusive.token();
    exclusive.release().await.unwrap();
    shared.release().await.unwrap();
    assert_eq!(raw.get::<_, String>("{k}\tfence").unwrap(), token.to_string());
}

#[tokio::test]
async fn an_unreadable_value_is_kept_and_counts_as_held() {
    let server = RedisServer::start();
    let locks = client(&server).await;
    let mut raw = raw(&server);
    for value in ["", "somebody", "~shared", "~shared{no JSON}", "0123|1|"] {
        let () = raw.set("k", value).unwrap();
        for lock in [locks.lock("k"), locks.lock("k").shared(), locks.lock("k").permits(2)] {
            assert!(lock.try_acquire().await.unwrap().is_none(), "{value:?}");
        }
        assert_eq!(raw.get::<_, String>("k").unwrap(), value);
    }
}

#[tokio::test]
async fn a_corrupt_queue_does_not_prevent_a_release() {
    let server = RedisServer::start();
    let locks = client(&server).await;
    let mut raw = raw(&server);
    let guard = locks.lock("k").acquire().await.unwrap();
    let token = guard.token();
    let () = raw.rpush("{k}\tqueue", "somebody").unwrap();
    let () = raw.hset("{k}\twaiters", "somebody", "no waiter").unwrap();
    let fence = format!("{token}|");
    let () = raw.set("{k}\tfence", &fence).unwrap();
    guard.release().await.unwrap();
    assert!(!raw.exists::<_, bool>("k").unwrap());
    assert_eq!(raw.get::<_, String>("{k}\tfence").unwrap(), fence);
    assert_eq!(locks.lock("k").acquire().await.unwrap_err().kind(), ErrorKind::Corrupt);

    // An acquisition can be cancelled even if the queue is corrupt.
    let request = dlock_core::backend::Request::new(dlock_core::LockKey::new("k").unwrap());
    let backend = RedisBackend::connect(&server.url().parse().unwrap()).await.unwrap();
    let () = redis::cmd("DEL").arg(&["{k}\tqueue", "{k}\twaiters"]).query(&mut raw).unwrap();
    let () = raw.set("{k}\tqueue", "no queue").unwrap();
    let _ = dlock_core::backend::LockBackend::withdraw(&backend, &request).await;
    assert_eq!(raw.zrange::<_, Vec<String>>("{k}\twithdrawn", 0, -1).unwrap(), [request.holder().as_str()]);
}
