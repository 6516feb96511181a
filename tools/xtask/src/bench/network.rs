//! Runs the benchmarks that have a durable server behind a network.

use super::{AWS_VARIABLES, Bench, MAIN_STORES, build, machine, tables};
use crate::install::{go, provide_all};
use crate::shell::{TaskResult, at, interrupted, root, run};
use dlock_bench::time_text;
use dlock_fixtures::{
    DynamoServer, EtcdServer, MariaDbServer, MongoServer, PostgresServer, RedisOptions, RedisServer, TestServer,
    ZooKeeperServer, with_data_on_disk, with_parameters,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::Value;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

/// ZooKeeper flushes its log, and has Java's optimizing compiler. It removes no empty folders during the benchmark,
/// because one lock's folders would slow down the run of the next lock.
const ZOOKEEPER: &str =
    "-Dzookeeper.forceSync=yes\n-XX:TieredStopAtLevel=4\n-Xmx1g\n-Dznode.container.checkIntervalMs=86400000";

/// DynamoDB once more, behind a relay that throttles its writes.
const THROTTLED_TABLE: &str = "throttled-table";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Overview,
    Grid,
    ManyKeys,
    ShortHolds,
    Compaction,
    Overload,
    Bursts,
}

impl Kind {
    fn of(options: &Bench) -> Self {
        match options {
            Bench { many_keys: true, .. } => Self::ManyKeys,
            Bench { short_holds: true, .. } => Self::ShortHolds,
            Bench { compaction: true, .. } => Self::Compaction,
            Bench { overload: true, .. } => Self::Overload,
            Bench { bursts: true, .. } => Self::Bursts,
            Bench { grid: false, holds, clients, .. } if holds.is_empty() && clients.is_empty() => Self::Overview,
            _ => Self::Grid,
        }
    }

    /// The name of the files with the results.
    fn name(self) -> &'static str {
        match self {
            Self::Overview => "overview",
            Self::Grid => "network",
            Self::ManyKeys => "many-keys",
            Self::ShortHolds => "short-holds",
            Self::Compaction => "compaction",
            Self::Overload => "overload",
            Self::Bursts => "bursts",
        }
    }

    fn default_stores(self) -> &'static [&'static str] {
        match self {
            Self::Grid | Self::ManyKeys => &["postgres", "mariadb", "redis", "mongodb"],
            Self::ShortHolds => &["redis", "etcd", "zookeeper", "postgres"],
            Self::Compaction => &["etcd"],
            Self::Overview | Self::Overload | Self::Bursts => MAIN_STORES,
        }
    }
}

struct Benchmark<'a> {
    options: &'a Bench,
    kind: Kind,
    program: PathBuf,
    /// The folder with the programs of other locks, unless only dlock is measured.
    peers: Option<PathBuf>,
}

pub(super) fn bench(options: &Bench, folder: &Path) -> TaskResult {
    let kind = Kind::of(options);
    let mut stores: Vec<&str> = options.stores.iter().map(String::as_str).collect();
    if stores.is_empty() {
        stores = kind.default_stores().to_vec();
    }
    if kind == Kind::Overload && stores.contains(&"dynamodb") {
        stores.push(THROTTLED_TABLE);
    }
    provide_all(&stores.iter().copied().map(server_programs).collect::<TaskResult<Vec<_>>>()?.concat())?;
    let has_peers = !options.alone && matches!(kind, Kind::Overview | Kind::Grid | Kind::ManyKeys | Kind::ShortHolds);
    let peers = has_peers.then(|| folder.join("peers"));
    let program = match &options.program {
        Some(program) => program.clone(),
        None => build_all(&stores, peers.as_deref())?,
    };
    // The relay needs four file descriptors per connection.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
        .map_err(|error| format!("the limit of open files can't be raised: {error}"))?;
    let benchmark = Benchmark { options, kind, program, peers };
    let mut rows = Vec::new();
    let mut result = Ok(());
    // The slowed servers of an overload need little CPU time.
    let at_once = if kind == Kind::Overload { stores.len() } else { 1 };
    for stores in stores.chunks(at_once).take_while(|_| !interrupted()) {
        // The other results are still useful after a failure.
        result = result.and(benchmark.measure(stores, &mut rows));
    }
    if rows.is_empty() {
        return result.and(Err("these stores have no such part; standbys are measured on dynamodb".to_owned()));
    }
    result.and(benchmark.report(&rows, folder))
}

