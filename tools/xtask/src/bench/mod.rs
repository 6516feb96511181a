//! `cargo xtask bench`: compares dlock with the stores' own client libraries and with other lock libraries.

mod loopback;
mod many_keys;
mod network;
mod peers;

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

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("on_loopback").multiple(true).conflicts_with_all(["holds", "clients", "many_keys"]))]
pub(crate) struct Bench {
    /// The stores to measure [default: postgres, mariadb, redis and mongodb; on loopback, all]
    #[arg(value_parser = STORES.iter().map(|(store, _)| *store).collect::<Vec<_>>())]
    stores: Vec<String>,
    /// How long a client holds the lock, in milliseconds
    #[arg(long, value_delimiter = ',', default_value = "0,5,50")]
    holds: Vec<u64>,
    /// The numbers of clients that compete for one key
    #[arg(long, value_delimiter = ',', default_value = "2,16,160", value_parser = clap::value_parser!(u32).range(2..))]
    clients: Vec<u32>,
    /// Measure a key per order instead of one key
    #[arg(long, conflicts_with_all = ["holds", "clients"])]
    many_keys: bool,
    /// The number of rounds for each lock [default: 1; on loopback, 7, or 3 with --quick]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// Measure CPU costs instead: more workloads and locks, without a network and with less durability. The options below imply this one
    #[arg(long, group = "on_loopback")]
    loopback: bool,
    /// Measure fewer workloads in shorter rounds
    #[arg(long, group = "on_loopback")]
    quick: bool,
    /// Measure only these groups
    #[arg(long, group = "on_loopback", value_delimiter = ',', value_parser = GROUPS)]
    only: Vec<String>,
    /// Skip the lock libraries that take long to build: distributed-lock, and those in other languages
    #[arg(long, group = "on_loopback")]
    no_peers: bool,
    /// Measure only dlock, and compare it with another checkout of dlock, such as a git worktree of an older commit
    #[arg(long, group = "on_loopback", value_name = "PATH")]
    against: Option<PathBuf>,
}

pub(crate) fn bench(options: &Bench) -> TaskResult {
    let folder = root().join("target/bench");
    std::fs::create_dir_all(&folder).map_err(at(&folder))?;
    let Bench { loopback, quick, only, no_peers, against, .. } = options;
    if *loopback || *quick || !only.is_empty() || *no_peers || against.is_some() {
        loopback::bench(options, &folder)
    } else {
        network::bench(options, &folder)
    }
}

/// Builds the comparison of a checkout, and returns the path of the program.
fn build(checkout: &Path, stores: &[&str], with_peers: bool) -> TaskResult<PathBuf> {
    // These stores share one build, because each other set of features would compile the dependencies again.
    let together = network::STORES.map(|(store, _)| store);
    let needs_them = together.iter().any(|store| stores.contains(store));
    let selected = STORES.iter().filter(|(store, _)| stores.contains(store) || needs_them && together.contains(store));
    let mut features: BTreeSet<&str> = selected.map(|(_, feature)| *feature).collect();
    features.extend((with_peers && stores.contains(&"redis")).then_some("distributed-lock"));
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
        first_line("psql", &["--version"]),
        first_line("mariadbd", &["--version"]),
        first_line(&program("mongod").unwrap_or_default().to_string_lossy(), &["--version"]),
    ]
}
