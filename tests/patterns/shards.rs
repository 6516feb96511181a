//! Fleets of Rust and Python processes share shards on real servers. The tests print how long each change takes.

use crate::counted::{Counted, start_with_default_polls};
use crate::sink::Sink;
use crate::worker::Worker;
use dlock_fixtures::{wait_until, with_parameters};
use dlocks::blocking::Locks;
use dlocks::{Held, SpawnedShards};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;

type Error = Box<dyn std::error::Error + Send + Sync>;

const SHARDS: usize = 64;
const BATCH: Duration = Duration::from_millis(300);
const LIMIT: Duration = Duration::from_secs(120);

/// Each test needs the whole machine.
static TURN: Mutex<()> = Mutex::new(());

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());
/// The replica of a worker process.
static REPLICA: Mutex<Option<SpawnedShards>> = Mutex::new(None);

async fn ask(sink: &mut BufReader<TcpStream>, line: &str) -> Result<String, Error> {
    sink.write_all(format!("{line}\n").as_bytes()).await?;
    let mut response = String::new();
    sink.read_line(&mut response).await?;
    if response == "stale\n" { Err("a later owner has claimed the shard".into()) } else { Ok(response) }
}

async fn consume(port: u16, name: String, shard: usize, held: Held) -> Result<(), Error> {
    let sink = &mut BufReader::new(TcpStream::connect(("127.0.0.1", port)).await?);
    let mut offset: usize = ask(sink, &format!("claim {shard} {} {name}", held.token().0)).await?.trim().parse()?;
    while !held.is_resigning() {
        ask(sink, "begin").await?;
        tokio::time::sleep(BATCH).await;
        ask(sink, &format!("commit {offset}")).await?;
        offset += 1;
    }
    Ok(())
}

pub(crate) fn join(locks: &Locks, name: &str, count: usize, port: u16) {
    let _runtime = RUNTIME.enter();
    let own_name = name.to_owned();
    let work = move |shard, held| consume(port, own_name.clone(), shard, held);
    *REPLICA.lock().unwrap() = Some(locks.as_async().shards("orders", count).spawn_fallible(name, work));
}

pub(crate) fn leave(locks: &Locks) {
    let replica = REPLICA.lock().unwrap().take().unwrap();
    RUNTIME.block_on(replica.resign_within(LIMIT)).unwrap();
    locks.close().unwrap();
}

/// Returns a folder with the package `dlocks`, whose native module is that of the workspace's build.
fn python_package() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let package = folder.path().join("dlocks");
    std::fs::create_dir(&package).unwrap();
    for file in Path::new(env!("CARGO_MANIFEST_DIR")).join("bindings/python/python/dlocks").read_dir().unwrap() {
        let file = file.unwrap();
        if file.path().extension().is_some_and(|extension| extension == "py") {
            std::fs::copy(file.path(), package.join(file.file_name())).unwrap();
        }
    }
    let built = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/debug/libdlock_python.so");
    assert!(built.exists(), "{} is missing; run: cargo build -p dlock-python", built.display());
    std::os::unix::fs::symlink(built, package.join("_native.abi3.so")).unwrap();
    folder
}

struct Fleet {
    store: &'static str,
    url: String,
    sink: Sink,
    package: TempDir,
    /// The replicas that should have shards, oldest first.
    replicas: Vec<(String, Worker)>,
    started: usize,
}

impl Fleet {
    fn new(store: &'static str, url: String) -> Self {
        // This creates the table, where the store needs one.
        dlocks::blocking::connect(&url).unwrap().close().unwrap();
        Self { store, url, sink: Sink::start(), package: python_package(), replicas: vec![], started: 0 }
    }

    fn join(&mut self) {
        let kind = ["rust", "threads", "rust", "asyncio"][self.started % 4];
        let name = format!("{kind}-{}", self.started);
        self.started += 1;
        self.start(name);
    }

    /// The name begins with the kind of the replica.
    fn start(&mut self, name: String) {
        let mut replica = if name.starts_with("rust") {
            Worker::start(&self.url)
        } else {
            let mut python = Command::new(dlock_fixtures::python());
            python.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/patterns/replica.py"));
            python.env("PYTHONPATH", self.package.path()).env("AWS_EC2_METADATA_DISABLED", "true");
            Worker::run(python, &self.url)
        };
        assert_eq!(replica.ask(&format!("join {name} {SHARDS} {}", self.sink.port)), "ok");
        self.replicas.push((name, replica));
    }

