//! [`LOADS`]: the features whose cost may grow with a number of locks or jobs.

use dlock_fixtures::{
    Cost, MeteredRelay, PATIENT, Store, TestServer, free_port, http, needed, wait_until, with_parameters,
};
use dlocks::{JobOutcome, LockGuard, Locks, SpawnedShards};
use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt, TryStreamExt, stream};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;

pub(crate) const STORES: [&str; 5] = ["redis-volatile", "etcd", "zk", "dynamo", "postgres"];
const LIMIT: Duration = Duration::from_secs(120);

/// The name, the small size, and the function that prepares the store and measures.
pub(crate) type Load = (&'static str, usize, fn(&World, usize) -> Cost);

pub(crate) const LOADS: &[Load] = &[
    ("async-any", 2, any),
    ("async-all", 10, all),
    ("async-permits", 1, permits),
    ("async-spawn", 5, spawn),
    ("async-run", 10, run),
    ("async-forget", 10, forget),
    ("async-shards", 8, first_replica),
    ("async-joiner", 8, second_replica),
    ("blocking-list", 10, list),
    ("blocking-close", 100, close),
    ("python-any", 2, |world, size| world.python(size - 1, &format!("assert locks.any(keys({size})).acquire()"))),
    ("python-list", 10, |world, size| world.python(size, &format!("assert len(list(locks.list('k/'))) == {size}"))),
    ("python-run", 10, python_run),
    ("python-shards", 8, python_replica),
    ("command-run", 1, run_command),
    ("command-once", 10, run_once),
    ("command-history", 10, history),
    ("command-ls", 10, ls),
    ("command-shards", 8, shards),
    ("command-jobs", 2, jobs),
    ("command-exporter", 2, scrape),
    ("command-cron", 5, cron),
    ("command-move", 3, switch),
];

/// An empty store.
pub(crate) struct World {
    runtime: Runtime,
    relay: MeteredRelay,
    store: &'static Store,
    /// Leads directly to the server.
    near: String,
    /// Leads through the relay.
    far: String,
    _server: Box<dyn TestServer>,
}

impl World {
    pub(crate) fn new(store: &str, round_trip: Duration) -> Self {
        let store = Store::named(store).unwrap();
        let (server, url) = store.start();
        let near = with_parameters(&url, PATIENT);
        // This creates the table, so that the measured clients need not look for it.
        dlocks::blocking::connect(&near).unwrap().close().unwrap();
        let relay = MeteredRelay::new(round_trip);
        let far = relay.url(&near, server.port()).replace("create=true", "create=false");
        Self { runtime: Runtime::new().unwrap(), relay, store, near, far, _server: server }
    }

    /// A client that has its connections and its session.
    fn client(&self, url: &str) -> Locks {
        self.runtime.block_on(async {
            let locks = dlocks::connect(url).await.unwrap();
            locks.lock("first").run(async |_| ()).await.unwrap();
            locks.job("first").history().await.unwrap();
            locks
        })
    }

    /// Another client holds these locks.
    fn hold(&self, count: usize) -> Vec<LockGuard> {
        let locks = self.client(&self.near);
        self.each(count, |key| locks.lock(key).acquire())
    }

    /// Another client runs the job `k` for this many ids.
    fn succeed(&self, count: usize) {
        let locks = self.client(&self.near);
        keys(count).for_each(|id| self.runtime.block_on(run_for(&locks, &id)));
    }

    /// Few renewals should fall into a measurement. ZooKeeper's servers have a limit of their own.
    fn with_long_ttl(&self, url: &str) -> String {
        with_parameters(url, if self.store.name == "zk" { "" } else { "ttl=1h" })
    }

    /// Returns when the new replica has its share.
    fn join(&self, locks: &Locks, name: &str, shards: usize, share: usize) -> SpawnedShards {
        let _runtime = self.runtime.enter();
        let replica = locks.shards("k", shards).spawn(name, |_, held| held.resigning());
        wait_until("the replica has its share", LIMIT, || replica.owned().len() == share);
        replica
    }

    fn each<T, F: Future<Output = dlocks::Result<T>>>(&self, count: usize, call: impl Fn(String) -> F) -> Vec<T> {
        self.runtime.block_on(stream::iter(keys(count)).map(call).buffer_unordered(64).try_collect()).unwrap()
    }

    fn measure(&self, load: impl Future) -> Cost {
        self.relay.measure(|| drop(self.runtime.block_on(load)))
    }

    fn command(&self, arguments: &[&str], lines: usize) -> Cost {
        self.relay.measure(|| assert_eq!(output(dlock(&self.far).args(arguments)).lines().count(), lines))
    }

    fn python(&self, held: usize, code: &str) -> Cost {
        let _guards = self.hold(held);
        let start =
            "import dlocks, sys\nlocks = dlocks.connect(sys.argv[1])\nkeys = lambda n: [f'k/{i}' for i in range(n)]";
        self.relay
            .measure(|| drop(output(Command::new("python3").args(["-c", &format!("{start}\n{code}"), &self.far]))))
    }
}

fn keys(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("k/{number}"))
}

