//! A primary loses its data, and then a replica that still has the locks takes over (rule D10).

use crate::*;
use dlock_core::{Lock, LostCause};
use dlock_fixtures::{PATIENT, RedisSentinels};
use futures_util::future::{join_all, try_join_all};

/// No scheduled renewal, and no automatic failover, happens during a test.
const LONG: Duration = Duration::from_secs(3_600);

/// Takes an exclusive lock, a shared lock and a permit.
async fn hold(locks: &Locks, group: &str, ttl: Duration) -> Vec<LockGuard> {
    let lock = |name| locks.lock(format!("{group}/{name}")).ttl(ttl);
    let modes = [lock("exclusive"), lock("shared").shared(), lock("permit").permits(2)];
    try_join_all(modes.iter().map(Lock::acquire)).await.unwrap()
}

/// Returns two guards of one shared lease.
async fn share_a_lease(locks: &Locks, ttl: Duration) -> [LockGuard; 2] {
    let writer = locks.lock("two").acquire().await.unwrap();
    let reader = locks.lock("two").shared().ttl(ttl);
    // The first reader's request serves no later task.
    let (first, second, third, released) =
        tokio::join!(biased; reader.acquire(), reader.acquire(), reader.acquire(), writer.release());
    released.unwrap();
    first.unwrap().release().await.unwrap();
    let guards = [second.unwrap(), third.unwrap()];
    assert_eq!(guards[0].holder(), guards[1].holder());
    guards
}

/// Whether the server has the lease of each guard.
fn has(server: &RedisServer, leases: &[(String, String)]) -> Vec<bool> {
    leases.iter().map(|(key, holder)| server.command(&["GET", key]).contains(holder)).collect()
}

fn leases(guards: &[LockGuard]) -> Vec<(String, String)> {
    guards.iter().map(|guard| (guard.key().to_string(), guard.holder().to_string())).collect()
}

async fn release(guards: impl IntoIterator<Item = LockGuard>) {
    for released in join_all(guards.into_iter().map(LockGuard::release)).await {
        assert_eq!(released.unwrap_err().lost_cause(), Some(LostCause::Revoked));
    }
}

async fn check_failover_after_loss(ttl: Duration, lose_data: impl FnOnce(&mut RedisServer)) {
    let mut deployment = RedisSentinels::start(1, LONG, &RedisOptions::default(), &RedisOptions::default());
    let url = format!("{}?{PATIENT}", deployment.url());
    let locks = connect(&url).await;
    let closing = connect(&url).await;
    let early = hold(&closing, "early", ttl).await;
    let unreleased = hold(&closing, "unreleased", ttl).await;
    let late = hold(&locks, "late", ttl).await;
    let dropped = hold(&locks, "dropped", ttl).await;
    let readers = share_a_lease(&locks, ttl).await;
    let neighbours = [locks.lock("early/shared").shared(), locks.lock("early/permit").permits(2)];
    let neighbours = try_join_all(neighbours.map(|lock| lock.ttl(ttl).acquire())).await.unwrap();
    let groups = [&early[..], &unreleased, &late, &dropped, &readers, &neighbours];
    let [of_early, of_unreleased, of_late, of_dropped, of_readers, of_neighbours] = groups.map(leases);
    let replica = &deployment.servers[1];
    eventually("the replica has the locks", async || has(replica, &of_neighbours) == [true; 2]).await;
    // With a password that the primary does not have, the replica can't connect again.
    replica.expect_ok(&["CONFIG", "SET", "masterauth", "held back"]);
    replica.command(&["CLIENT", "KILL", "TYPE", "master"]);
    blocking(|| lose_data(&mut deployment.servers[0]));
    for guard in groups.into_iter().flatten() {
        assert_eq!(tokio::time::timeout(PATIENCE, guard.lost()).await, Ok(LostCause::Revoked));
    }

    let [old, new] = &deployment.servers[..] else { unreachable!() };
    let successors = hold(&locks, "early", LONG).await;
    release(early).await;
    assert_eq!(has(old, &leases(&successors)), [true; 3], "a release has removed another holder's lease");
    assert_eq!(has(new, &of_early), [true; 3]);
    let begin = async || deployment.sentinels[2].command(&["SENTINEL", "FAILOVER", RedisSentinels::SERVICE]) == "OK";
    eventually("the failover has begun", begin).await;
    closing.close().await.unwrap();
    assert_eq!([has(new, &of_early), has(new, &of_unreleased)], [[false; 3]; 2]);

    // Only the new primary has this lock.
    eventually("the client uses the new primary", async || {
        locks.inspect("late/exclusive").await.is_ok_and(|lock| lock.is_held())
    })
    .await;
    let [first_reader, last_reader] = readers;
    release([first_reader]).await;
    for kept in [&of_late, &of_dropped, &of_readers, &of_neighbours] {
        assert!(!has(new, kept).contains(&false), "released before its guard: {kept:?}");
    }
    release(late.into_iter().chain([last_reader])).await;
    assert!(![has(new, &of_late), has(new, &of_readers)].concat().contains(&true));
    drop(dropped);
    eventually("the dropped guards are released", async || has(new, &of_dropped) == [false; 3]).await;
    assert_eq!(has(new, &of_neighbours), [true; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_is_free_on_the_new_primary_after_an_early_renewal_has_found_it_gone() {
    check_failover_after_loss(LONG, RedisServer::restart).await;
}

/// The connections stay, so the client has no reason for an early renewal.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: waits half a minute for a scheduled renewal"]
async fn lock_is_free_on_the_new_primary_after_a_scheduled_renewal_has_found_it_gone() {
    check_failover_after_loss(Duration::from_secs(90), |primary| primary.expect_ok(&["FLUSHALL"])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_that_a_scheduled_renewal_has_missed_is_released_with_its_guard() {
    let server = RedisServer::start();
    let locks = connect(&server.url()).await;
    let guard = locks.lock("k").ttl(Duration::from_secs(9)).acquire().await.unwrap();
    let value = server.command(&["GETDEL", "k"]);
    assert_eq!(guard.lost().await, LostCause::Revoked);
    server.expect_ok(&["SET", "k", &value, "EX", "3600"]);
    // The lease of a lost guard is no release that this call could wait for.
    assert!(locks.lock("k").try_acquire().await.unwrap().is_none());
    release([guard]).await;
    assert_eq!(server.command(&["EXISTS", "k"]), "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_guard_does_not_keep_its_client_from_the_lock_and_an_outage_does_not_hide_the_loss() {
    let mut server = RedisServer::start();
    let locks = connect(&format!("{}?op_timeout=2s", server.url())).await;
    let lost = hold(&locks, "k", LONG).await;
    blocking(|| server.restart());
    join_all(lost.iter().map(|guard| guard.lost())).await;
    for guard in hold(&locks, "k", LONG).await {
        guard.release().await.unwrap();
    }
    server.kill();
    release(lost).await;
}
