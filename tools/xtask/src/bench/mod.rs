//! `cargo xtask bench`: measures dlock, and compares it with other locks.

mod loopback;
mod network;
mod plots;
mod row;
mod tables;

use crate::install::provide_all;
use crate::shell::{TaskResult, at, cargo, output, root, run};
use dlock_bench::GROUPS;
use dlock_fixtures::program;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The stores, and the cargo feature for each store.
const STORES: &[(&str, &str)] = &[
    ("redis", "redis"),
    ("etcd", "etcd"),
    ("zookeeper", "zk"),
    ("dynamodb", "dynamo"),
    ("postgres", "sql"),
    ("mariadb", "sql"),
    ("mongodb", "mongo"),
    ("nats", "nats"),
    ("consul", "consul"),
    ("kubernetes", "kube"),
    ("local", "local"),
    ("memory", ""),
];

/// The stores of the overview.
const MAIN_STORES: &[&str] = &["redis", "etcd", "zookeeper", "dynamodb", "postgres"];
const CALLERS: [&str; 4] = ["waits", "tries", "permits", "unlimited"];
const PARTS: [&str; 3] = ["one-key", "new-keys", "standbys"];

/// Keeps the SDKs of AWS from looking for real credentials.
const AWS_VARIABLES: [(&str, &str); 3] =
    [("AWS_EC2_METADATA_DISABLED", "true"), ("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "secret")];

#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("on_loopback")
        .multiple(true)
        .conflicts_with_all(["kind", "selection", "line", "program"])
)]
#[command(group = clap::ArgGroup::new("selection").multiple(true).conflicts_with("kind"))]
#[command(group = clap::ArgGroup::new("line").multiple(true).conflicts_with_all(["overload", "bursts"]))]
pub(crate) struct Bench {
    /// The stores to measure [default: redis, etcd, zookeeper, dynamodb and postgres; for --short-holds, those without
    /// dynamodb; for the grid and --many-keys, postgres, mariadb, redis and mongodb; on loopback, all]
    #[arg(value_parser = STORES.iter().map(|(store, _)| *store).collect::<Vec<_>>())]
    stores: Vec<String>,
    /// Measure only these parts of the overview
    #[arg(long, group = "kind", value_delimiter = ',', value_parser = PARTS, default_values = PARTS)]
    parts: Vec<String>,
    /// Measure one key with several holds and numbers of clients, instead of the overview. The next two options imply
    /// this one
    #[arg(long, group = "selection")]
    grid: bool,
    /// How long a client holds the lock, in milliseconds [default: 0,5,50]
    #[arg(long, group = "selection", value_delimiter = ',')]
    holds: Vec<u64>,
    /// The numbers of clients that compete for one key [default: 2,16,160]
    #[arg(long, group = "selection", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(2..))]
    clients: Vec<u32>,
    /// Measure a key per order: new keys, mixes with known and busy ones, and a long line
    #[arg(long, group = "kind")]
    many_keys: bool,
    /// Measure many tasks with holds of a millisecond, whose rate the round trip does not limit
    #[arg(long, group = "kind")]
    short_holds: bool,
    /// Measure how deleted entries slow down a busy key of etcd
    #[arg(long, group = "kind", conflicts_with = "stores")]
    compaction: bool,
    /// Send up to five times the calls that a slowed server can serve
    #[arg(long, group = "kind", conflicts_with = "rounds")]
    overload: bool,
    /// The calls per second that the slowed server can serve [default: 40]
    #[arg(long, requires = "overload", value_parser = clap::value_parser!(u32).range(10..))]
    capacity: Option<u32>,
    /// Measure the overload only with these callers
    #[arg(long, requires = "overload", value_delimiter = ',', value_parser = CALLERS)]
    callers: Vec<String>,
    /// Ask for 100 permits at once, and let three replicas spawn 250 jobs on PostgreSQL
    #[arg(long, group = "kind", conflicts_with = "rounds")]
    bursts: bool,
    /// Measure how the round trips, the requests and the CPU time of each feature grow with its size
    #[arg(long, group = "kind", conflicts_with_all = ["rounds", "line", "program"])]
    width: bool,
    /// Measure only dlock
    #[arg(long, group = "line")]
    alone: bool,
    /// What the relay adds to a round trip, in milliseconds [default: 1.25]
    #[arg(long, group = "line")]
    delay: Option<u32>,
    /// How long Java warms up, in seconds [default: 24]
    #[arg(long, group = "line")]
    warm_up: Option<u32>,
    /// Build nothing. Use this copy of dlock-bench-compare, and the peers of an earlier run
    #[arg(long, value_name = "PATH")]
    program: Option<PathBuf>,
    /// The number of rounds for each lock [default: 1; on loopback, 7, or 3 with --quick]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// Measure CPU costs instead: dlock alone with more workloads, without a network and with less durability. The
    /// options below imply this one
    #[arg(long, group = "on_loopback")]
    loopback: bool,
    /// Measure fewer workloads in shorter rounds
    #[arg(long, group = "on_loopback")]
    quick: bool,
    /// Measure only these groups
    #[arg(long, group = "on_loopback", value_delimiter = ',', value_parser = GROUPS)]
    only: Vec<String>,
    /// Compare dlock with another checkout of dlock, such as a git worktree of an older commit
    #[arg(long, group = "on_loopback", value_name = "PATH")]
    against: Option<PathBuf>,
}

