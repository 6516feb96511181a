//! One sick machine of a cluster costs neither a lock nor a job. The URL always names the sick machine first.
#![allow(clippy::unwrap_used)]

mod common;

use common::{SOON, TestStore, stderr, wait_for_exit};
use dlock_fixtures::{ClusterKind, Machine, Network, RedisCluster, RedisOptions, TestServer, wait_until};
use std::process::{Child, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const HOLDERS: usize = 20;
const TRIES: usize = 50;
const TRIES_AT_ONCE: usize = 5;
const TTL: Duration = Duration::from_secs(10);
/// Redis replaces a primary that was silent for this long.
const FAIL_AFTER: Duration = Duration::from_secs(5);
const PATIENCE: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, Debug)]
enum State {
    Hangs,
    IsCutOff,
    Lags,
}

struct Cluster {
    kind: ClusterKind,
    network: Network,
    machines: Vec<Machine>,
    store: TestStore,
    _turn: MutexGuard<'static, ()>,
}

impl Cluster {
    fn start(kind: ClusterKind) -> Self {
        // Two clusters at once would overload a small machine.
        static TURN: Mutex<()> = Mutex::new(());
        let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        let network = Network::enter();
        let mut cluster = Self { kind, network, machines: kind.start(FAIL_AFTER), store: TestStore::local(), _turn };
        cluster.name_first(0);
        cluster.expect(&["run", "--wait", "60s", "first", "--", "true"], 0);
        cluster
    }

    fn ports(&self) -> Vec<u16> {
        self.machines.iter().map(Machine::port).collect()
    }

    fn name_first(&mut self, machine: usize) {
        let mut ports = self.ports();
        ports.rotate_left(machine);
        self.store.url = self.kind.url_at(&ports);
    }

    fn leader(&self, key: &str) -> usize {
        let find = || self.machines.iter().position(|machine| machine.is_leader(key));
        wait_until("the cluster has a leader", PATIENCE, || find().is_some());
        find().unwrap()
    }

    #[track_caller]
    fn expect(&self, arguments: &[&str], code: i32) -> String {
        let output = self.store.output(arguments);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Starts a command that holds a lock until its input is closed.
    fn spawn_holder(&self, options: &[&str], name: &str) -> Child {
        let script = format!("echo '<{name}>' >> $J; exec cat");
        let arguments = [&["run", "--wait", "60s"], options, &["--", "sh", "-c", &script]].concat();
        self.store.dlock(&arguments).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    fn has_started(&self, name: &str) -> bool {
        self.store.journal().contains(&format!("<{name}>"))
    }

    /// Returns the messages of the commands that have failed.
    fn try_free_locks(&self, state: State) -> Vec<String> {
        // A machine that lags answers some requests in time, so a client may stay with it for longer than one attempt.
        let limit = if matches!(state, State::Lags) { "--wait=60s" } else { "--try" };
        let series = |series: usize| {
            let keys = (series..TRIES).step_by(TRIES_AT_ONCE).map(|number| format!("{state:?}-{number}"));
            let outputs = keys.map(|key| self.store.output(&["run", limit, &key, "--", "true"]));
            outputs.filter(|output| !output.status.success()).map(|output| stderr(&output)).collect::<Vec<_>>()
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..TRIES_AT_ONCE).map(|number| scope.spawn(move || series(number))).collect();
            threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
        })
    }
}

/// Closes the command's input, and returns the exit code and the messages of `dlock`.
fn finish(mut holder: Child) -> (Option<i32>, String) {
    drop(holder.stdin.take());
    wait_for_exit(holder, PATIENCE)
}

fn sick_follower_costs_nothing(kind: ClusterKind, state: State) {
    let mut cluster = Cluster::start(kind);
    // In a Redis Cluster, the last machine is a replica.
    let last = cluster.machines.len() - 1;
    let sick = if cluster.leader("job") == last { 0 } else { last };
    cluster.name_first(sick);
    let names: Vec<_> = (0..HOLDERS).map(|number| format!("held-{number}")).collect();
    let holders: Vec<_> = names.iter().map(|name| cluster.spawn_holder(&["--ttl", "10s", name], name)).collect();
    wait_until("all holders have their locks", PATIENCE, || names.iter().all(|name| cluster.has_started(name)));

    let machine = &cluster.machines[sick];
    let _rule = match state {
        State::Hangs => {
            machine.pause();
            None
        }
        State::IsCutOff => Some(cluster.network.cut_off(machine.nodes())),
        State::Lags => Some(cluster.network.lag(machine.nodes())),
    };
    let begun = Instant::now();
    let failures = cluster.try_free_locks(state);
    let took = begun.elapsed();
    if matches!(state, State::Hangs) {
        let report = cluster.expect(&["doctor"], 1);
        assert!(report.contains(&format!("no service from 127.0.0.1:{};", machine.port())), "{report}");
    }
    // Each lease from before the fault has expired by then, unless it was renewed.
    std::thread::sleep((TTL + TTL / 5).saturating_sub(begun.elapsed()));
    let losses: Vec<_> = holders.into_iter().map(finish).filter(|(code, _)| *code != Some(0)).collect();
    println!(
        "{kind:?}, a follower {state:?}: {} of {TRIES} commands succeeded in {took:.1?}, and {} of {HOLDERS} holders \
         kept their locks",
        TRIES - failures.len(),
        HOLDERS - losses.len()
    );
    assert!(failures.is_empty() && losses.is_empty(), "{failures:#?} {losses:#?}");
}

