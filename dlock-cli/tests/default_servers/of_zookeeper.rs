//! What only ZooKeeper's defaults show: sessions of at most 40 s, and a flush for each write.

use crate::common::{TestStore, stderr, wait_for_exit};
use crate::stock;
use dlock_fixtures::{Peer, SlowDisk, ZooKeeperPeer, ZooKeeperServer, wait_until, with_stock_settings};
use dlocks::{Config, ErrorKind, StoreMove};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

const LONGEST: Duration = Duration::from_secs(40);
const DEFAULT_TTL: Duration = Duration::from_secs(30);
const PATIENCE: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
async fn only_the_default_ttl_is_cut_to_the_longest_session() {
    let store = stock("zk").patient();
    let minute = Duration::from_secs(60);
    let registry = dlocks::registry();
    let file = TestStore::local();
    let plan = StoreMove::prepare(&registry, &file.url.parse().unwrap(), &store.url.parse().unwrap()).await.unwrap();
    let moving = format!("move:{}|{}&token_offset={}", file.url, store.url, plan.token_offset());
    for (url, lazy) in [(&store.url, false), (&store.url, true), (&moving, false), (&moving, true)] {
        let mut config = Config::new(url.parse().unwrap());
        config.ttl = Some(minute);
        config.lazy = Some(lazy);
        let locks = registry.connect_with(&config).await.unwrap();
        // A lazy client does not know the limit yet when it merges the settings of these locks.
        let choice = locks.any([locks.lock("a"), locks.lock("a").ttl(LONGEST / 2), locks.lock("b")]);
        let guard = choice.acquire().await.unwrap();
        assert_eq!(guard.ttl(), LONGEST, "{url}");
        assert!(guard.valid_until().since(locks.clock().now()) < LONGEST, "{url}");
        guard.release().await.unwrap();
        locks.all(["a", "b", "a"]).acquire().await.unwrap().release().await.unwrap();
        for (lock, words) in
            [(locks.lock("a").ttl(minute), "at most 40s"), (locks.lock("a").margin(minute / 4), "a shorter margin")]
        {
            let error = lock.acquire().await.unwrap_err();
            assert!(error.kind() == ErrorKind::InvalidConfig && error.to_string().contains(words), "{error}");
        }
        locks.close().await.unwrap();
    }

    let url = format!("{}&ttl=1m", store.url);
    let output = store.output(&["run", "--url", &url, "--all", "a", "b", "--", "true"]);
    assert!(output.status.success() && stderr(&output).matches("no TTL above 40s").count() == 1, "{output:?}");
    assert_eq!(stderr(&store.output(&["run", "a", "--", "true"])), "");
}

/// Returns the servers, and a store whose URL names them all.
fn ensemble(size: usize, disk: Option<&SlowDisk>) -> (Vec<ZooKeeperServer>, TestStore) {
    let peers: Vec<_> = (0..size).map(|_| ZooKeeperPeer { quorum: Peer::free(), election: Peer::free() }).collect();
    let servers = with_stock_settings(|| ZooKeeperServer::start_ensemble_on(&peers, disk));
    let hosts: Vec<_> = servers.iter().map(ZooKeeperServer::address).collect();
    (servers, TestStore { url: format!("zk://{}", hosts.join(",")), ..TestStore::local() })
}

/// Pauses the largest minority.
fn pause_followers(servers: &[ZooKeeperServer]) {
    let followers = servers.iter().filter(|server| server.four_letter_command("srvr").contains("Mode: follower"));
    assert_eq!(followers.take(servers.len() / 2).inspect(|server| server.pause()).count(), servers.len() / 2);
}