    fn leave(&mut self) {
        let (name, mut replica) = self.replicas.remove(0);
        replica.send("leave");
        self.settle(&format!("{name} leaves"));
        assert_eq!(replica.answer(), "ok");
    }

    /// Waits until each shard has a living owner and the shares are even, and then for a batch of each shard.
    fn settle(&self, change: &str) {
        let what = format!("{}: {change}, {} replicas", self.store, self.replicas.len());
        let began = Instant::now();
        let claims = self.sink.stored().claims;
        wait_until(&format!("the shares are even on {what}"), LIMIT, || self.has_even_shares());
        println!("{what}: {:.1?}, {} moves", began.elapsed(), self.sink.stored().claims - claims);
        self.wait_for_batches(1);
    }

    fn wait_for_batches(&self, count: usize) {
        let batches = || Vec::from_iter(self.sink.stored().partitions.values().map(|one| one.batches.len()));
        let before = batches();
        wait_until(&format!("all shards make progress on {}", self.store), LIMIT, || {
            batches().iter().zip(&before).all(|(now, before)| *now >= before + count)
        });
    }

    fn has_even_shares(&self) -> bool {
        let mut shares = BTreeMap::<_, usize>::new();
        for owner in self.sink.stored().partitions.values().filter_map(|partition| partition.owner.clone()) {
            *shares.entry(owner).or_default() += 1;
        }
        let even = SHARDS / self.replicas.len()..=SHARDS.div_ceil(self.replicas.len());
        let living: Vec<_> = self.replicas.iter().map(|(name, _)| shares.get(name).copied().unwrap_or(0)).collect();
        living.iter().sum::<usize>() == SHARDS && living.iter().all(|share| even.contains(share))
    }
}

fn fleet_loses_and_repeats_no_batch(store: &'static str) {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let (mut server, url) = start_with_default_polls(store);
    let mut fleet = Fleet::new(store, with_parameters(&url, "ttl=5s"));

    for joins in [3, 1, 7, 1] {
        (0..joins).for_each(|_| fleet.join());
        fleet.settle(&format!("{joins} join"));
    }
    (0..9).for_each(|_| fleet.leave());
    for _ in 0..3 {
        fleet.join();
        fleet.settle("1 joins in a rolling deployment");
        fleet.leave();
    }
    assert_eq!(fleet.sink.stored().cut_off, 0, "orderly moves have cut off batches");

    (0..3).for_each(|_| fleet.join());
    fleet.settle("3 join");
    for _ in 0..2 {
        let (name, killed) = fleet.replicas.remove(0);
        drop(killed);
        fleet.settle(&format!("{name} is killed"));
    }

    // One replica of each kind.
    let paused: Vec<_> = fleet.replicas.drain(..3).collect();
    paused.iter().for_each(|(_, replica)| replica.pause());
    fleet.settle("3 are paused");
    paused.iter().for_each(|(_, replica)| replica.resume());
    fleet.replicas.extend(paused);
    fleet.settle("3 resume");

    // The holders still treat their leases as valid, although Redis has lost them.
    server.restart_process();
    server.wait_until_ready();
    fleet.wait_for_batches(20);
    fleet.settle("the store has restarted");

    let claims = fleet.sink.stored().claims;
    server.kill();
    wait_until("all locks are lost", LIMIT, || fleet.sink.stored().partitions.values().all(|one| one.owner.is_none()));
    server.restart_process();
    server.wait_until_ready();
    fleet.settle("an outage ends");

    let stored = fleet.sink.stored();
    assert!(stored.claims >= claims + SHARDS && stored.partitions.len() == SHARDS);
    for (shard, partition) in &stored.partitions {
        assert_eq!(partition.batches, Vec::from_iter(0..partition.batches.len()), "the batches of shard {shard}");
    }
    let batches: usize = stored.partitions.values().map(|partition| partition.batches.len()).sum();
    println!("{store}: {batches} batches, {} cut off by faults, {} stale writes", stored.cut_off, stored.rejections);
}