fn server_programs(store: &str) -> TaskResult<&'static [&'static str]> {
    match store {
        "redis" => Ok(&["redis-server"]),
        "etcd" => Ok(&["etcd"]),
        "zookeeper" => Ok(&["zookeeper.jar", "java"]),
        "dynamodb" | THROTTLED_TABLE => Ok(&["dynamo-server"]),
        "postgres" => Ok(&["postgres"]),
        "mariadb" => Ok(&["mariadbd"]),
        "mongodb" => Ok(&["mongod"]),
        other => Err(format!("{other} is measured only on loopback; add --loopback")),
    }
}

/// Builds the comparison and its peers, and returns the path of the comparison.
fn build_all(stores: &[&str], peers: Option<&Path>) -> TaskResult<PathBuf> {
    if let Some(folder) = peers {
        std::fs::create_dir_all(folder).map_err(at(folder))?;
        let sources = root().join("tools/bench/compare/peers");
        if stores.contains(&"etcd") {
            provide_all(&["go"])?;
            run(go()?.args(["build", "-o"]).arg(folder.join("go-peer")).current_dir(sources.join("go")))?;
        }
        if ["redis", "zookeeper", "dynamodb"].iter().any(|store| stores.contains(store)) {
            let mut maven = Command::new("mvn");
            maven.args(["-q", "-B", "-f"]).arg(sources.join("java/pom.xml")).arg("package");
            maven.arg(format!("-Dout={}", folder.display()));
            run(&mut maven).map_err(|error| format!("{error}; install Maven and a JDK, or add --alone"))?;
        }
    }
    build(&root(), stores)
}