/// Starts commands that hold a lock each until their input is closed.
fn holders(store: &TestStore, name: &str, count: usize) -> Vec<Child> {
    let script = format!("echo {name} >> $J; exec cat");
    let start = |number| {
        let mut command = store.dlock(&["run", "--wait=1m", &format!("{name}-{number}"), "-c", &script]);
        command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let holders = (0..count).map(start).collect();
    wait_until("all holders have their locks", PATIENCE, || store.journal().matches(name).count() == count);
    holders
}

fn expect_clean_end(mut holders: Vec<Child>) {
    holders.iter_mut().for_each(|holder| drop(holder.stdin.take()));
    for holder in holders {
        let (code, text) = wait_for_exit(holder, PATIENCE);
        assert_eq!(code, Some(0), "{text}");
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn forty_commands_that_start_together_each_get_a_lock() {
    let store = stock("zk").patient();
    let start = |number| {
        let mut command = store.dlock(&["run", "--try", &format!("k{number}"), "-c", "echo held >> $J; exec cat"]);
        command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let mut holders: Vec<Child> = (0..40).map(start).collect();
    wait_until("all commands have their locks, or one has failed", PATIENCE, || {
        store.journal().lines().count() == 40 || holders.iter_mut().any(|holder| holder.try_wait().unwrap().is_some())
    });
    expect_clean_end(holders);
}

/// Runs new commands on free locks, one after the other, until each earlier lease has needed a renewal.
fn run_commands_for_a_ttl(store: &TestStore, options: &[&str]) {
    let begun = Instant::now();
    while begun.elapsed() < DEFAULT_TTL + DEFAULT_TTL / 5 {
        let started = begun.elapsed();
        let key = format!("free-{}", started.as_millis());
        let output = store.output(&[&["run"], options, &[&key, "--", "true"]].concat());
        assert!(output.status.success(), "{}", stderr(&output));
        println!("a new command took {:.1?}", begun.elapsed() - started);
    }
}

#[test]
#[ignore = "full: waits for more than a TTL"]
fn slow_disks_cost_no_command_and_no_lock() {
    let disk = SlowDisk::new();
    let (_servers, store) = ensemble(3, Some(&disk));
    let holders = holders(&store, "held", 3);
    disk.set(Duration::from_millis(1_500));
    run_commands_for_a_ttl(&store, &[]);
    expect_clean_end(holders);
}

#[test]
#[ignore = "full: waits for more than a TTL"]
fn hung_follower_costs_no_command_and_no_lock() {
    let (servers, store) = ensemble(3, None);
    let staying = holders(&store, "stays", 12);
    let leaving = holders(&store, "leaves", 12);
    pause_followers(&servers);
    let begun = Instant::now();
    expect_clean_end(leaving);
    println!("the last holder had released its lock after {:.1?}", begun.elapsed());
    run_commands_for_a_ttl(&store, &["--try"]);
    expect_clean_end(staying);
}

#[test]
#[ignore = "full: starts five servers"]
fn new_commands_run_while_two_of_five_servers_are_silent() {
    let (servers, store) = ensemble(5, None);
    pause_followers(&servers);
    for group in 0..4 {
        let start = |number: usize| {
            let options = ["--try", "--history"][number % 2];
            let mut command = store.dlock(&["run", options, &format!("free-{group}-{number}"), "--", "true"]);
            command.stderr(Stdio::piped()).spawn().unwrap()
        };
        expect_clean_end((0..10).map(start).collect());
    }
}

/// A ninth of the clients use the follower, and then try it once more, which takes longer than `op_timeout`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: starts an ensemble, and waits for a follower twice"]
async fn call_that_waits_outlasts_a_hung_follower() {
    let (servers, store) = ensemble(3, None);
    let mut clients = Vec::new();
    for _ in 0..36 {
        let locks = dlocks::connect(&store.url).await.unwrap();
        locks.lock("first").run(async |_| {}).await.unwrap();
        clients.push(locks);
    }
    pause_followers(&servers);
    let begun = Instant::now();
    let acquire = async |(number, locks): (usize, &dlocks::Locks)| {
        let guard = locks.lock(format!("k{number}")).acquire().await.unwrap_or_else(|error| panic!("{error}"));
        (begun.elapsed().as_millis(), guard)
    };
    let acquired = futures_util::future::join_all(clients.iter().enumerate().map(acquire)).await;
    let mut times: Vec<_> = acquired.iter().map(|(time, _)| *time).collect();
    times.sort_unstable();
    println!("the clients had their locks after these milliseconds: {times:?}");
}
