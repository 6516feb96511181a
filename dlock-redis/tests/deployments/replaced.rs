//! Sentinels list a replica or a Sentinel for ever, although it has come back under another address.

use crate::servers::RIGHTS;
use crate::*;
use dlock_core::Severity;
use dlock_fixtures::{ClusterKind, RedisSentinels, Relay, free_port};
use futures_util::future::join_all;

/// Adds a line to the configuration of each Sentinel, as if it had once met that server.
fn remember(deployment: &mut RedisSentinels, lines: &str) {
    for sentinel in &mut deployment.sentinels {
        let info = sentinel.command(&["INFO", "server"]);
        let file = info.lines().find_map(|line| line.strip_prefix("config_file:")).unwrap().trim().to_owned();
        sentinel.expect_ok(&["SENTINEL", "FLUSHCONFIG"]);
        sentinel.restart_sentinel(&format!("{}\n{lines}", std::fs::read_to_string(file).unwrap()));
        sentinel.expect_ok(&["SENTINEL", "DEBUG", "INFO-PERIOD", "500", "PUBLISH-PERIOD", "250"]);
    }
}

fn wait_until_down(deployment: &RedisSentinels, list: &str, count: usize) {
    let end = Instant::now() + PATIENCE;
    for sentinel in &deployment.sentinels {
        while sentinel.command(&["SENTINEL", list, "locks"]).matches("\nflags\ns_down").count() != count {
            assert!(Instant::now() < end, "the Sentinels don't report {count} {list} as down");
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

/// Returns the address that the Sentinels list in vain.
pub(crate) fn replace_a_replica(deployment: &mut RedisSentinels) -> String {
    let port = free_port();
    remember(deployment, &format!("sentinel known-replica locks 127.0.0.1 {port}\n"));
    wait_until_down(deployment, "REPLICAS", 1);
    format!("127.0.0.1:{port}")
}

/// No server fails over, however busy the machine is.
fn start_deployment() -> RedisSentinels {
    let options = RedisOptions { users: vec![format!("blind on nopass {RIGHTS} -info")], ..RedisOptions::default() };
    let deployment = RedisSentinels::start(1, Duration::from_secs(2), &options, &RedisOptions::default());
    for sentinel in &deployment.sentinels {
        sentinel.expect_ok(&["SENTINEL", "SET", "locks", "quorum", "99"]);
    }
    deployment
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_replica_costs_a_grant_one_question_to_each_sentinel() {
    let mut deployment = start_deployment();
    replace_a_replica(&mut deployment);
    let relays: Vec<_> = deployment.sentinels.iter().map(|sentinel| Relay::recording(sentinel.port())).collect();
    let url = ClusterKind::Sentinel.url_at(&relays.iter().map(Relay::port).collect::<Vec<_>>());
    let sent = |word: &str| String::from_utf8_lossy(&relays[0].sent()).matches(&format!("\n{word}\r")).count();
    // A client also asks once a second.
    let seconds = |since: Instant| usize::try_from(since.elapsed().as_secs()).unwrap() + 1;

    // A client that waited for the Sentinels' next ping would ask ten times a second.
    let begun = Instant::now();
    for _ in 0..10 {
        let locks = connect(&url).await;
        locks.lock("first").acquire().await.unwrap().release().await.unwrap();
        locks.close().await.unwrap();
    }
    assert!(sent("MASTER") <= 10 * 4 + seconds(begun), "{} questions for ten clients", sent("MASTER"));

    let locks = connect(&url).await;
    let begun = Instant::now();
    let before = sent("SENTINEL");
    for _ in 0..50 {
        locks.lock("in turn").acquire().await.unwrap().release().await.unwrap();
    }
    let questions = sent("SENTINEL") - before;
    assert!(questions <= 60 + 5 * seconds(begun), "{questions} questions for 50 grants");

    let before = sent("MASTER");
    let guards = join_all((0..300).map(|number| locks.lock(number.to_string()).acquire())).await;
    assert!(guards.iter().all(Result::is_ok));
    assert!(sent("MASTER") - before < 150, "{} questions for 300 grants at once", sent("MASTER") - before);
}

#[tokio::test(flavor = "multi_thread")]
async fn user_without_info_does_not_wait_for_a_replaced_replica() {
    let mut deployment = start_deployment();
    replace_a_replica(&mut deployment);
    let primary = &deployment.servers[0];
    let mut monitor = raw(primary);
    redis::cmd("MONITOR").exec(&mut monitor).unwrap();
    let locks = connect(&format!("{}?prefix=billing", deployment.url().replace("//", "//blind:any@"))).await;
    let mut commands = String::new();
    eventually("the client waits for the living replica", async || {
        locks.lock("k").acquire().await.unwrap().release().await.unwrap();
        primary.command(&["ECHO", "end"]);
        while !commands.ends_with(r#""ECHO" "end""#) {
            commands += &redis::from_redis_value::<String>(monitor.recv_response().unwrap()).unwrap();
        }
        commands.push('\n');
        commands.contains(r#""WAIT" "1""#)
    })
    .await;
    assert!(!commands.contains(r#""WAIT" "2""#));
}

#[tokio::test(flavor = "multi_thread")]
async fn error_and_diagnosis_name_the_replaced_servers_and_their_cure() {
    let mut deployment = start_deployment();
    let ports = [(); 4].map(|()| free_port());
    let known = ports.map(|port| format!("sentinel known-sentinel locks 127.0.0.1 {port} {port:040}\n"));
    remember(&mut deployment, &known.concat());
    let replica = replace_a_replica(&mut deployment);
    wait_until_down(&deployment, "SENTINELS", 4);

    let locks = connect(&deployment.url()).await;
    let mut error = locks.lock("k").try_acquire().await.unwrap_err();
    // The call has less than a second to spare. After a stall, it reports a plain timeout, so a new client tries again.
    for key in ["second", "third"] {
        if !error.chain().contains("SENTINEL RESET") {
            error = connect(&deployment.url()).await.lock(key).try_acquire().await.unwrap_err();
        }
    }
    let findings = locks.backend().diagnose().await.unwrap().findings;
    let finding = findings.iter().find(|finding| finding.topic == "sentinels").unwrap();
    assert_eq!(finding.severity, Severity::Warning);
    let sentinels = ports.map(|port| format!("127.0.0.1:{port}"));
    for words in sentinels.iter().map(String::as_str).chain([replica.as_str(), "SENTINEL RESET locks"]) {
        check_error(&error, ErrorKind::Unavailable, words);
        assert!(finding.message.contains(words), "{words} is not in {finding:?}");
    }

    for sentinel in &deployment.sentinels {
        assert_eq!(sentinel.command(&["SENTINEL", "RESET", "locks"]), "1");
    }
    eventually("locks work again", async || locks.lock("k").try_acquire().await.is_ok()).await;
    eventually("the warning is gone", async || {
        let findings = locks.backend().diagnose().await.unwrap().findings;
        findings.iter().any(|finding| finding.topic == "sentinels" && finding.severity != Severity::Warning)
    })
    .await;
}
