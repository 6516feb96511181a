//! `cargo xtask bench`: compares dlock with the stores' own client libraries and with other lock libraries.

use crate::install::{go, provide_all, venv};
use crate::shell::{TaskResult, at, cargo, output, root, run};
use dlock_bench::{GROUPS, NotRun, Report};
use dlock_fixtures::{
    KubeServer, MariaDbServer, PostgresServer, Relay, Store, TestServer, with_data_on_disk, with_parameters,
};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The stores, and the cargo feature for each store.
const STORES: &[(&str, &str)] = &[
    ("redis", "redis"),
    ("etcd", "etcd"),
    ("zookeeper", "zk"),
    ("dynamodb", "dynamo"),
    ("postgres", "sql"),
    ("mariadb", "sql"),
    ("nats", "nats"),
    ("consul", "consul"),
    ("kubernetes", "kube"),
    ("local", "local"),
    ("memory", ""),
    ("redis+1ms", "redis"),
    ("etcd+1ms", "etcd"),
    ("postgres+1ms", "sql"),
    ("mariadb+1ms", "sql"),
];
/// The end of the names of stores that are measured through a proxy, and the round trip that the proxy adds.
const FAR: (&str, Duration) = ("+1ms", Duration::from_millis(1));

/// The stores whose servers write to a disk. The others keep their data in memory if there is room.
const ON_DISK: [&str; 4] = ["etcd", "zookeeper", "postgres", "mariadb"];

/// The number of connections to a database. Some locks need a connection for each waiting task.
const MAX_CONNECTIONS: u32 = 400;

#[derive(Debug, clap::Args)]
pub(crate) struct Bench {
    /// The stores to measure [default: all]
    #[arg(value_parser = STORES.iter().map(|(store, _)| *store).collect::<Vec<_>>())]
    stores: Vec<String>,
    /// Measure fewer workloads in shorter rounds
    #[arg(long)]
    quick: bool,
    /// The number of rounds for each lock [default: 7, or 3 with --quick]
    #[arg(long)]
    rounds: Option<u32>,
    /// Measure only these groups
    #[arg(long, value_delimiter = ',', value_parser = GROUPS)]
    only: Vec<String>,
    /// Skip the lock libraries of other projects, which take a long time to build and measure
    #[arg(long)]
    no_peers: bool,
    /// Measure only dlock, and compare it with another checkout of dlock, such as a git worktree of an older commit
    #[arg(long, value_name = "PATH")]
    against: Option<PathBuf>,
}

/// The name of a store without [`FAR`].
fn near(name: &str) -> &str {
    name.trim_end_matches(FAR.0)
}

/// Returns the row of a store in the table of test servers, unless the store has no server.
fn row(store: &str) -> Option<&'static Store> {
    let (_, feature) = STORES.iter().find(|(name, _)| *name == store)?;
    let name = if store == "redis" { "redis-volatile" } else { store };
    Store::named(name).or_else(|_| Store::named(feature)).ok()
}

/// Starts the server of a store. Returns the server and the store's URL.
fn start(store: &str) -> (Option<Box<dyn TestServer>>, String) {
    let server: Box<dyn TestServer> = match (store, row(store)) {
        ("local", _) => return (None, format!("local:{}", root().join("target/bench/locks.db").display())),
        (_, None) => return (None, "memory:".to_owned()),
        ("postgres", _) => {
            // The `pg_stat_statements` extension counts requests.
            let settings =
                [&format!("max_connections={MAX_CONNECTIONS}"), "shared_preload_libraries=pg_stat_statements"];
            Box::new(PostgresServer::start_with(&settings, None))
        }
        ("mariadb", _) => Box::new(MariaDbServer::start_with(&[&format!("--max-connections={MAX_CONNECTIONS}")], None)),
        (_, Some(row)) => row.start().0,
    };
    let needs_set_up = ["dynamodb", "postgres", "mariadb", "nats"].contains(&store);
    let url = with_parameters(&server.url(), if needs_set_up { "create=true" } else { "" });
    (Some(server), url)
}