fn dlock(url: &str) -> Command {
    let mut command = Command::new(std::env::var("DLOCK").unwrap_or_else(|_| env!("CARGO_BIN_EXE_dlock").to_owned()));
    command.env("DLOCK_URL", url).env_remove("DLOCK_URL_FILE").stdin(Stdio::null());
    command
}

fn output(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Only the last lock is free.
fn any(world: &World, size: usize) -> Cost {
    let _guards = world.hold(size - 1);
    let any = world.client(&world.far).any(keys(size));
    world.measure(async {
        any.acquire().await.inspect(|guard| assert_eq!(guard.name(), format!("k/{}", size - 1))).unwrap()
    })
}

fn all(world: &World, size: usize) -> Cost {
    let all = world.client(&world.far).all(keys(size));
    world.measure(async { all.acquire().await.unwrap().release().await.unwrap() })
}

fn permits(world: &World, size: usize) -> Cost {
    let lock = world.client(&world.far).lock("k").permits(size.try_into().unwrap());
    world.measure(async { try_join_all((0..size).map(|_| lock.acquire())).await.unwrap() })
}

/// All jobs are due.
fn spawn(world: &World, size: usize) -> Cost {
    let locks = world.client(&world.far);
    let started = Arc::new(Semaphore::new(0));
    let spawn = |key| {
        let started = started.clone();
        let work = move |_| {
            started.add_permits(1);
            std::future::ready(dlocks::Result::<()>::Ok(()))
        };
        locks.job(key).once_for("id").spawn(work).unwrap()
    };
    world.measure(async {
        let jobs: Vec<_> = keys(size).map(spawn).collect();
        tokio::time::timeout(LIMIT, started.acquire_many(size.try_into().unwrap())).await.unwrap().unwrap().forget();
        join_all(jobs.iter().map(dlocks::SpawnedJob::stop)).await
    })
}

async fn run_for(locks: &Locks, id: &str) {
    let outcome = locks.job("k").once_for(id).run(async |_| dlocks::Result::<()>::Ok(())).await.unwrap();
    assert!(matches!(outcome, JobOutcome::Ran(())));
}

/// A run that follows this many others.
fn run(world: &World, size: usize) -> Cost {
    world.succeed(size - 1);
    let locks = world.client(&world.far);
    // This run opens the connections, and prepares the statements.
    world.runtime.block_on(run_for(&locks, "first"));
    world.measure(run_for(&locks, "last"))
}

/// Forgets all ids of a job.
fn forget(world: &World, size: usize) -> Cost {
    world.succeed(size);
    let job = world.client(&world.far).job("k");
    world.measure(async { job.forget().await.unwrap() })
}

fn python_run(world: &World, size: usize) -> Cost {
    world.succeed(size);
    world.python(0, "assert isinstance(locks.job('k', once_for='last').run(lambda held: None), dlocks.Ran)")
}

fn run_once(world: &World, size: usize) -> Cost {
    world.succeed(size);
    world.command(&["run", "k", "--once-for", "last", "--", "echo"], 1)
}

fn history(world: &World, size: usize) -> Cost {
    world.succeed(size);
    world.command(&["jobs", "--json"], 1)
}

/// Takes all shards, and resigns.
fn first_replica(world: &World, size: usize) -> Cost {
    let locks = world.client(&world.with_long_ttl(&world.far));
    world.relay.measure(|| world.runtime.block_on(world.join(&locks, "a", size, size).resign()).unwrap())
}

/// Gets half of the shards from the first replica.
fn second_replica(world: &World, size: usize) -> Cost {
    let [first, second] = [(); 2].map(|()| world.client(&world.with_long_ttl(&world.far)));
    let _first = world.join(&first, "a", size, size);
    let mut replica = None;
    world.relay.measure(|| replica = Some(world.join(&second, "b", size, size / 2)))
}

fn python_replica(world: &World, size: usize) -> Cost {
    let spawn = format!("locks.shards('k', {size}).spawn('a', lambda shard, held: held.resigning())");
    world.python(0, &format!("with {spawn} as replica:\n  while len(replica.owned) < {size}: replica.changed(1)"))
}

fn list(world: &World, size: usize) -> Cost {
    let _guards = world.hold(size);
    let locks = dlocks::blocking::connect(&world.far).unwrap();
    world.relay.measure(|| assert_eq!(locks.list("k/").map(Result::unwrap).count(), size))
}

fn close(world: &World, size: usize) -> Cost {
    let locks = dlocks::blocking::connect(&world.with_long_ttl(&world.far)).unwrap();
    let keys: Vec<_> = keys(size).collect();
    let _guards: Vec<_> = keys.chunks(1_000).map(|keys| locks.all(keys).acquire().unwrap()).collect();
    world.relay.measure(|| locks.close().unwrap())
}

fn run_command(world: &World, size: usize) -> Cost {
    let keys: Vec<_> = keys(size).collect();
    let mut arguments = if size == 1 { vec!["run"] } else { vec!["run", "--all"] };
    arguments.extend(keys.iter().map(String::as_str).chain(["--", "true"]));
    // The first run also loads the scripts of Redis, and creates the keys.
    output(dlock(&world.near).args(&arguments));
    world.command(&arguments, 0)
}

fn ls(world: &World, size: usize) -> Cost {
    let _guards = world.hold(size);
    world.command(&["ls", "--json", "k/"], size)
}

fn shards(world: &World, size: usize) -> Cost {
    let _replica = world.join(&world.client(&world.with_long_ttl(&world.near)), "a", size, size);
    world.command(&["shards", "k"], 2)
}

/// All jobs are running.
fn jobs(world: &World, size: usize) -> Cost {
    let locks = world.client(&world.near);
    let _runs = world.each(size, |key| locks.job(key).begin());
    world.command(&["jobs", "--json"], size)
}

/// A command that runs until it is dropped.
struct Daemon(Child);

impl Daemon {
    fn start(command: &mut Command) -> Self {
        Self(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The first scrape, while all jobs are running. If that scrape gives up, the next one waits for the same read.
fn scrape(world: &World, size: usize) -> Cost {
    let locks = world.client(&world.near);
    let _runs = world.each(size, |key| locks.job(key).begin());
    let port = free_port();
    world.relay.measure(|| {
        let _exporter = Daemon::start(dlock(&world.far).args(["exporter", "--listen", &port.to_string()]));
        let mut page = String::new();
        wait_until("the store is up", LIMIT, || {
            page = http(port, "GET /metrics").unwrap_or_default().1;
            page.contains("\ndlock_store_up 1\n")
        });
        assert!(page.contains(&format!("\ndlock_store_jobs {size}\n")), "{page}");
    })
}

/// One line was due an hour ago, while no replica was running.
fn cron(world: &World, size: usize) -> Cost {
    let folder = tempfile::tempdir().unwrap();
    let [crontab, ran] = ["crontab", "ran"].map(|name| folder.path().join(name));
    let minutes = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() / 60 - 60;
    let late = format!("{} {} * * * touch {}\n", minutes % 60, minutes / 60 % 24, ran.display());
    let others: String = (1..size).map(|line| format!("0 0 29 2 * echo {line}\n")).collect();
    std::fs::write(&crontab, late + &others).unwrap();
    let start =
        |dlock: &mut Command| Daemon::start(dlock.args(["--prefix", "p", "cron"]).arg(&crontab).env("TZ", "UTC"));
    let mut earlier = dlock(&world.near);
    earlier.env("LD_PRELOAD", needed("libfaketimeMT.so.1")).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    let replica = start(earlier.env("FAKETIME", "-7200"));
    let known = || output(dlock(&world.near).args(["--prefix", "p", "jobs", "--json"])).lines().count();
    wait_until("all jobs are known", LIMIT, || known() == size);
    drop(replica);
    world.relay.measure(|| {
        let _replica = start(&mut dlock(&world.far));
        wait_until("the late line runs", LIMIT, || ran.exists());
    })
}

/// The new store is of the same kind.
fn switch(world: &World, size: usize) -> Cost {
    let locks = world.client(&world.near);
    world.each(size, |key| locks.job(key).once_for("id").run(async |_| dlocks::Result::<()>::Ok(())));
    let (server, url) = world.store.start();
    let new = world.relay.url(&with_parameters(&url, PATIENT), server.port());
    let steps = output(dlock(&world.far).args(["move", "--json", &world.far, &new]));
    let steps: serde_json::Value = serde_json::from_str(&steps).unwrap();
    let [old, new] = ["old", "new"].map(|step| steps[step].as_str().unwrap());
    let cost = world.relay.measure(|| drop(output(dlock(old).args(["move", "--switch", old, new]))));
    assert_eq!(output(dlock(new).args(["jobs", "--json"])).lines().count(), size);
    cost
}