/// The holder reaches all machines, and its rival only the majority. `hosts` is how many of them the holder's URL
/// names.
fn cut_off_leader_is_replaced(kind: ClusterKind, hosts: usize) {
    const SHORT_TTL: Duration = Duration::from_secs(5);
    let mut cluster = Cluster::start(kind);
    let leader = cluster.leader("job");
    let mut ports = cluster.ports();
    ports.rotate_left(leader);
    cluster.name_first(leader);
    let url = kind.url_at(&ports[..hosts.min(ports.len())]);
    let mut holder = cluster.spawn_holder(&["--url", &url, "--ttl", "5s", "job"], "holder");
    wait_until("the holder has the lock", PATIENCE, || cluster.has_started("holder"));

    let _rule = cluster.network.cut_off(cluster.machines[leader].nodes());
    let begun = Instant::now();
    let rival = cluster.spawn_holder(&["--url", &kind.url_at(&ports[1..]), "--ttl", "5s", "job"], "rival");
    let mut overlap = Duration::ZERO;
    let mut checked = begun;
    let mut free = cluster.spawn_holder(&["{job}-free"], "free");
    let mut granted_after = None;
    wait_until("the failover is over", PATIENCE, || {
        let is_shared = cluster.has_started("rival") && holder.try_wait().unwrap().is_none();
        let since = std::mem::replace(&mut checked, Instant::now());
        overlap += if is_shared { checked - since } else { Duration::ZERO };
        granted_after = granted_after.or(cluster.has_started("free").then(|| begun.elapsed()));
        (granted_after.is_some() || free.try_wait().unwrap().is_some()) && begun.elapsed() > FAIL_AFTER + 3 * SHORT_TTL
    });
    let (code, _) = finish(holder);
    println!(
        "{kind:?}, the leader is cut off: a free lock after {granted_after:.1?}, the holder's status {code:?}, \
         overlap {overlap:.1?}"
    );
    assert!(overlap < SHORT_TTL, "two holders for {overlap:?}");
    for (name, waiter) in [("free", free), ("rival", rival)] {
        let (code, text) = finish(waiter);
        assert!(cluster.has_started(name), "{name}: {code:?} {text}");
        // A primary may grant a lock in the moments before it notices the cut.
        assert!(code == Some(0) || text.contains("lost"), "{code:?} {text}");
    }
    cluster.expect(&["run", "--wait", "60s", "job", "--", "true"], 0);
}

macro_rules! clusters {
    ($($name:ident $feature:literal $kind:ident;)*) => {
        $(#[cfg(feature = $feature)]
        mod $name {
            use super::*;

            #[test]
            #[ignore = "full: waits for more than a TTL"]
            fn follower_hangs() {
                sick_follower_costs_nothing(ClusterKind::$kind, State::Hangs);
            }

            #[test]
            #[ignore = "full: waits for more than a TTL"]
            fn follower_is_cut_off() {
                sick_follower_costs_nothing(ClusterKind::$kind, State::IsCutOff);
            }

            #[test]
            #[ignore = "full: waits for more than a TTL"]
            fn follower_lags() {
                sick_follower_costs_nothing(ClusterKind::$kind, State::Lags);
            }

            #[test]
            #[ignore = "full: waits for a failover"]
            fn leader_is_cut_off() {
                cut_off_leader_is_replaced(ClusterKind::$kind, usize::MAX);
            }
        })*
    };
}

clusters! {
    sentinel "redis" Sentinel;
    redis_cluster "redis" RedisCluster;
    etcd "etcd" Etcd;
    zookeeper "zk" ZooKeeper;
    consul "consul" Consul;
    mongo "mongo" Mongo;
    nats "nats" Nats;
}

#[test]
#[ignore = "full: waits for a failover"]
fn holder_follows_the_sentinels_that_its_url_leaves_out() {
    cut_off_leader_is_replaced(ClusterKind::Sentinel, 1);
}

#[test]
#[ignore = "full: waits for a failover"]
fn wait_outlasts_the_failover_of_a_shard() {
    let mut cluster = RedisCluster::start(3, 1, FAIL_AFTER, &RedisOptions::default());
    let store = TestStore { url: cluster.url() + "?op_timeout=2s", ..TestStore::local() };
    let primary = cluster.primary_of("foo", 0).unwrap();
    cluster.servers[primary].kill();
    let waiter = store.dlock(&["run", "--wait", "60s", "foo", "--", "true"]).stderr(Stdio::piped()).spawn().unwrap();
    let (code, text) = wait_for_exit(waiter, 3 * SOON);
    assert_eq!(code, Some(0), "{text}");
}