pub(crate) fn bench(options: &Bench) -> TaskResult {
    let folder = root().join("target/bench");
    std::fs::create_dir_all(&folder).map_err(at(&folder))?;
    let all = || STORES.iter().map(|(store, _)| (*store).to_owned()).collect();
    let stores: Vec<String> = if options.stores.is_empty() { all() } else { options.stores.clone() };
    let servers = stores.iter().filter_map(|store| row(near(store))).flat_map(|row| row.programs).copied();
    provide_all(&servers.chain((!options.no_peers).then_some("go")).collect::<Vec<_>>())?;
    let program = folder.join("release/dlock-bench-compare");
    let other_program = folder.join("dlock-of-other-checkout");
    if let Some(checkout) = &options.against {
        build(checkout, &stores)?;
        // Copy the program, because the next build replaces it.
        std::fs::copy(&program, &other_program).map_err(at(&other_program))?;
    }
    build(&root(), &stores)?;
    let with_peers = !options.no_peers && options.against.is_none();
    let peers = if with_peers { Some(build_peers(&folder.join("peers"), &stores)?) } else { None };
    let mut report = Report { notes: environment(options), ..Report::default() };
    for name in &stores {
        let store = near(name);
        let kube = (store == "kubernetes").then(KubeServer::start);
        let (server, mut url) = match &kube {
            Some(kube) => (None, kube.url()),
            None if ON_DISK.contains(&store) => with_data_on_disk(|| start(store)),
            None => start(store),
        };
        if let Some(port) = server.as_ref().filter(|_| store != name).map(|server| server.port()) {
            url = Relay::slow(port, FAR.1).url(&url);
        }
        let json = folder.join(format!("{name}.json"));
        let mut compare = Command::new(&program);
        compare.args(["compare", store, &url, "--name", name]).arg("--json").arg(&json);
        compare.envs(kube.iter().flat_map(KubeServer::environment));
        match &peers {
            Some(folder) => compare.arg("--peers").arg(folder),
            None => compare.arg("--no-peers"),
        };
        if options.against.is_some() {
            compare.arg("--against").arg(&other_program);
        }
        if options.quick {
            compare.arg("--quick");
        }
        if let Some(rounds) = options.rounds {
            compare.arg("--rounds").arg(rounds.to_string());
        }
        compare.args(options.only.iter().flat_map(|group| ["--only", group]));
        match run(&mut compare) {
            Ok(()) => report.extend(read_report(&json)?),
            // The results of the other stores are still useful.
            Err(why) => report.not_run.push(NotRun { store: name.clone(), what: "all workloads".to_owned(), why }),
        }
    }
    write_report(&report, &folder)
}

fn build(checkout: &Path, stores: &[String]) -> TaskResult {
    let manifest = checkout.join("tools/bench/compare/Cargo.toml");
    let selected = STORES.iter().filter(|(store, _)| stores.iter().any(|selected| selected == store));
    let features: Vec<&str> = selected.map(|(_, feature)| *feature).collect();
    let mut build = cargo(&["build", "--release", "--locked", "--no-default-features", "--target-dir", "target/bench"]);
    run(build.args(["--features", &features.join(",")]).arg("--manifest-path").arg(manifest))
}

fn read_report(path: &Path) -> TaskResult<Report> {
    let text = std::fs::read_to_string(path).map_err(at(path))?;
    serde_json::from_str(&text).map_err(at(path))
}

fn write_report(report: &Report, folder: &Path) -> TaskResult {
    let markdown = dlock_bench::markdown(report);
    let json = serde_json::to_string_pretty(report).map_err(|error| error.to_string())?;
    for (name, text) in [("report.md", &markdown), ("report.json", &json)] {
        let path = folder.join(name);
        std::fs::write(&path, text).map_err(at(&path))?;
    }
    let plots = dlock_bench::plots::write(report, &folder.join("plots")).map_err(|error| error.to_string())?;
    println!("{markdown}\nthe report and {} plots are in {}", plots.len(), folder.display());
    Ok(())
}

fn environment(options: &Bench) -> Vec<String> {
    let first_line = |program: &str, arguments: &[&str]| {
        let text = output(Command::new(program).args(arguments).current_dir(root())).unwrap_or_default();
        text.lines().next().unwrap_or("unknown").trim().to_owned()
    };
    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let (rounds, length) = if options.quick { (3, "0.3 s") } else { (7, "2 s") };
    let rounds = options.rounds.unwrap_or(rounds);
    vec![
        format!("dlock at commit {}", first_line("git", &["describe", "--always", "--dirty"])),
        format!("{cores} cores, with servers and clients on the same machine"),
        format!("{rounds} rounds of {length} for each lock; the locks took turns"),
        first_line("rustc", &["--version"]),
        first_line("redis-server", &["--version"]),
        first_line("psql", &["--version"]),
        first_line("mariadbd", &["--version"]),
        "the same durability for all locks: Redis without persistence, PostgreSQL with fsync=off, MariaDB with \
         innodb_flush_log_at_trx_commit=2"
            .to_owned(),
    ]
}

