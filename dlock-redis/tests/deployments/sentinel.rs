//! Locks in the primary that Sentinels name.

use crate::*;
use dlock_fixtures::{RedisSentinels, free_port};
use dlock_redis::RedisBuilder;

/// No server fails over by itself, however busy the machine is.
const NEVER: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn the_spellings_of_other_clients_lead_to_the_primary() {
    let own_password = RedisOptions { password: Some("watch".into()), ..RedisOptions::default() };
    let deployment = RedisSentinels::start(0, NEVER, &with_password(), &own_password);
    let primary = deployment.servers[0].url();
    let locks = connect(&format!("{primary}/2")).await;
    let hosts = format!(":{PASSWORD}@127.0.0.1:{},127.0.0.1:{}", free_port(), deployment.sentinels[0].port());
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "watch\n").unwrap();
    let celery = format!(";sentinel://:{PASSWORD}@");
    for url in [
        format!("redis+sentinel://{hosts}/locks/2?sentinel_password=watch"),
        format!("redis+sentinel://{hosts}/locks?db=2&sentinel_password_file={}", file.path().display()),
        format!("valkey+sentinel://{hosts}/locks/2/?sentinel_username=default&sentinel_password=watch"),
        format!("redis-sentinel://{hosts}/2?sentinelMasterId=locks&sentinel_password=watch"),
        format!("redis-sentinel://{hosts}/2?sentinelServiceName=locks&sentinelPassword=watch"),
        format!("sentinel://{hosts}/2?master_name=locks&sentinel_password=watch"),
        format!("sentinel://{}/2?master_name=locks&sentinel_password=watch", hosts.replace(',', &celery)),
        format!("redis://{hosts}/2?master_name=locks&sentinel_password=watch"),
    ] {
        check_same_locks(&locks, &url).await;
    }

    let sentinel = redis::Client::open(deployment.sentinels[0].url()).unwrap();
    let settings = redis::Client::open(format!("redis://:{PASSWORD}@127.0.0.1:{}/2", free_port())).unwrap();
    let builder = RedisBuilder::from_client(&settings).unwrap().sentinels("locks", &[sentinel]).unwrap();
    check_same_locks(&Locks::new(builder.connect().await.unwrap()).unwrap(), &format!("{primary}/2")).await;

    let wrong = ErrorKind::InvalidConfig;
    refused(&format!("redis+sentinel://{hosts}/locks"), ErrorKind::Unauthorized, "sentinel_password").await;
    refused(&format!("redis+sentinel://{hosts}/other?sentinel_password=watch"), wrong, "does not know this service")
        .await;
    refused(&format!("redis+sentinel://{hosts}/0"), wrong, "/service").await;
    refused(&format!("{primary}?sentinel_password={PASSWORD}"), wrong, "redis+sentinel://").await;
    refused(&format!("{}/locks", primary.replace("redis", "redis+sentinel")), wrong, "not a Sentinel").await;
    refused(&deployment.sentinels[0].url(), wrong, "is a Sentinel; write redis+sentinel://").await;
}

