//! Tests `dlock doctor`, and the verdicts of `init` and `check`, on sound and on risky servers.

use super::{SECRET, User, expect};
use dlock_fixtures::{RedisOptions, RedisServer, free_port};

/// Checks the exit status, and that exactly these topics have a warning or a failure.
#[track_caller]
fn examine(url: &str, code: i32, topics: &[&str]) {
    let user = User::new();
    let (status, text) = user.dlock(url, &["doctor"]);
    println!("{text}exit status {status}\n");
    assert!(status == code && text.lines().count() <= 10, "{status} {text}");
    let output = user.program(super::DLOCK).args(["doctor", "--json", "--url", url]).output().unwrap();
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let findings = report["findings"].as_array().unwrap().iter();
    let bad = findings.filter(|finding| finding["severity"] == "warning" || finding["severity"] == "failure");
    assert_eq!(bad.map(|finding| finding["topic"].as_str().unwrap()).collect::<Vec<_>>(), topics, "{text}");
    assert_eq!(report["verdict"], ["fit", "risky", "unfit"][usize::try_from(code.min(2)).unwrap()]);
}

#[test]
fn stores_that_are_down_or_exclude_nobody_are_not_fit() {
    examine(&format!("redis://:{SECRET}@127.0.0.1:{}", free_port()), 69, &["connection"]);
    examine("memory:", 1, &["url"]);
}

#[test]
fn prefix_behind_a_second_question_mark_is_a_risk() {
    examine("memory:?label=a?prefix=locks", 1, &["url", "url"]);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn redis() {
    let server = RedisServer::start_with(&RedisOptions { persistent: true, ..RedisOptions::default() });
    examine(&server.url(), 0, &[]);
    let server = RedisServer::start();
    let settings = ["config", "set", "maxmemory", "100mb", "maxmemory-policy", "allkeys-lru"];
    assert!(
        User::new().program("redis-cli").args(["-u", &server.url()]).args(settings).output().unwrap().status.success()
    );
    examine(&server.url(), 78, &["connection"]);
    examine(&(server.url() + "?allow_two_holders=eviction"), 1, &["eviction", "persistence"]);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn init_and_check_judge_by_the_users_real_rights() {
    let users = vec![
        format!("billing on >{SECRET} ~billing/* ~{{billing/* &* +@all"),
        format!("reader on >{SECRET} ~* &* +@all -evalsha -eval -fcall"),
    ];
    let server = RedisServer::start_with(&RedisOptions { users, ..RedisOptions::default() });
    let url = |name: &str| format!("redis://{name}:{SECRET}@127.0.0.1:{}", server.port());
    let user = User::new();
    for command in ["init", "check"] {
        for name in ["reader", "billing"] {
            let (code, text) = user.dlock(&url(name), &[command]);
            assert!(code == 78 && text.contains("permission") && !text.contains("ready"), "{code} {text}");
        }
    }
    expect(user.dlock(&(url("billing") + "?prefix=billing"), &["init"]), 0, &["it is ready"]);
    expect(user.dlock(&(url("billing") + "?prefix=billing"), &["check", "exclusion::one_"]), 0, &[]);
}

#[cfg(feature = "sql")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn postgres() {
    let mut server = dlock_fixtures::PostgresServer::start_with(&["fsync=on"], None);
    examine(&server.url(), 78, &["connection"]);
    let url = server.url() + "?create=true";
    examine(&url, 0, &[]);
    server.kill();
    expect(User::new().dlock(&(url + "&op_timeout=1s"), &["doctor"]), 69, &["nothing listens"]);
    let server = dlock_fixtures::PostgresServer::start();
    let url = server.url() + "?create=true";
    examine(&url, 1, &["persistence"]);
    server.sql("CREATE SCHEMA batch; CREATE TABLE batch.dlock_locks (LIKE dlock_locks)");
    let replica = server.start_replica();
    let is_replicating = || server.sql("SELECT count(*) FROM pg_stat_replication") != "0";
    dlock_fixtures::wait_until("the replica is connected", std::time::Duration::from_secs(30), is_replicating);
    examine(&url, 1, &["table", "persistence"]);
    examine(&format!("{url}&allow_two_holders=failover"), 1, &["table", "persistence", "replica"]);
    expect(User::new().dlock(&replica.url(), &["doctor"]), 69, &["replica"]);
}

#[cfg(feature = "sql")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn mysql() {
    let server = dlock_fixtures::MariaDbServer::start_with(&["--innodb-flush-log-at-trx-commit=1"], None);
    let url = server.url() + "?create=true";
    examine(&url, 0, &[]);
    server.sql("SET GLOBAL innodb_flush_log_at_trx_commit = 0; ALTER TABLE dlock_locks ENGINE = MyISAM");
    examine(&url, 1, &["table", "persistence"]);
}