/// The TTL is the default, and each loop outlasts it.
fn healthy_replicas_keep_their_shares_beside_a_crash_loop(store: &'static str) {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let (_server, url) = start_with_default_polls(store);
    let mut fleet = Fleet::new(store, url);
    ["rust-0", "threads-1", "asyncio-2"].into_iter().for_each(|name| fleet.start(name.to_owned()));
    fleet.settle("3 join");
    for (name, seconds) in [("rust-bad", 1), ("threads-bad", 6), ("rust-worse", 12)] {
        fleet.start(name.to_owned());
        fleet.settle(&format!("{name} joins"));
        let mut shares = Vec::new();
        while shares.len() < 48 {
            drop(fleet.replicas.pop());
            fleet.start(name.to_owned());
            for _ in 0..seconds {
                std::thread::sleep(Duration::from_secs(1));
                let stored = fleet.sink.stored();
                shares.push(
                    stored
                        .partitions
                        .values()
                        .filter(|one| one.owner.as_ref().is_some_and(|owner| owner != name))
                        .count(),
                );
            }
        }
        println!("{store}: beside a restart every {seconds} s, the healthy replicas have {shares:?} shards");
        // Some shards move when the first crashed replica expires.
        assert!(shares.iter().filter(|&&share| share < 44).count() <= 3);
        drop(fleet.replicas.pop());
    }
}

/// Returns the requests of an idle fleet in ten seconds, which are two renewals of each lease.
fn idle_requests(server: &Counted, count: usize, replicas: usize) -> u64 {
    let url = with_parameters(&server.url, "ttl=15s");
    let clients: Vec<_> = (0..replicas).map(|_| dlocks::blocking::connect(&url).unwrap()).collect();
    let _runtime = RUNTIME.enter();
    let spawn = |(index, locks): (usize, &Locks)| {
        locks.as_async().shards("orders", count).spawn(index.to_string(), |_, held| held.resigning())
    };
    let fleet: Vec<_> = clients.iter().enumerate().map(spawn).collect();
    let shares = || Vec::from_iter(fleet.iter().map(SpawnedShards::owned));
    wait_until("the shares are even", LIMIT, || {
        let shares = shares();
        shares.concat().len() == count && shares.iter().all(|share| share.len().abs_diff(count / replicas) <= 1)
    });
    // The last replica may not have seen all others yet, and new holders still set up their watches.
    std::thread::sleep(Duration::from_secs(3));
    let owners = shares();
    let before = server.requests();
    std::thread::sleep(Duration::from_secs(10));
    let requests = server.requests() - before;
    assert_eq!(shares(), owners);
    println!("{count} shards on {replicas} replicas: {requests} requests in 10 s");
    for (replica, locks) in fleet.iter().zip(&clients).rev() {
        RUNTIME.block_on(replica.resign_within(LIMIT)).unwrap();
        locks.close().unwrap();
    }
    requests
}

fn idle_requests_grow_no_faster_than_the_replicas_or_the_shards(store: &'static str) {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let server = Counted::start(store);
    let three = idle_requests(&server, 64, 3);
    // Without sessions, each shard's lock has two renewals, which share a request only if they are due together.
    let renewals = if ["etcd", "zk"].contains(&store) { 0 } else { 2 };
    assert!(idle_requests(&server, 64, 12) <= 5 * three + 64 * renewals, "on {store}");
    assert!(idle_requests(&server, 1_000, 3) <= 20 * three + 1_000 * renewals, "on {store}");
}

macro_rules! on_stores {
    ($($module:ident: $store:literal),*) => {$(
        mod $module {
            #[test]
            #[ignore = "full: runs twelve processes, and waits for the leases of killed ones"]
            fn fleet_loses_and_repeats_no_batch() {
                super::fleet_loses_and_repeats_no_batch($store);
            }

            #[test]
            #[ignore = "full: each of three crash loops outlasts the default TTL"]
            fn healthy_replicas_keep_their_shares_beside_a_crash_loop() {
                super::healthy_replicas_keep_their_shares_beside_a_crash_loop($store);
            }

            #[test]
            #[ignore = "full: counts requests for half a minute"]
            fn idle_requests_grow_no_faster_than_the_replicas_or_the_shards() {
                super::idle_requests_grow_no_faster_than_the_replicas_or_the_shards($store);
            }
        }
    )*};
}

on_stores!(redis: "redis-volatile", etcd: "etcd", zookeeper: "zk", dynamodb: "dynamo", postgres: "postgres");