pub(crate) fn bench(options: &Bench) -> TaskResult {
    let folder = root().join("target/bench");
    std::fs::create_dir_all(&folder).map_err(at(&folder))?;
    let Bench { loopback, quick, only, against, .. } = options;
    if options.width {
        width(options, &folder)
    } else if *loopback || *quick || !only.is_empty() || against.is_some() {
        loopback::bench(options, &folder)
    } else {
        network::bench(options, &folder)
    }
}

/// Runs the command's benchmark `width`, which starts its own servers.
fn width(options: &Bench, folder: &Path) -> TaskResult {
    let named: Vec<&str> = options.stores.iter().map(String::as_str).collect();
    let stores = if named.is_empty() { MAIN_STORES } else { &named };
    let rows =
        stores.iter().map(|store| loopback::row(store).ok_or(format!("--width needs a server; {store} has none")));
    let rows = rows.collect::<Result<Vec<_>, _>>()?;
    let programs = rows.iter().flat_map(|row| row.programs).copied();
    provide_all(&programs.chain(["protoc", "libfaketimeMT.so.1", "python3"]).collect::<Vec<_>>())?;
    let mut bench = cargo(&["bench", "--locked", "-p", "dlock-cli", "--features", "full", "--bench", "width", "--"]);
    run(bench.args(rows.iter().map(|row| row.name)).envs(AWS_VARIABLES).env("PYTHONPATH", python_package(folder)?))
}

/// Builds the checkout's Python package, and returns the folder that contains it.
fn python_package(folder: &Path) -> TaskResult<PathBuf> {
    run(&mut cargo(&["build", "--release", "--locked", "-p", "dlock-python", "--lib", "--features", "all-stores"]))?;
    let parent = folder.join("python-package");
    let package = parent.join("dlocks");
    if package.exists() {
        std::fs::remove_dir_all(&package).map_err(at(&package))?;
    }
    std::fs::create_dir_all(&parent).map_err(at(&parent))?;
    run(Command::new("cp").arg("-R").arg(root().join("bindings/python/python/dlocks")).arg(&package))?;
    let module = root().join("target/release/libdlock_python.so");
    std::fs::copy(&module, package.join("_native.abi3.so")).map_err(at(&module))?;
    Ok(parent)
}

/// Builds the comparison of a checkout, and returns the path of the program.
fn build(checkout: &Path, stores: &[&str]) -> TaskResult<PathBuf> {
    // These stores share one build, because each other set of features would compile the dependencies again.
    let together = [MAIN_STORES, &["mariadb"]].concat();
    let needs_them = together.iter().any(|store| stores.contains(store));
    let selected = STORES.iter().filter(|(store, _)| stores.contains(store) || needs_them && together.contains(store));
    let features: BTreeSet<&str> = selected.map(|(_, feature)| *feature).collect();
    if features.contains("etcd") {
        provide_all(&["protoc"])?;
    }
    let mut build = cargo(&["build", "--release", "--locked", "--no-default-features", "--target-dir", "target/bench"]);
    build.args(["--features", &Vec::from_iter(features).join(",")]);
    run(build.arg("--manifest-path").arg(checkout.join("tools/bench/compare/Cargo.toml")))?;
    Ok(root().join("target/bench/release/dlock-bench-compare"))
}

fn first_line(program: &str, arguments: &[&str]) -> String {
    let text = output(Command::new(program).args(arguments).current_dir(root())).unwrap_or_default();
    text.lines().next().unwrap_or("unknown").trim().to_owned()
}

/// Describes the machine and the versions.
fn machine() -> Vec<String> {
    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    vec![
        format!("dlock at commit {}", first_line("git", &["describe", "--always", "--dirty"])),
        format!("{cores} cores, with servers and clients on the same machine"),
        first_line("rustc", &["--version"]),
        first_line("redis-server", &["--version"]),
        first_line(&program("etcd").unwrap_or_default().to_string_lossy(), &["--version"]),
        first_line("java", &["--version"]),
        first_line("psql", &["--version"]),
        first_line("mariadbd", &["--version"]),
        first_line(&program("mongod").unwrap_or_default().to_string_lossy(), &["--version"]),
    ]
}