#[cfg(feature = "sql")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn mysql_replica_that_allows_writes_is_never_called_a_primary() {
    let primary = dlock_fixtures::MariaDbServer::start_with(&["--log-bin", "--server-id=1"], None);
    let replica = primary.start_replica();
    let user = User::new();
    expect(user.dlock(&replica.url(), &["init"]), 0, &[]);
    replica.sql("CREATE USER app@localhost; GRANT SELECT, INSERT, UPDATE ON dlock_locks TO app@localhost");
    replica.sql("SET GLOBAL innodb_flush_log_at_trx_commit = 1");
    let url = replica.url().replace("root@", "app@");
    expect(user.dlock(&url, &["doctor"]), 0, &["unknown replica", "PROCESS", "could not be checked"]);
    replica.sql("GRANT PROCESS ON *.* TO app@localhost");
    expect(user.dlock(&url, &["doctor"]), 1, &["WARNING replica", "a replica that allows writes"]);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn redis_shard_that_is_out_of_reach_is_named() {
    let never = std::time::Duration::from_secs(600);
    let cluster = dlock_fixtures::RedisCluster::start(3, 0, never, &RedisOptions::default());
    // The doctor's own lock, and the note that a new client reads, are on the shards that clients reach.
    let needed = ["dlock-doctor", "dlock-move/refusals\tnote"].map(|key| cluster.primary_of(key, 0).unwrap());
    let reachable = &cluster.servers[needed[0]];
    let mut keys = (0..).map(|number| format!("k{number}"));
    let key = keys.find(|key| !needed.contains(&cluster.primary_of(key, 0).unwrap())).unwrap();
    let announced = free_port().to_string();
    let hidden = &cluster.servers[cluster.primary_of(&key, 0).unwrap()];
    hidden.expect_ok(&["CONFIG", "SET", "cluster-announce-port", &announced]);
    // A node learns the new port with the next ping, which `MEET` brings forward. The client may ask any node for the
    // map.
    for other in cluster.servers.iter().filter(|other| other.port() != hidden.port()) {
        let bus_port = other.command(&["CONFIG", "GET", "cluster-port"]);
        hidden.expect_ok(&[
            "CLUSTER",
            "MEET",
            "127.0.0.1",
            &other.port().to_string(),
            bus_port.lines().last().unwrap(),
        ]);
        dlock_fixtures::wait_until("the address is known", never / 10, || {
            other.command(&["EXISTS", &key]).ends_with(&announced)
        });
    }
    let address = format!("127.0.0.1:{announced}");
    let user = User::new();
    expect(
        user.dlock(&reachable.url(), &["doctor"]),
        78,
        &["FAILED  cluster", "1 of 3 shards", &address, "locks don't work"],
    );
    let (code, text) = user.dlock(&reachable.url(), &["run", "--try", &key, "--", "true"]);
    assert!(code == 69 && text.contains(&address) && !text.contains("check the URL"), "{code} {text}");
}

#[cfg(feature = "etcd")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn etcd() {
    use dlock_fixtures::{EtcdOptions, EtcdServer};
    let server = EtcdServer::start_with(&EtcdOptions { quota: Some(1 << 20), ..EtcdOptions::default() });
    examine(&server.url(), 0, &[]);
    let value = "x".repeat(100_000);
    assert!((0..100).any(|_| !server.etcdctl().args(["put", "big", &value]).output().unwrap().status.success()));
    examine(&(server.url() + "?op_timeout=2s&outage=1s"), 69, &["lock", "space"]);
}

#[cfg(feature = "nats")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn nats() {
    use dlock_fixtures::{NatsServer, Peer};
    let servers = NatsServer::start_cluster(&[Peer::free(), Peer::free(), Peer::free()]);
    for (bucket, code, topics) in [("sound?", 0, &[][..]), ("risky?replicas=1&", 1, &["replica"])] {
        let url = format!("{}/{bucket}create=true", servers[0].url());
        expect(User::new().dlock(&url, &["run", "--wait", "60s", "k", "--", "true"]), 0, &[]);
        examine(&url, code, topics);
    }
}

#[cfg(feature = "kube")]
#[test]
#[ignore = "full: starts an API server"]
fn init_refuses_a_missing_namespace() {
    let server = dlock_fixtures::KubeServer::start();
    let url = server.url();
    let user = User::new();
    expect(user.dlock(&url, &["init"]), 0, &["it is ready"]);
    let parameters = url.split_once('?').unwrap().1;
    expect(user.dlock(&format!("k8s://missing?{parameters}"), &["init"]), 78, &["namespace missing"]);
}