impl Benchmark<'_> {
    /// Measures these stores at the same time, and adds their results to `rows`.
    fn measure(&self, stores: &[&str], rows: &mut Vec<Value>) -> TaskResult {
        let results = tempfile::tempdir().map_err(|error| error.to_string())?;
        let servers: Vec<_> = stores.iter().map(|store| with_data_on_disk(|| self.start(store))).collect();
        let result: TaskResult = std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for (store, server) in stores.iter().zip(&servers) {
                let mut command = self.command(store, server.as_ref());
                command.arg("--json").arg(results.path().join(store));
                threads.push(scope.spawn(move || run(&mut command)));
            }
            threads.into_iter().try_for_each(|thread| thread.join().expect("running a command does not panic"))
        });
        for json in stores.iter().map(|store| results.path().join(store)) {
            if let Ok(text) = std::fs::read_to_string(&json) {
                rows.extend(serde_json::from_str::<Vec<Value>>(&text).map_err(at(&json))?);
            }
        }
        result
    }

    fn command(&self, store: &str, server: &dyn TestServer) -> Command {
        let Bench { parts, holds, clients, rounds, delay, warm_up, capacity, callers, .. } = self.options;
        let mut command = Command::new(&self.program);
        match self.kind {
            Kind::Overview => command.args(["network", "--parts", &parts.join(",")]),
            Kind::Grid => command.args(["network", "--parts", "grid"]),
            Kind::ManyKeys => command.args(["network", "--parts", "many-keys,old-keys"]),
            Kind::ShortHolds | Kind::Compaction => command.args(["network", "--parts", self.kind.name()]),
            Kind::Overload | Kind::Bursts => command.arg(self.kind.name()),
        };
        command.args((store == THROTTLED_TABLE).then_some("--throttled"));
        command.args(callers.iter().map(|caller| format!("--callers={caller}")));
        let store = if store == THROTTLED_TABLE { "dynamodb" } else { store };
        let needs_set_up = ["postgres", "mariadb", "dynamodb"].contains(&store);
        let url = with_parameters(&server.url(), if needs_set_up { "create=true" } else { "" });
        command.args([store, url.as_str(), "--port", &server.port().to_string()]).envs(AWS_VARIABLES);
        command.args(holds.iter().map(|hold| format!("--holds={hold}")));
        command.args(clients.iter().map(|clients| format!("--clients={clients}")));
        for (name, value) in [("rounds", rounds), ("delay", delay), ("warm-up", warm_up), ("capacity", capacity)] {
            command.args(value.map(|value| format!("--{name}={value}")));
        }
        if let Some(folder) = &self.peers {
            command.arg("--peers").arg(folder);
        }
        command
    }

    /// Starts a server that flushes its writes to disk. Test servers have less durability.
    fn start(&self, store: &str) -> Box<dyn TestServer> {
        // The limit must not decide the result.
        let connections = 100 + 4 * self.options.clients.iter().max().unwrap_or(&160);
        match store {
            "postgres" => {
                Box::new(PostgresServer::start_with(&["fsync=on", &format!("max_connections={connections}")], None))
            }
            "mariadb" => {
                let options = ["--innodb-flush-log-at-trx-commit=1", &format!("--max-connections={connections}")];
                Box::new(MariaDbServer::start_with(&options, None))
            }
            "mongodb" => Box::new(MongoServer::start()),
            "etcd" => Box::new(EtcdServer::start()),
            "zookeeper" => Box::new(ZooKeeperServer::start_with(ZOOKEEPER)),
            "dynamodb" | THROTTLED_TABLE => Box::new(DynamoServer::start()),
            // These tables show each server with its default durability, and Redis only takes snapshots by default.
            _ if matches!(self.kind, Kind::Grid | Kind::ManyKeys) => {
                let snapshots = ["--save", "3600 1 300 100 60 10000"];
                Box::new(RedisServer::start_with(&RedisOptions::default().with_settings(&snapshots)))
            }
            _ => Box::new(RedisServer::start_with(&RedisOptions { persistent: true, ..RedisOptions::default() })),
        }
    }

    fn report(&self, rows: &[Value], folder: &Path) -> TaskResult {
        // A run for tuning must not replace the results of a comparison.
        let name = format!("{}{}", self.kind.name(), if self.options.alone { "-alone" } else { "" });
        let [json, markdown, plot] = ["json", "md", "svg"].map(|ending| folder.join(&name).with_extension(ending));
        std::fs::write(&json, format!("{:#}", Value::from(rows))).map_err(at(&json))?;
        let table = match self.kind {
            Kind::Grid if self.peers.is_some() => tables::grid(rows, &plot)?,
            Kind::Overview | Kind::Grid | Kind::ShortHolds => tables::overview(rows, &plot)?,
            Kind::ManyKeys => tables::many_keys(rows, &plot)?,
            Kind::Compaction => tables::compaction(rows),
            Kind::Overload => tables::overload(rows, &plot)?,
            Kind::Bursts => tables::bursts(rows),
        };
        let flush = time_text(flush_time().map_err(|error| format!("the disk can't be timed: {error}"))?);
        let text = format!("{table}\n{}A flush of the disk took {flush}.\n", tables::round_trips(rows));
        std::fs::write(&markdown, &text).map_err(at(&markdown))?;
        println!("\n{}\n\n{text}\nthe results are in {}.*", machine().join("\n"), folder.join(name).display());
        Ok(())
    }
}

/// Returns the median time of a small durable write on the servers' disk, in nanoseconds.
fn flush_time() -> std::io::Result<u64> {
    let file = tempfile::tempfile()?;
    let mut times = [0; 51];
    for time in &mut times {
        let begun = Instant::now();
        file.write_all_at(&[1; 4096], 0)?;
        file.sync_data()?;
        *time = u64::try_from(begun.elapsed().as_nanos()).unwrap_or(u64::MAX);
    }
    times.sort_unstable();
    Ok(times[times.len() / 2])
}
