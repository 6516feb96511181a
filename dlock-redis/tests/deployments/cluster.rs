//! Locks in a Redis Cluster, while slots move and primaries fail.

use crate::*;
use dlock_core::LostCause;
use dlock_fixtures::{RedisCluster, Relay};
use futures_util::TryStreamExt;
use futures_util::future::join_all;

/// No node fails over by itself, however busy the machine is.
const NEVER: Duration = Duration::from_secs(60);

async fn names(locks: &Locks, prefix: &str) -> Vec<String> {
    let mut names: Vec<_> = locks.list(prefix).map_ok(|info| info.key.to_string()).try_collect().await.unwrap();
    names.sort_unstable();
    names
}

fn replica_of(cluster: &RedisCluster, primary: usize) -> usize {
    let line = format!("master_port:{}\r", cluster.servers[primary].port());
    cluster.servers.iter().position(|server| server.command(&["INFO", "replication"]).contains(&line)).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_on_all_shards_are_taken_listed_and_broken() {
    let cluster = RedisCluster::start(3, 0, NEVER, &with_password());
    let locks = connect(&cluster.servers[1].url()).await;
    // The first host of this URL is down.
    let other = connect(&cluster.url().replace('@', &format!("@127.0.0.1:{},", dlock_fixtures::free_port()))).await;
    let mut keys: Vec<_> =
        (0..60).map(|n| format!("jobs/{n}")).chain((0..20).map(|n| format!("jobs/{{tag}}{n}"))).collect();
    keys.extend(["jobs/a{b", "jobs/}{a}", "jobs/a}b", "jobs/{}"].map(str::to_owned));
    keys.sort_unstable();
    let ttl = Duration::from_secs(6);
    let guards = join_all(keys.iter().map(|key| locks.lock(key.as_str()).ttl(ttl).acquire())).await;
    let mut guards: Vec<_> = guards.into_iter().map(Result::unwrap).collect();
    assert!(cluster.servers.iter().all(|server| server.command(&["DBSIZE"]) != "0"));
    for attempt in join_all(keys.iter().map(|key| other.lock(key.as_str()).try_acquire())).await {
        assert!(attempt.unwrap().is_none());
    }
    assert_eq!(names(&other, "jobs/").await, keys);

    let broken = guards.pop().unwrap();
    let holder = other.inspect(broken.key().as_str()).await.unwrap().holders.remove(0).id;
    assert!(other.break_lock(broken.key().as_str(), &holder).await.unwrap());
    assert_eq!(broken.lost().await, LostCause::Revoked);
    join_all(guards.into_iter().map(LockGuard::release)).await.into_iter().for_each(Result::unwrap);
    assert!(names(&other, "").await.is_empty());

    // The helper keys of this lock have an invented hash tag.
    let guard = locks.lock("a}b").acquire().await.unwrap();
    let waiter = enqueue(&cluster.url(), "a}b").await;
    let primary = &cluster.servers[cluster.primary_of("a}b", 0).unwrap()];
    assert_eq!(primary.command(&["LLEN", "{a\tBAOA}a}b\t\tqueue"]), "1");
    guard.release().await.unwrap();
    waiter.await.unwrap().unwrap().release().await.unwrap();
    refused(&format!("{}/1", cluster.servers[0].url()), ErrorKind::InvalidConfig, "database 0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_moves_while_its_lock_is_held_and_ten_clients_wait() {
    let cluster = RedisCluster::start(3, 0, NEVER, &RedisOptions::default());
    let url = format!("{}?op_timeout=30s", cluster.url());
    let locks = connect(&url).await;
    let guard = locks.lock("k").ttl(Duration::from_secs(3)).acquire().await.unwrap();
    let mut waiters = Vec::new();
    for _ in 0..10 {
        waiters.push(enqueue(&url, "k").await);
    }
    // With this key, all five keys of the lock exist.
    let source = cluster.primary_of("k", 0).unwrap();
    assert_eq!(cluster.servers[source].command(&["ZADD", "{k}\twithdrawn", "1", "somebody"]), "1");
    let queue = async || {
        let waiters = locks.inspect("k").await.unwrap().waiters.unwrap();
        waiters.into_iter().map(|waiter| waiter.id).collect::<Vec<_>>()
    };
    let before = queue().await;

    // The move takes longer than the lease's TTL, and the holder renews on both sides.
    let moving = blocking(|| cluster.begin_move("k", (source + 1) % 3));
    let attempt = tokio::spawn(connect(&url).await.lock("k").try_acquire());
    blocking(|| moving.move_key("{k}\tqueue"));
    renewed(&guard).await;
    blocking(|| moving.move_key("k"));
    renewed(&guard).await;
    let listing = tokio::spawn({
        let locks = locks.clone();
        async move { names(&locks, "").await }
    });
    assert!(!attempt.is_finished(), "the script ran in a moving slot");
    blocking(|| moving.finish());
    assert!(attempt.await.unwrap().unwrap().is_none());
    assert_eq!(listing.await.unwrap(), ["k"]);
    assert_eq!(queue().await, before);

    // Each hand-over happens during another move.
    let mut holder = guard;
    for waiter in waiters {
        let token = holder.token();
        let source = blocking(|| cluster.primary_of("k", 0).unwrap());
        let moving = blocking(|| cluster.begin_move("k", (source + 1) % 3));
        let release = tokio::spawn(holder.release());
        blocking(|| moving.finish());
        release.await.unwrap().unwrap();
        holder = waiter.await.unwrap().unwrap();
        assert!(holder.token() > token);
        blocking(|| cluster.wait_until_healthy());
    }
    holder.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: waits until the cluster has noticed dead primaries"]
async fn holders_and_waiters_follow_a_failover() {
    let mut cluster = RedisCluster::start(3, 1, Duration::from_secs(2), &RedisOptions::default());
    for fault in ["handed over", "killed", "paused"] {
        let primary = cluster.primary_of("k", 0).unwrap();
        let replica = replica_of(&cluster, primary);
        // The only host of the URL is the one that fails.
        let url = format!("{}?op_timeout=3s", cluster.servers[primary].url());
        let locks = connect(&url).await;
        let guard = locks.lock("k").acquire().await.unwrap();
        let waiter = enqueue(&url, "k").await;
        eventually("the replica has the lock", async || cluster.servers[replica].command(&["DBSIZE"]) == "4").await;
        match fault {
            "handed over" => cluster.servers[replica].expect_ok(&["CLUSTER", "FAILOVER"]),
            "killed" => cluster.servers[primary].kill(),
            _ => cluster.servers[primary].pause(),
        }
        eventually("the replica has taken over", async || {
            blocking(|| cluster.primary_of("k", replica)) == Some(replica)
        })
        .await;
        guard.renewed(guard.valid_until()).await;
        let token = guard.token();
        guard.release().await.unwrap_or_else(|error| panic!("{fault}: {}", error.chain()));
        let next = waiter.await.unwrap().unwrap();
        assert!(next.token() > token, "{fault}");
        next.release().await.unwrap();
        match fault {
            "killed" => blocking(|| cluster.servers[primary].restart()),
            _ => cluster.servers[primary].resume(),
        }
        blocking(|| cluster.wait_until_healthy());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_shard_behind_a_gateway_keeps_its_locks_in_a_failover() {
    let cluster = RedisCluster::start(1, 1, NEVER, &RedisOptions::default());
    let gateway = Relay::to(cluster.servers[0].port());
    let locks = connect(&gateway.url(&cluster.servers[0].url())).await;
    let guard = locks.lock("k").ttl(Duration::from_secs(3)).acquire().await.unwrap();
    let spread = locks.lock("a}b").acquire().await.unwrap();
    assert_eq!(names(&locks, "").await, ["a}b", "k"]);

    gateway.lead_to(cluster.servers[1].port());
    cluster.servers[1].expect_ok(&["CLUSTER", "FAILOVER"]);
    eventually("the replica has taken over", async || blocking(|| cluster.primary_of("k", 0)) == Some(1)).await;
    renewed(&guard).await;
    assert!(gateway.connections() > 1, "the client has left the address of its URL");
    guard.release().await.unwrap();
    spread.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_who_may_not_read_the_slots_is_told_so() {
    let users = vec![format!("app on >{PASSWORD} ~* &dlock:* +@all -cluster")];
    let cluster = RedisCluster::start(2, 0, NEVER, &RedisOptions { users, ..RedisOptions::default() });
    let here = cluster.primary_of("k", 0).unwrap();
    let url = |at: usize| cluster.servers[at].url().replace("//", &format!("//app:{PASSWORD}@"));
    connect(&url(here)).await.lock("k").acquire().await.unwrap().release().await.unwrap();
    let elsewhere = connect(&format!("{}?op_timeout=3s", url(1 - here))).await;
    check_error(&elsewhere.inspect("k").await.unwrap_err(), ErrorKind::Unavailable, "CLUSTER SLOTS");
}