/// The command that starts a program, or an error if the program could not be built.
type PeerProgram = TaskResult<Vec<String>>;

/// Builds the benchmark programs for other lock libraries, and lists them in `peers.json`. Returns the folder.
fn build_peers(folder: &Path, stores: &[String]) -> TaskResult<PathBuf> {
    std::fs::create_dir_all(folder).map_err(at(folder))?;
    let sources = root().join("tools/bench/compare/peers");
    let text = |path: PathBuf| path.display().to_string();
    let build_for = |stores_of_program: &[&str], build: &dyn Fn() -> PeerProgram| {
        let is_needed = stores.iter().any(|store| stores_of_program.contains(&near(store)));
        if is_needed { build() } else { Err("its store is not measured".to_owned()) }
    };
    let python = build_for(&["redis", "zookeeper"], &|| {
        let requirements = text(sources.join("python/requirements.txt"));
        let environment = venv(&folder.join("python"), &["--requirement", &requirements])?;
        Ok(vec![text(environment.join("bin/python")), text(sources.join("python/peer.py"))])
    });
    let go = build_for(&["redis", "etcd", "consul", "kubernetes"], &|| {
        let program = text(folder.join("go-peer"));
        run(go()?.args(["build", "-o", &program, "."]).current_dir(sources.join("go")))?;
        Ok(vec![program])
    });
    let java = build_for(&["redis", "zookeeper"], &|| {
        let mut maven = Command::new("mvn");
        maven.args(["-q", "-B", "-f"]).arg(sources.join("java/pom.xml")).arg("package");
        run(maven.arg(format!("-Dout={}", folder.display())))?;
        Ok(["java", "-jar", &text(folder.join("java-peer.jar"))].map(String::from).to_vec())
    });
    let rust = build_for(&["postgres"], &|| {
        let target = folder.join("distributed-lock");
        let manifest = text(sources.join("distributed-lock/Cargo.toml"));
        run(cargo(&["build", "--release", "--locked", "--manifest-path", &manifest]).arg("--target-dir").arg(&target))?;
        Ok(vec![text(target.join("release/distributed-lock-peer"))])
    });
    // `argument` is the name of the lock, for programs that can measure several locks.
    let peer = |name: &str, program: &PeerProgram, argument: Option<&str>, note: &str| -> Value {
        match program {
            Ok(command) => {
                let command: Vec<_> = command.iter().map(String::as_str).chain(argument).collect();
                json!({ "name": name, "command": command, "note": note })
            }
            Err(why) => json!({ "name": name, "why": why }),
        }
    };
    let peers = json!({
        "redis": [
            peer("redis-py", &python, Some("redis-py"), "uses Python threads, and polls every 100 ms (its default)"),
            peer("python-redis-lock", &python, Some("python-redis-lock"), "uses Python threads, and waits with BLPOP"),
            peer("redsync (Go)", &go, Some("redsync"), "polls every 50 to 250 ms (its default); has no queue and does not renew locks"),
            peer("Redisson (Java)", &java, Some("redisson"), "uses threads, waits for a notification and renews its locks; has no fencing token"),
        ],
        "etcd": [peer("concurrency.Mutex (Go)", &go, Some("etcd"), "uses a session for each task that holds the lock or waits for it")],
        "consul": [peer("api.Lock (Go)", &go, Some("consul"), "creates a session for each acquisition")],
        "kubernetes": [peer(
            "leader election (Go)",
            &go,
            Some("kubernetes"),
            "uses client-go with its recommended settings, and polls every 2 s",
        )],
        "zookeeper": [
            peer("kazoo", &python, Some("kazoo"), "uses Python threads that share one session"),
            peer("Curator (Java)", &java, Some("curator"), "uses threads that share one session"),
        ],
        "postgres": [peer(
            "distributed-lock",
            &rust,
            None,
            "uses advisory locks without a TTL and a fencing token; runs in its own process, because it needs another version of SQLite",
        )],
    });
    let path = folder.join("peers.json");
    std::fs::write(&path, peers.to_string()).map_err(at(&path))?;
    Ok(folder.to_owned())
}
