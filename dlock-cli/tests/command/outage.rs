//! If the store is down, `dlock` must never report that another client holds the lock.

use crate::common::{Replica, SOON, TestStore, stderr, wait_for_exit};
use dlock_conformance::proxy::{Action, Direction, Proxy, Requests};
use dlock_fixtures::{RedisOptions, RedisServer, Relay, wait_until, with_parameters};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

fn redis_cli(url: &str, arguments: &[&str]) -> String {
    let output = Command::new("redis-cli").args(["-u", url]).args(arguments).output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// How a Redis server stops serving requests.
#[derive(Clone, Copy, Debug)]
enum Outage {
    Killed,
    /// The server accepts connections, but never answers.
    Silent,
    NoMemory,
    /// The server is loading its data from another server.
    Loading,
}

/// Each kind of outage, and the text that `dlock`'s error message must contain.
const OUTAGES: [(Outage, &str); 4] = [
    (Outage::Killed, "onnect"),
    (Outage::Silent, " answer"),
    (Outage::NoMemory, "OOM"),
    (Outage::Loading, "is loading"),
];

impl Outage {
    /// Starts the store, and the server from which it may load. All slow steps are here, so that an outage begins
    /// quickly.
    fn servers(self) -> (RedisServer, RedisServer) {
        let (server, other) = (RedisServer::start(), RedisServer::start());
        if matches!(self, Outage::Loading) {
            let url = server.url();
            // The server must load 50,000 keys at 2 ms per key, which outlasts the test.
            let fill = "for i = 1, 50000 do redis.call('set', 'data:' .. i, string.rep('x', 1000)) end";
            redis_cli(&other.url(), &["eval", fill, "0"]);
            redis_cli(&other.url(), &["config", "set", "repl-diskless-sync-delay", "0"]);
            redis_cli(&url, &["config", "set", "key-load-delay", "2000"]);
            redis_cli(&url, &["config", "set", "loading-process-events-interval-bytes", "1024"]);
        }
        (server, other)
    }

    fn begin(self, server: &mut RedisServer, other: &RedisServer) {
        let url = server.url();
        match self {
            Outage::Killed => server.kill(),
            Outage::Silent => server.pause(),
            Outage::NoMemory => assert_eq!(redis_cli(&url, &["config", "set", "maxmemory", "1"]), "OK\n"),
            Outage::Loading => {
                redis_cli(&url, &["replicaof", "127.0.0.1", &other.port().to_string()]);
                wait_until("the server loads its data", SOON, || redis_cli(&url, &["ping"]).contains("LOADING"));
            }
        }
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn outage_before_the_start_is_not_contention() {
    for (outage, reason) in OUTAGES {
        let (mut server, other) = outage.servers();
        let store = TestStore::local();
        let url = server.url() + "?op_timeout=2s";
        outage.begin(&mut server, &other);
        for limit in [&["--try"][..], &["--wait", "2s"]] {
            let arguments = [&["--url", &url, "run", "--skip-code", "0"], limit, &["nightly", "--", "true"]].concat();
            let output = store.output(&arguments);
            let text = stderr(&output);
            assert_eq!(output.status.code(), Some(69), "{outage:?} {limit:?}: {text}");
            assert!(text.contains(reason) && text.contains(&url), "{outage:?} {limit:?}: {text}");
        }
        for command in [&["ls"][..], &["show", "--quiet", "nightly"], &["break", "nightly"], &["init"]] {
            let output = store.output(&[&["--url", &url], command].concat());
            let is_readable = matches!(outage, Outage::NoMemory);
            // A server that has run out of memory still answers read-only requests.
            assert!(is_readable || output.status.code() == Some(69), "{outage:?} {command:?}: {output:?}");
        }
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn outage_during_the_wait_is_not_contention() {
    // Skip `NoMemory`. Redis still reports the holder when it is out of memory, so `dlock` correctly reports the lock
    // as held.
    for (outage, reason) in OUTAGES.into_iter().filter(|(outage, _)| !matches!(outage, Outage::NoMemory)) {
        let (mut server, other) = outage.servers();
        let store = TestStore { url: server.url() + "?op_timeout=2s", ..TestStore::local() };
        let hold = ["run", "nightly", "--", "sh", "-c", "echo holds >> $J; sleep 60"];
        let mut holder = store.start(&hold, "holds");
        let wait = ["run", "--wait", "4s", "--skip-code", "0", "nightly", "--", "true"];
        let waiter = store.dlock(&wait).stderr(Stdio::piped()).spawn().unwrap();
        store.wait_for_waiter("nightly");
        outage.begin(&mut server, &other);
        let (code, text) = wait_for_exit(waiter, SOON);
        assert_eq!(code, Some(69), "{outage:?}: {text}");
        assert!(text.contains(reason) && text.contains(&store.url), "{outage:?}: {text}");
        holder.kill().unwrap();
        holder.wait().unwrap();
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn wait_outlasts_a_failure_that_begins_before_the_first_grant() {
    let server = RedisServer::start();
    let store = TestStore { url: server.url() + "?op_timeout=500ms", ..TestStore::local() };
    // The server accepts connections, but grants no lock.
    server.expect_ok(&["CONFIG", "SET", "maxmemory", "1"]);
    let waiter =
        store.dlock(&["run", "--wait", "60s", "nightly", "--", "true"]).stderr(Stdio::piped()).spawn().unwrap();
    let unlimited = store.output(&["run", "nightly", "--", "true"]);
    assert_eq!(unlimited.status.code(), Some(69), "{unlimited:?}");
    let limited = store.output(&["run", "--wait", "2s", "nightly", "--", "true"]);
    assert_eq!(limited.status.code(), Some(69), "{limited:?}");
    server.expect_ok(&["CONFIG", "SET", "maxmemory", "0"]);
    let (code, text) = wait_for_exit(waiter, SOON);
    assert_eq!(code, Some(0), "{text}");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn commands_that_outlast_an_outage_at_their_start_outlast_a_planned_failover() {
    let [former, next] = [(); 2].map(|()| RedisServer::start_for_replication(&RedisOptions::default(), &[]));
    next.expect_ok(&["REPLICAOF", "127.0.0.1", &former.port().to_string()]);
    wait_until("the replica follows", SOON, || former.is_replicating(1));
    former.expect_ok(&["FAILOVER"]);
    wait_until("the failover", SOON, || next.command(&["ROLE"]).starts_with("master") && next.is_replicating(1));
    let address = Relay::to(former.port());
    let store = TestStore { url: address.url(&former.url()), ..TestStore::local() };

    let mut nightly = store.dlock(&["run", "--once-per", "day", "--wait", "1h", "nightly", "-c", "echo nightly >>$J"]);
    let nightly = nightly.stderr(std::fs::File::create(store.path("log")).unwrap()).spawn().unwrap();
    let log = || std::fs::read_to_string(store.path("log")).unwrap();
    wait_until("the command says what it waits for", SOON, || log().contains("the end of a failover"));
    let cron = Replica::start(&store, "r", "* * * * * * * echo cron runs >>$J");
    for (limit, notices) in [(&[][..], 0), (&["--try"], 0), (&["--wait", "2s"], 1)] {
        let output = store.output(&[&["run"], limit, &["k", "--", "true"]].concat());
        let text = stderr(&output);
        assert!(output.status.code() == Some(78) && text.contains("is a replica"), "{limit:?}: {text}");
        assert!(text.matches("trying again").count() <= notices, "{limit:?}: {text}");
    }
    assert_eq!(store.journal(), "");

    address.lead_to(next.port());
    store.wait_for("nightly", SOON);
    assert!(nightly.wait_with_output().unwrap().status.success(), "{}", log());
    assert_eq!(log().matches("trying again").count(), 1, "{}", log());
    store.wait_for("cron runs", SOON);
    cron.stop();
}

/// The cells of the table in `docs/reference/outages.md`, as the shell sees them.
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn each_kind_of_call_tries_for_as_long_as_the_manual_says() {
    const TWO_SECONDS: Duration = Duration::from_secs(2);
    let mut store = TestStore::redis();
    store.url = with_parameters(&store.url, "ttl=6s&outage=2s&op_timeout=1s");
    let run = |store: &TestStore, options: &str| {
        let arguments: Vec<_> = ["run"].into_iter().chain(options.split(' ')).chain(["--", "true"]).collect();
        store.dlock(&arguments).stderr(Stdio::piped()).spawn().unwrap()
    };
    let mut holders = Vec::new();
    let [queued, queued_job, patient, patient_job] =
        ["a", "--history b", "--wait 5m c", "--wait 5m --history d"].map(|options| {
            let key = &options[options.len() - 1..];
            let script = format!("echo {key} holds >>$J; exec sleep 200");
            holders.push(store.start(&["run", key, "-c", &script], &format!("{key} holds")));
            let waiter = run(&store, options);
            store.wait_for_waiter(key);
            waiter
        });
    let began = Instant::now();
    store.kill_server();
    let mut patient = vec![patient, patient_job, run(&store, "--wait 5m e"), run(&store, "--wait 5m --once-for 1 f")];
    let short = run(&store, "--wait 2s g");
    let cron = Replica::start(&store, "r", "* * * * * * * echo cron runs >>$J");

    for options in ["h", "--once-for 1 h", "--try h", "--try --once-for 1 h"] {
        let (code, text) = wait_for_exit(run(&store, options), SOON);
        assert!(code == Some(69) && !text.contains("trying again"), "{options}: {text}");
    }
    for waiter in [queued, queued_job, short] {
        let (code, text) = wait_for_exit(waiter, SOON);
        assert!(code == Some(69) && began.elapsed() >= TWO_SECONDS, "{text}");
    }
    for holder in holders {
        let (code, text) = wait_for_exit(holder, SOON);
        assert!(code == Some(76) && text.contains("could not renew"), "{text}");
    }
    assert!(patient.iter_mut().all(|waiter| waiter.try_wait().unwrap().is_none()), "a call with a limit has given up");
    store.server.as_mut().unwrap().restart_process();
    for waiter in patient {
        let (code, text) = wait_for_exit(waiter, SOON);
        assert_eq!(code, Some(0), "{text}");
    }
    store.wait_for("cron runs", SOON);
    cron.stop();
}

/// The store grants the lock, and its replies then stall for two seconds longer than `op_timeout`.
fn request_in_doubt_is_withdrawn(store: TestStore) {
    let key = "in-doubt";
    // ZooKeeper's first request for a new key only fails for want of its folder.
    assert!(store.output(&["run", key, "--", "true"]).status.success());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let server = format!("127.0.0.1:{}", store.server.as_ref().unwrap().port());
    let link = runtime.block_on(Proxy::any_protocol(&server)).unwrap();
    let request = link.on(Requests::with(key), 0, Action::Hold);
    let mut run = store.dlock(&["--url", &store.url.replace(&server, &link.address().to_string()), "run"]);
    let run = run.args(["--wait", "0", key, "--", "true"]).stderr(Stdio::piped()).spawn().unwrap();
    let is_held = || store.output(&["show", "--quiet", key]).status.success();
    wait_until("the request", SOON, || request.is_triggered());
    link.freeze(Direction::Down);
    request.resume();
    std::thread::sleep(Duration::from_secs(7));
    runtime.block_on(link.heal());
    let (code, text) = wait_for_exit(run, SOON);
    assert_eq!(code, Some(69), "{text}");
    assert!(!is_held(), "{text}");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn stalled_replies_leave_no_lock_behind_on_redis() {
    request_in_doubt_is_withdrawn(TestStore::redis());
}

#[test]
#[cfg(feature = "zk")]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn stalled_replies_leave_no_lock_behind_on_zookeeper() {
    request_in_doubt_is_withdrawn(TestStore::zk());
}
