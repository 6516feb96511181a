//! Tests that mutual exclusion still holds if the server's clock is changed.
#![allow(clippy::unwrap_used)]

use crate::common::{self, Server, connect_backend};
use dlock_core::backend::{Attempt, Lease, LockBackend, Release, Request};
use dlock_core::{Clock, LockKey, Ttl};
use dlock_fixtures::{FakeClock, MariaDbServer, PostgresServer};
use std::sync::Arc;
use std::time::Duration;

const TTL: Duration = Duration::from_secs(3);

async fn connect(url: &str) -> Arc<dyn LockBackend> {
    connect_backend(url).await.unwrap()
}

async fn attempt(backend: &Arc<dyn LockBackend>) -> Option<Arc<dyn Lease>> {
    let request = Request::new(LockKey::new("k").unwrap()).with_ttl(Ttl::new(TTL).unwrap());
    match backend.try_acquire(&request).await.unwrap() {
        Attempt::Acquired(lease) => Some(lease),
        Attempt::Held(_) => None,
    }
}

/// Renews `lease` for two TTLs, and checks that `other` never gets the lock.
async fn renewed_lease_excludes_others(lease: &Arc<dyn Lease>, other: &Arc<dyn LockBackend>, what: &str) {
    let clock = Clock::system();
    let end = clock.now() + 2 * TTL;
    let mut renewal = clock.now();
    while clock.now() < end {
        assert!(attempt(other).await.is_none(), "{what}: two clients hold the lock");
        if clock.now() >= renewal {
            lease.renew(clock.now() + 10 * TTL).await.unwrap_or_else(|error| panic!("{what}: {}", error.chain()));
            renewal = clock.now() + TTL / 3;
        }
        assert!(lease.deadline().at() > clock.now(), "{what}: the lease was lost");
        clock.sleep(Duration::from_millis(50)).await;
    }
}

/// Keeps trying to acquire the lock. Every attempt must fail until `lease` has expired. Returns the new lease, and the
/// delay between the old lease's deadline and the acquisition.
async fn acquire_after_expiry(lease: &Arc<dyn Lease>, other: &Arc<dyn LockBackend>) -> (Arc<dyn Lease>, Duration) {
    let clock = Clock::system();
    loop {
        if let Some(next) = attempt(other).await {
            let now = clock.now();
            assert!(now >= lease.deadline().at(), "two clients hold the lock");
            assert!(next.token() > lease.token(), "the token did not grow");
            return (next, now.since(lease.deadline().at()));
        }
        clock.sleep(Duration::from_millis(20)).await;
    }
}

async fn release(lease: &Arc<dyn Lease>) {
    assert_eq!(lease.release(Clock::system().now() + 10 * TTL).await.unwrap(), Release::Released);
}

/// Sets the server's clock 100 s ahead, and later 100 s behind.
async fn large_jumps(server: &Server, server_clock: &FakeClock) {
    let url = format!("{}?create=true&clock_margin=200ms", server.url());
    let one = connect(&url).await;
    let two = connect(&url).await;
    let mut lease = attempt(&one).await.unwrap();
    assert!(attempt(&two).await.is_none());
    let mut before = 0.0;
    for after in [100.0, 0.0, -100.0, 0.0] {
        server_clock.set(after);
        let what = format!("from {before} s to {after} s");
        before = after;
        // Both clients notice that the clock has changed. They stop trusting expiry times, and instead watch for the
        // holder's renewals.
        renewed_lease_excludes_others(&lease, &two, &what).await;
        let (next, late) = acquire_after_expiry(&lease, &two).await;
        println!("{what}: acquired {late:?} after the deadline");
        assert!(late < 2 * TTL + Duration::from_secs(3), "[delay] {what}: acquired {late:?} after the deadline");
        release(&next).await;
        // A client that connects after the clock change must also get a larger token.
        let fresh = attempt(&connect(&url).await).await.unwrap();
        assert!(fresh.token() > next.token(), "{what}: the token did not grow");
        release(&fresh).await;
        lease = attempt(&one).await.unwrap();
        assert!(lease.token() > fresh.token());
        assert!(attempt(&two).await.is_none());
    }
    release(&lease).await;
}

/// A client can't detect a clock change that happened before it connected. If the change was smaller than
/// `clock_margin`, mutual exclusion still holds.
async fn jumps_within_the_margin(server: &Server, server_clock: &FakeClock) {
    let url = format!("{}?create=true&clock_margin=5s", server.url());
    let one = connect(&url).await;
    for to in [3.0, 0.0, -3.0, 0.0] {
        let lease = attempt(&one).await.unwrap();
        server_clock.set(to);
        let fresh = connect(&url).await;
        renewed_lease_excludes_others(&lease, &fresh, &format!("to {to} s")).await;
        release(&lease).await;
    }
}

async fn locks_stay_exclusive_if_the_clock_is_set(server: Server, server_clock: FakeClock, seconds: &str) {
    let time = || server.sql(seconds).parse::<i64>().unwrap();
    let before = time();
    server_clock.set(100.0);
    assert!((95..120).contains(&(time() - before)), "the server does not use the fake clock");
    server_clock.set(0.0);
    large_jumps(&server, &server_clock).await;
    jumps_within_the_margin(&server, &server_clock).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_stay_exclusive_if_the_clock_of_postgres_is_set() {
    let clock = FakeClock::new();
    let server = Server::Postgres(PostgresServer::start_with(&[], Some(&clock)));
    locks_stay_exclusive_if_the_clock_is_set(server, clock, "SELECT extract(epoch FROM clock_timestamp())::bigint")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_stay_exclusive_if_the_clock_of_mariadb_is_set() {
    let clock = FakeClock::new();
    let server = Server::MariaDb(MariaDbServer::start_with(&[], Some(&clock)));
    locks_stay_exclusive_if_the_clock_is_set(server, clock, "SELECT UNIX_TIMESTAMP()").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn finished_job_ends_at_its_time_after_a_small_step_of_the_clock() {
    let clock = FakeClock::new();
    let server = MariaDbServer::start_with(&[], Some(&clock));
    let locks = common::connect(&format!("{}?create=true", server.url())).await.unwrap();
    // With each renewal of this lock, the client reads the store's clock.
    let _other = locks.lock("other").ttl(TTL).acquire().await.unwrap();
    let job = locks.lock("job").at_least(TTL);
    for step in [0.1, 0.0, 0.1] {
        assert!(job.try_run(async |_| clock.set(step)).await.unwrap().is_some(), "a run was skipped");
        tokio::time::sleep(TTL + Duration::from_secs(2)).await;
    }
}