/// The former primary keeps running and accepts writes, so only a Sentinel can tell the client to leave it.
#[tokio::test(flavor = "multi_thread")]
async fn holders_and_waiters_follow_a_planned_failover() {
    // The Sentinels have the password of the servers, so the URL needs only one.
    let mut deployment = RedisSentinels::start(1, NEVER, &with_password(), &with_password());
    let url = deployment.url();
    let locks = connect(&url).await;
    let guard = locks.lock("k").acquire().await.unwrap();
    let waiter = enqueue(&url, "k").await;
    eventually("the replica has the lock", async || deployment.servers[1].command(&["DBSIZE"]) == "4").await;
    // The clients lose the Sentinel that they asked first. The others can't reach the former primary's clients either.
    deployment.sentinels[0].kill();
    deployment.servers[0].expect_ok(&["ACL", "SETUSER", "default", "-client", "-slaveof", "-replicaof"]);
    blocking(|| deployment.fail_over());

    let channels = || deployment.servers[1].command(&["PUBSUB", "CHANNELS", "dlock:*"]).lines().count();
    eventually("both clients have moved to the new primary", async || {
        locks.inspect("k").await.is_ok() && channels() == 2
    })
    .await;
    assert!(deployment.servers[0].command(&["ROLE"]).starts_with("master"));
    let token = guard.token();
    guard.release().await.unwrap();
    let next = waiter.await.unwrap().unwrap();
    assert!(deployment.servers[1].command(&["GET", "k"]).contains(&next.token().to_string()) && next.token() > token);

    next.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn without_any_sentinel_a_client_keeps_a_primary_that_all_replicas_follow() {
    let mut deployment = RedisSentinels::start(1, NEVER, &RedisOptions::default(), &RedisOptions::default());
    let locks = connect(&deployment.url()).await;
    deployment.sentinels.iter_mut().for_each(RedisServer::kill);
    let guard = locks.lock("k").ttl(Duration::from_secs(3)).acquire().await.unwrap();
    renewed(&guard).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: waits until the Sentinels have noticed dead primaries"]
async fn holders_and_waiters_follow_the_failover_of_a_dead_primary() {
    let mut deployment =
        RedisSentinels::start(2, Duration::from_secs(2), &RedisOptions::default(), &RedisOptions::default());
    for is_killed in [true, false] {
        let url = format!("{}?wait_replicas=1", deployment.url());
        let locks = connect(&url).await;
        let guard = locks.lock("k").ttl(Duration::from_secs(45)).acquire().await.unwrap();
        let waiter = enqueue(&url, "k").await;
        let old = deployment.primary();
        if is_killed {
            deployment.servers[old].kill()
        } else {
            deployment.servers[old].pause()
        }
        eventually("a replica has taken over", async || blocking(|| deployment.primary()) != old).await;
        guard.renewed(guard.valid_until()).await;
        let token = guard.token();
        guard.release().await.unwrap();
        let next = waiter.await.unwrap().unwrap();
        assert!(next.token() > token);
        next.release().await.unwrap();
        if is_killed {
            blocking(|| deployment.servers[old].restart())
        } else {
            deployment.servers[old].resume()
        }
        blocking(|| deployment.wait_until_healthy());
    }
}

/// Returns a deployment whose replica has the lock `k`, but receives nothing more.
async fn replica_that_misses_the_release() -> (RedisSentinels, Locks) {
    let deployment = RedisSentinels::start(1, NEVER, &RedisOptions::default(), &RedisOptions::default());
    let locks = connect(&format!("{}?op_timeout=60s", deployment.url())).await;
    let guard = locks.lock("k").ttl(10 * PATIENCE).acquire().await.unwrap();
    let replica = &deployment.servers[1];
    eventually("the replica has the lock", async || replica.command(&["EXISTS", "k"]) == "1").await;
    // With a password that the primary does not have, the replica can't connect again.
    replica.expect_ok(&["CONFIG", "SET", "masterauth", "held back"]);
    replica.command(&["CLIENT", "KILL", "TYPE", "master"]);
    guard.release().await.unwrap();
    assert_eq!(replica.command(&["EXISTS", "k"]), "1");
    (deployment, locks)
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_client_repeats_its_release_on_the_new_primary() {
    let (deployment, _locks) = replica_that_misses_the_release().await;
    blocking(|| deployment.fail_over());
    eventually("the lock is free", async || deployment.servers[1].command(&["EXISTS", "k"]) == "0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn closing_client_waits_for_a_running_failover_and_repeats_its_release() {
    let (deployment, locks) = replica_that_misses_the_release().await;
    let begin = async || deployment.sentinels[2].command(&["SENTINEL", "FAILOVER", RedisSentinels::SERVICE]) == "OK";
    eventually("the failover has begun", begin).await;
    locks.close().await.unwrap();
    assert_eq!(deployment.servers[1].command(&["EXISTS", "k"]), "0");
}

fn sentinel_of(primary: &RedisServer, setting: &str) -> RedisServer {
    let configuration = format!("sentinel monitor locks 127.0.0.1 {} 2\n{setting}\n", primary.port());
    RedisServer::start_sentinel(&RedisOptions::default(), &configuration)
}

fn url_of(ports: &[u16]) -> String {
    dlock_fixtures::ClusterKind::Sentinel.url_at(ports)
}

#[tokio::test(flavor = "multi_thread")]
async fn client_asks_a_sentinel_for_its_id_once_per_connection() {
    let options = RedisOptions::default();
    let deployment = RedisSentinels::start(0, NEVER, &options, &options);
    let relay = dlock_fixtures::Relay::recording(deployment.sentinels[0].port());
    let _locks = connect(&url_of(&[relay.port()])).await;
    let sent = |command| String::from_utf8_lossy(&relay.sent()).matches(command).count();
    eventually("the client has asked again on one connection", async || {
        sent("GET-MASTER-ADDR-BY-NAME") >= relay.connections() + 2
    })
    .await;
    let ids = sent("MYID");
    assert!((1..=relay.connections()).contains(&ids), "{ids} requests for the id");
}

/// The address of a Sentinel is given to one of another deployment, which has the same name and a newer epoch.
#[tokio::test(flavor = "multi_thread")]
async fn client_does_not_believe_a_stranger_at_a_reused_address() {
    let options = RedisOptions::default();
    let mut deployment = RedisSentinels::start(0, NEVER, &options, &options);
    let [first, second, reused] = [0, 1, 2].map(|at| deployment.sentinels[at].port());
    let urls = [&[first][..], &[reused], &[first, second, reused]].map(url_of);
    let mut clients = Vec::new();
    for url in &urls {
        clients.push(connect(url).await);
    }
    let other = RedisServer::start();
    deployment.sentinels[2].kill();
    deployment.sentinels[..2].iter().for_each(|sentinel| drop(sentinel.command(&["SENTINEL", "RESET", "locks"])));
    let stranger = &mut deployment.sentinels[2];
    let monitor = format!("sentinel monitor locks 127.0.0.1 {} 1\nsentinel config-epoch locks 1\n", other.port());
    stranger.restart_sentinel(&monitor);
    let held = connect(&urls[0]).await.lock("invoice").acquire().await.unwrap();
    // A client that starts now has the stranger in its URL from the beginning.
    clients.push(connect(&url_of(&[reused, first, second])).await);
    for locks in &clients[1..] {
        eventually("the client has met the stranger", async || {
            let findings = locks.backend().diagnose().await.unwrap().findings;
            findings.iter().any(|finding| finding.message.contains("another deployment"))
        })
        .await;
    }
    for locks in &clients {
        assert!(locks.lock("invoice").try_acquire().await.unwrap().is_none());
    }
    assert_eq!(other.command(&["DBSIZE"]), "0");
    refused(&url_of(&[first, reused]), ErrorKind::Unavailable, "different deployments").await;

    // A new client reaches only the stranger.
    deployment.sentinels[..2].iter_mut().for_each(RedisServer::kill);
    for ports in [&[first, second, reused][..], &[first, reused]] {
        refused(&url_of(ports), ErrorKind::Unavailable, "may be of another deployment").await;
    }
    let careless = connect(&(url_of(&[first, second, reused]) + "?allow_two_holders=failover")).await;
    assert!(careless.lock("invoice").try_acquire().await.unwrap().is_some() && held.is_valid());
}

#[tokio::test(flavor = "multi_thread")]
async fn client_does_not_wait_for_one_hanging_sentinel_of_two() {
    let options = RedisOptions::default();
    let deployment = RedisSentinels::start(0, NEVER, &options, &options);
    deployment.sentinels[0].pause();
    let ports = [0, 1].map(|at| deployment.sentinels[at].port());
    for host in ["127.0.0.1", "localhost"] {
        // The client would wait for a fifth of this time.
        let url = format!("{}?op_timeout=10m", url_of(&ports).replace("127.0.0.1", host));
        tokio::time::timeout(PATIENCE, async { connect(&url).await.close().await }).await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_does_not_believe_a_sentinel_that_has_missed_a_failover() {
    let options = RedisOptions::default();
    let deployment = RedisSentinels::start(1, NEVER, &options, &options);
    // Two Sentinels know a member of the deployment, but are cut off from it together with a former primary.
    let former = RedisServer::start();
    let member = deployment.sentinels[2].command(&["SENTINEL", "MYID"]);
    let known = format!("sentinel known-sentinel locks 127.0.0.1 {} {member}", free_port());
    let outdated = [(); 2].map(|()| sentinel_of(&former, &known));
    blocking(|| deployment.fail_over());
    // The client reaches only one Sentinel that hears the new primary, so its writes need the replica.
    blocking(|| deployment.wait_until_healthy());
    let ports = [&outdated[0], &deployment.sentinels[2], &outdated[1]].map(RedisServer::port);
    // Even a majority is wrong if its epoch is older.
    let locks = connect(&dlock_fixtures::ClusterKind::Sentinel.url_at(&ports)).await;
    eventually("the client uses the new primary", async || {
        let guard = locks.lock("k").acquire().await.unwrap();
        let is_there = deployment.servers[1].command(&["EXISTS", "k"]) == "1";
        let _ = guard.release().await;
        is_there
    })
    .await;
    let findings = locks.backend().diagnose().await.unwrap().findings;
    let finding = findings.iter().find(|finding| finding.topic == "sentinels").unwrap();
    assert_eq!(finding.severity, dlock_core::Severity::Warning);
    assert!(finding.message.contains(&ports[0].to_string()), "{finding:?}");
}
