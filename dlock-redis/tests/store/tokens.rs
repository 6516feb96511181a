//! Tests that tokens keep increasing even if the server's clock is set back.
#![allow(clippy::unwrap_used)]

use dlock_core::backend::{Attempt, Lease, LockBackend, Request};
use dlock_core::{ErrorKind, LockGuard, LockKey, Locks, Mode, Ttl};
use dlock_fixtures::{RedisServer, wait_until};
use dlock_redis::RedisBackend;
use redis::{Commands, Connection};
use std::sync::Arc;
use std::time::{Duration, Instant};

async fn client(server: &RedisServer) -> (Locks, Connection) {
    let locks = Locks::new(RedisBackend::connect(&server.url().parse().unwrap()).await.unwrap()).unwrap();
    (locks, redis::Client::open(server.url()).unwrap().get_connection().unwrap())
}

async fn take(locks: &Locks) -> LockGuard {
    locks.lock("k").acquire().await.unwrap()
}

/// Adds one hour to the guard's token, which is a timestamp.
fn ahead(guard: &LockGuard) -> u64 {
    guard.token().0 + 3_600_000_000
}

#[tokio::test]
async fn tokens_grow_after_a_release() {
    let server = RedisServer::start();
    let (locks, mut raw) = client(&server).await;
    let guard = take(&locks).await;
    let last = ahead(&guard);
    guard.release().await.unwrap();
    let () = raw.set("{k}\tfence", last).unwrap();
    for count in 1..=3 {
        let guard = take(&locks).await;
        assert_eq!(guard.token().0, last + count);
        guard.release().await.unwrap();
        assert_eq!(raw.get::<_, u64>("{k}\tfence").unwrap(), last + count);
    }
    let shared = locks.lock("k").shared().acquire().await.unwrap();
    assert!(shared.token().0 > last + 3);
}

#[tokio::test]
async fn tokens_grow_after_a_hand_over() {
    let server = RedisServer::start();
    let (locks, mut raw) = client(&server).await;
    let guard = take(&locks).await;
    let waiting = tokio::spawn(locks.lock("k").acquire());
    while locks.inspect("k").await.unwrap().waiters.unwrap().is_empty() {
        tokio::task::yield_now().await;
    }
    let value = raw.get::<_, String>("k").unwrap();
    let last = ahead(&guard);
    let held_ahead = value.replace(&guard.token().to_string(), &last.to_string());
    let () = redis::cmd("SET").arg("k").arg(held_ahead).arg("KEEPTTL").query(&mut raw).unwrap();
    assert_eq!(locks.inspect("k").await.unwrap().last_token.unwrap().0, last);
    guard.release().await.unwrap();
    assert_eq!(waiting.await.unwrap().unwrap().token().0, last + 1);
}

#[tokio::test]
async fn the_last_token_is_remembered_for_five_seconds() {
    let server = RedisServer::start();
    let (locks, mut raw) = client(&server).await;
    let long = locks.lock("long").ttl(Duration::from_secs(20)).acquire().await.unwrap();
    assert!(!raw.exists::<_, bool>("{long}\tfence").unwrap(), "the lock itself remembers the token for long enough");
    let token = long.token();
    long.release().await.unwrap();
    assert_eq!(raw.get::<_, u64>("{long}\tfence").unwrap(), token.0);

    // The server must remember the last token for at least five seconds, which is longer than this lock's TTL.
    let began = Instant::now();
    let short = locks.lock("short").ttl(Duration::from_millis(500)).acquire().await.unwrap();
    let left: i64 = raw.pttl("{short}\tfence").unwrap();
    let passed = i64::try_from(began.elapsed().as_millis()).unwrap();
    assert!((5_000 - passed..=5_500).contains(&left), "the fence expires in {left} ms");
    assert_eq!(raw.get::<_, u64>("{short}\tfence").unwrap(), short.token().0);
}

