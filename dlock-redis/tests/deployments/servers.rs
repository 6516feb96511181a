//! Servers that can't keep locks, and the restrictions of managed services.

use crate::*;
use dlock_core::Severity;
use dlock_core::backend::LockBackend;
use dlock_fixtures::{RedisCluster, needed};
use dlock_redis::RedisBackend;
use futures_util::TryStreamExt;

/// The permissions that the README lists.
pub(crate) const RIGHTS: &str =
    "~billing/* ~{billing/* resetchannels &dlock:* +@scripting +@read +@write +@fast +@pubsub +@connection +scan";

fn without(command: &str) -> RedisServer {
    RedisServer::start_with(&with_password().with_settings(&["--rename-command", command, ""]))
}

#[tokio::test]
async fn the_wrong_kind_of_server_is_named() {
    let primary = RedisServer::start();
    for read_only in ["yes", "no"] {
        let replica =
            start(&["--replicaof", "127.0.0.1", &primary.port().to_string(), "--replica-read-only", read_only]);
        refused(&replica.url(), ErrorKind::InvalidConfig, "the server is a replica").await;
    }
    let other = RedisServer::start();
    refused(&format!("{},127.0.0.1:{}", primary.url(), other.port()), ErrorKind::InvalidConfig, "not a cluster").await;
    refused(&without("HELLO").url(), ErrorKind::Unsupported, "RESP3").await;
    refused(&without("EVALSHA").url(), ErrorKind::Unsupported, "Lua scripts").await;
    refused(&without("SCRIPT").url(), ErrorKind::Unsupported, "Lua scripts").await;
    let without_wait = without("WAIT");
    refused(&format!("{}?wait_replicas=1", without_wait.url()), ErrorKind::Unsupported, "WAIT").await;
    primary.expect_ok(&["ACL", "SETUSER", "default", "-evalsha"]);
    refused(&primary.url(), ErrorKind::Unauthorized, "evalsha").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn script_that_blocks_the_server_is_an_outage_in_every_database() {
    let server = start(&["--lua-time-limit", "10"]);
    let mut other = raw(&server);
    other.send_packed_command(&redis::cmd("EVAL").arg("while true do end").arg(0).get_packed_command()).unwrap();
    eventually("the server is blocked", async || server.command(&["PING"]).starts_with("BUSY")).await;
    for database in ["", "/1"] {
        refused(&(server.url() + database), ErrorKind::Unavailable, "a script of another program blocks").await;
    }
    server.expect_ok(&["SCRIPT", "KILL"]);
    eventually("the server serves again", async || server.command(&["PING"]) == "PONG").await;
    refused(&(server.url() + "/99"), ErrorKind::InvalidConfig, "does not have this database").await;
    server.expect_ok(&["ACL", "SETUSER", "default", "-select"]);
    refused(&(server.url() + "/1"), ErrorKind::Unauthorized, "+@connection").await;
}

fn valkey() -> RedisOptions {
    RedisOptions { program: Some(needed("valkey-server").into()), ..RedisOptions::default() }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: needs Valkey"]
async fn valkey_names_a_forbidden_database_and_unloaded_lua() {
    let server = RedisServer::start_with(&valkey().with_settings(&["--enable-module-command", "yes"]));
    server.expect_ok(&["ACL", "SETUSER", "default", "db=0,2"]);
    refused(&(server.url() + "/1"), ErrorKind::Unauthorized, "permission for the URL's database").await;
    let locks = connect(&(server.url() + "/2")).await;
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    server.expect_ok(&["MODULE", "UNLOAD", "lua"]);
    eventually("Lua is gone", async || !server.command(&["MODULE", "LIST"]).contains("lua")).await;
    refused(&server.url(), ErrorKind::Unsupported, "does not run Lua scripts").await;
    check_error(&locks.lock("k").try_acquire().await.unwrap_err(), ErrorKind::Unsupported, "does not run Lua scripts");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: needs Valkey"]
async fn each_database_of_a_valkey_cluster_has_its_own_locks() {
    let cluster = RedisCluster::start(3, 0, PATIENCE, &valkey().with_settings(&["--cluster-databases", "2"]));
    let clients = [connect(&cluster.url()).await, connect(&(cluster.url() + "/1")).await];
    for key in ["a", "b", "c"] {
        let _guard = clients[1].lock(key).acquire().await.unwrap();
        assert!(clients[0].lock(key).try_acquire().await.unwrap().is_some());
    }
    check_same_locks(&clients[1], &(cluster.url() + "/1")).await;
    refused(&(cluster.url() + "/2"), ErrorKind::InvalidConfig, "cluster-databases").await;
}

async fn findings(url: &str) -> Vec<(&'static str, Severity)> {
    let diagnosis = RedisBackend::connect(&url.parse().unwrap()).await.unwrap().diagnose().await.unwrap();
    assert!(diagnosis.version.unwrap().starts_with("Redis "));
    diagnosis.findings.iter().map(|finding| (finding.topic, finding.severity)).collect()
}

#[tokio::test]
async fn the_diagnosis_names_risky_settings() {
    use Severity::{Failure, Ok, Unknown, Warning};
    let sound = RedisServer::start_with(&RedisOptions { persistent: true, ..RedisOptions::default() });
    assert_eq!(findings(&sound.url()).await, [("clock", Ok), ("eviction", Ok), ("persistence", Ok), ("replicas", Ok)]);
    sound.expect_ok(&["CONFIG", "SET", "appendfsync", "everysec"]);
    assert_eq!(findings(&sound.url()).await[2], ("persistence", Warning));
    sound.expect_ok(&["ACL", "SETUSER", "default", "-config"]);
    assert_eq!(findings(&sound.url()).await[2], ("persistence", Unknown));
    sound.expect_ok(&["ACL", "SETUSER", "default", "-info"]);
    assert_eq!(findings(&sound.url()).await, [("clock", Ok), ("eviction", Unknown)]);

    let risky = start(&["--maxmemory", "64mb", "--maxmemory-policy", "allkeys-lfu", "--repl-diskless-sync-delay", "0"]);
    let _replica = start(&["--replicaof", "127.0.0.1", &risky.port().to_string()]);
    eventually("the replica follows", async || risky.is_replicating(1)).await;
    for (wait_replicas, severity) in [(0, Warning), (1, Ok), (2, Failure)] {
        let found =
            findings(&format!("{}?allow_two_holders=eviction&wait_replicas={wait_replicas}", risky.url())).await;
        assert_eq!(found[1..], [("eviction", Warning), ("persistence", Warning), ("replicas", severity)]);
    }
}

/// Some services refuse a script without keys, and some a script that uses a key which its request does not declare.
#[tokio::test(flavor = "multi_thread")]
async fn scripts_declare_every_key_and_need_only_the_documented_rights() {
    let options = RedisOptions { users: vec![format!("app on >{PASSWORD} {RIGHTS}")], ..RedisOptions::default() };
    let server = RedisServer::start_with(&options.with_settings(&[
        "--rename-command",
        "CONFIG",
        "",
        "--rename-command",
        "CLIENT",
        "",
    ]));
    let mut monitor = raw(&server);
    redis::cmd("MONITOR").exec(&mut monitor).unwrap();
    let url = format!("{}?prefix=billing", server.url().replace("//", &format!("//app:{PASSWORD}@")));
    let locks = connect(&url).await;
    for key in ["k", "a}b"] {
        let guard = locks.lock(key).acquire().await.unwrap();
        let waiter = enqueue(&url, key).await;
        assert_eq!(locks.list("").try_collect::<Vec<_>>().await.unwrap().len(), 1);
        let holder = locks.inspect(key).await.unwrap().holders.remove(0).id;
        assert!(locks.break_lock(key, &holder).await.unwrap());
        waiter.await.unwrap().unwrap().release().await.unwrap();
        drop(guard);
    }
    server.command(&["ECHO", "the end"]);

    let mut declared = Vec::new();
    let mut checked = 0;
    loop {
        let line: String = redis::from_redis_value(monitor.recv_response().unwrap()).unwrap();
        let words: Vec<_> = line.split('"').skip(1).step_by(2).map(str::to_owned).collect();
        match words[0].as_str() {
            "ECHO" => break,
            "EVALSHA" => {
                declared = words[3..3 + words[2].parse::<usize>().unwrap()].to_vec();
                assert!(!declared.is_empty(), "{line}");
            }
            "TIME" | "PUBLISH" => {}
            _ if line.contains(" lua]") => {
                let keys = match words[0].as_str() {
                    "EXISTS" | "DEL" => words[1..].to_vec(),
                    "MSET" => words[1..].iter().step_by(2).cloned().collect(),
                    _ => words[1..2].to_vec(),
                };
                assert!(keys.iter().all(|key| declared.contains(key)), "{line} is not among {declared:?}");
                checked += 1;
            }
            _ => {}
        }
    }
    assert!(checked > 50, "{checked} commands");
}

#[tokio::test]
async fn each_problem_with_credentials_or_permissions_has_its_own_advice() {
    let users = ["a ~other &* +@all", "b ~* resetchannels +@all", "c ~* &* +@all -evalsha"];
    let users = users.map(|user| format!("{user} on >{PASSWORD}")).to_vec();
    let server = RedisServer::start_with(&RedisOptions { users, ..with_password() });
    let cases = [
        (String::new(), "requires credentials"),
        (format!(":{PASSWORD}x@"), "check the user and the password"),
        (format!("a:{PASSWORD}@"), "~P/*"),
        (format!("b:{PASSWORD}@"), "&dlock:*"),
        (format!("c:{PASSWORD}@"), "+@scripting"),
    ];
    for (login, advice) in &cases {
        let url = format!("redis://{login}127.0.0.1:{}", server.port());
        let error = async { try_connect(&url).await?.lock("k").try_acquire().await }.await.unwrap_err();
        check_error(&error, ErrorKind::Unauthorized, advice);
        let message = error.chain();
        println!("{message}");
        assert_eq!(cases.iter().filter(|(_, advice)| message.contains(advice)).count(), 1, "{message}");
        assert!(message.len() < 280 && message.contains("credentials") != message.contains("permission"), "{message}");
        assert!(std::error::Error::source(&error).unwrap().is::<redis::RedisError>());
    }
}