#[tokio::test]
async fn renewals_extend_the_fence_if_the_token_is_ahead_of_the_clock() {
    let server = RedisServer::start();
    let (locks, mut raw) = client(&server).await;
    let guard = take(&locks).await;
    let last = ahead(&guard);
    guard.release().await.unwrap();
    let () = redis::cmd("SET").arg("{k}\tfence").arg(last).arg("PX").arg(5_000).query(&mut raw).unwrap();
    let guard = locks.lock("k").ttl(Duration::from_secs(3)).acquire().await.unwrap();
    let () = raw.pexpire("{k}\tfence", 4_000).unwrap();
    let end = Instant::now() + Duration::from_secs(30);
    while raw.pttl::<_, i64>("{k}\tfence").unwrap() < 5_000 {
        assert!(Instant::now() < end, "no renewal has extended the fence");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(guard.token().0, last + 1);
}

/// Each lease gets 1,000 tokens, one for each task that may use the lease.
#[tokio::test]
async fn the_next_lease_has_a_larger_token_than_the_whole_range() {
    let server = RedisServer::start();
    let backend = RedisBackend::connect(&server.url().parse().unwrap()).await.unwrap();
    let request = |mode: Mode, ttl: u64| {
        let ttl = Ttl::new(Duration::from_millis(ttl)).unwrap();
        Request::new(LockKey::new("k").unwrap()).with_tokens(1_000).with_mode(mode).with_ttl(ttl)
    };
    let wait = |request: Request| {
        let backend = backend.clone();
        async move {
            match backend.acquire(&request).await.unwrap() {
                Attempt::Acquired(lease) => lease,
                other => panic!("{other:?}"),
            }
        }
    };
    let queued = async |count: usize| {
        while backend.inspect(&LockKey::new("k").unwrap()).await.unwrap().waiters.unwrap().len() != count {
            tokio::task::yield_now().await;
        }
    };
    let soon = || backend.clock().now() + Duration::from_secs(30);

    // A lease gets a range only after the clock has passed the previous range.
    let mut raw = redis::Client::open(server.url()).unwrap().get_connection().unwrap();
    let mut pass = |lease: &Arc<dyn Lease>| {
        wait_until("the clock has passed the range", Duration::from_secs(30), || {
            micros(&mut raw) > lease.last_token().0
        });
    };

    let direct = wait(request(Mode::Exclusive, 20_000)).await;
    pass(&direct);
    let by_release = tokio::spawn(wait(request(Mode::Exclusive, 3_000)));
    queued(1).await;
    let after_crash = tokio::spawn(wait(request(Mode::Shared, 20_000)));
    queued(2).await;
    direct.release(soon()).await.unwrap();
    let by_release = by_release.await.unwrap();
    let after_crash = after_crash.await.unwrap();
    pass(&after_crash);
    let joined = wait(request(Mode::Shared, 20_000)).await;
    pass(&joined);
    after_crash.release(soon()).await.unwrap();
    joined.release(soon()).await.unwrap();
    let last = wait(request(Mode::Exclusive, 20_000)).await;

    let leases = [direct, by_release.clone(), after_crash.clone(), joined.clone(), last];
    for lease in &leases {
        assert_eq!(lease.last_token().0, lease.token().0 + 999);
    }
    for pair in leases.windows(2) {
        assert!(pair[0].last_token() < pair[1].token(), "{pair:?}");
    }
    for shared in [after_crash, joined] {
        assert!(shared.fence_floor().unwrap() >= by_release.last_token());
        assert!(shared.fence_floor().unwrap() < shared.token());
    }
}

const HOUR: u64 = 3_600_000_000;
const FENCE: &str = "{k}\tfence";

/// The server's clock, in microseconds.
fn micros(raw: &mut Connection) -> u64 {
    let (seconds, micros): (u64, u64) = redis::cmd("TIME").query(raw).unwrap();
    seconds * 1_000_000 + micros
}

async fn backend(server: &RedisServer) -> (RedisBackend, Connection) {
    let backend = RedisBackend::connect(&server.url().parse().unwrap()).await.unwrap();
    (backend, redis::Client::open(server.url()).unwrap().get_connection().unwrap())
}

fn request(mode: Mode, tokens: u32) -> Request {
    Request::new(LockKey::new("k").unwrap()).with_mode(mode).with_tokens(tokens)
}

async fn lease(backend: &RedisBackend, request: Request) -> Arc<dyn Lease> {
    match backend.acquire(&request).await.unwrap() {
        Attempt::Acquired(lease) => lease,
        other => panic!("{other:?}"),
    }
}

/// Checks that the fence key expires five seconds after the server's clock reaches `token`, or later. Then gives the
/// key a short life, as older clients do.
#[track_caller]
fn check_and_shorten_fence(raw: &mut Connection, token: u64) {
    let left: i64 = raw.pttl(FENCE).unwrap();
    let expiry = micros(raw).saturating_add_signed(left * 1_000);
    // `PTTL` rounds to milliseconds.
    assert!(expiry + 2_000 >= token + 5_000_000, "the fence expires in {left} ms, too early for the token {token}");
    let () = raw.pexpire(FENCE, 60_000).unwrap();
}

#[tokio::test]
async fn ranges_do_not_drive_tokens_ahead_of_the_clock() {
    let server = RedisServer::start();
    let (backend, mut raw) = backend(&server).await;
    for tokens in [1_024, u32::MAX] {
        let leases =
            futures_util::future::join_all((0..100).map(|_| lease(&backend, request(Mode::Shared, tokens)))).await;
        let last = leases.iter().map(|lease| lease.last_token().0).max().unwrap();
        let lead = last.saturating_sub(micros(&mut raw));
        assert!(lead <= 1_024 + 100, "the last token is {lead} microseconds ahead");
        let () = raw.del("k").unwrap();
    }
}

#[tokio::test]
async fn every_operation_keeps_a_token_until_the_clock_has_passed_it() {
    let server = RedisServer::start();
    let (backend, mut raw) = backend(&server).await;
    let soon = || backend.clock().now() + Duration::from_secs(30);
    for mode in [Mode::Exclusive, Mode::Shared] {
        let () = redis::cmd("FLUSHALL").query(&mut raw).unwrap();
        let last = micros(&mut raw) + HOUR;
        let () = raw.pset_ex(FENCE, last, 60_000).unwrap();

        let first = lease(&backend, request(mode, 1_024)).await;
        assert_eq!((first.token().0, first.last_token().0), (last + 1, last + 1));
        check_and_shorten_fence(&mut raw, last + 1);
        first.renew(soon()).await.unwrap();
        check_and_shorten_fence(&mut raw, last + 1);
        assert!(matches!(backend.try_acquire(&request(Mode::Exclusive, 1)).await.unwrap(), Attempt::Held(_)));
        check_and_shorten_fence(&mut raw, last + 1);
        first.release(soon()).await.unwrap();
        check_and_shorten_fence(&mut raw, last + 1);

        let second = lease(&backend, request(mode, 1)).await;
        let (third, ()) = tokio::join!(lease(&backend, request(Mode::Exclusive, 1_024)), async {
            while backend.inspect(&LockKey::new("k").unwrap()).await.unwrap().waiters.unwrap().is_empty() {}
            check_and_shorten_fence(&mut raw, last + 2);
            second.release(soon()).await.unwrap();
        });
        assert_eq!((third.token().0, third.last_token().0), (last + 3, last + 3));
        check_and_shorten_fence(&mut raw, last + 3);
        assert!(backend.break_lock(&LockKey::new("k").unwrap(), &third.holder()).await.unwrap());
        check_and_shorten_fence(&mut raw, last + 3);
    }
}

#[tokio::test]
async fn a_key_that_has_run_out_of_tokens_stays_corrupt() {
    const LIMIT: u64 = 1 << 53;
    let server = RedisServer::start();
    let (backend, mut raw) = backend(&server).await;
    let () = raw.pset_ex(FENCE, LIMIT - 2, 60_000).unwrap();
    let last = lease(&backend, request(Mode::Exclusive, 1_024)).await;
    assert_eq!(last.last_token().0, LIMIT - 1);
    last.release(backend.clock().now() + Duration::from_secs(30)).await.unwrap();
    check_and_shorten_fence(&mut raw, LIMIT - 1);
    for fence in [LIMIT - 1, LIMIT, u64::MAX] {
        let () = raw.pset_ex(FENCE, fence, 60_000).unwrap();
        let refused = request(Mode::Exclusive, 1);
        assert_eq!(backend.try_acquire(&refused).await.unwrap_err().kind(), ErrorKind::Corrupt);
        check_and_shorten_fence(&mut raw, LIMIT - 1);
        backend.withdraw(&refused).await.unwrap();
        assert_eq!(raw.get::<_, String>(FENCE).unwrap().trim_end_matches('|'), fence.to_string());
    }
}
