//! `cargo xtask test`: runs tests, doctests and examples with real servers.

mod depth;
mod log;
mod plain;
mod run;
mod summary;
mod versions;
mod weight;
mod workspace;

use crate::install::{WITH_HELPERS, WRAPPERS, go, programs_of, provide};
use crate::package::target_folder;
use crate::shell::{TaskResult, cargo, path_with, root, xtask};
use depth::Depth;
use dlock_fixtures::{Store, program};
use run::{Job, Runner};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use workspace::{Built, Kind, Workspace};

#[derive(Debug, clap::Args)]
pub(crate) struct Test {
    /// Only run the programs whose name begins with one of these, such as dlock-redis/conformance
    names: Vec<String>,
    /// Only install, build and run what these packages need
    #[arg(short, long)]
    package: Vec<String>,
    /// Leave out this package, such as dlock-core, or this program, such as dlock-conformance/memory
    #[arg(long, value_name = "NAME")]
    exclude: Vec<String>,
    /// Also run the long tests, further server versions, and the chaos tests of every store
    #[arg(long)]
    full: bool,
    /// Leave out what plain `cargo test` runs
    #[arg(long, conflicts_with = "full")]
    after_cargo_test: bool,
    /// Also check the Python package, which may install Debian packages as root
    #[arg(long, conflicts_with = "package")]
    python: bool,
    /// Install system packages without asking
    #[arg(short, long)]
    yes: bool,
    /// Don't repeat a test that was too slow
    #[arg(long)]
    strict: bool,
    /// Stop a program after this many seconds [default: 900, or 2400 with --full]
    #[arg(long, value_name = "SECONDS")]
    limit: Option<u64>,
}

/// The example that runs once for each store.
const EXAMPLE_FOR_EACH_STORE: &str = "config_swap";
/// How many tests of a program run at the same time. This can exceed the number of CPUs, because most tests spend their
/// time waiting.
const TEST_THREADS: &str = "4";
/// This case needs whole CPUs for its time limit, and takes them from the other programs. So it runs only at the full
/// level.
const CROWD: &str = "hundreds_of_waiters_get_the_lock";
/// These tests need a whole core for their renewals.
const MANY_LEASES: &str = "ten_thousand_leases";
/// The stores whose own Go clients run next to dlock at the full level.
const HAVE_GO_CLIENTS: [&str; 3] = ["consul", "etcd", "kube"];
/// The simulation of whole clients, and the variable with the number of its seeds.
const SIMULATION: &str = "simulation::clients";
const SEEDS: &str = "DLOCK_SIMULATION_SEEDS";
/// Keeps the conformance suite from repeating a case.
const STRICT: &str = "DLOCK_CONFORMANCE_STRICT";
/// Selects one of the deployments on which the suite of Redis runs.
const REDIS_ONLY: &str = "DLOCK_REDIS_TEST_ONLY";
/// Selects a part of the tests of MongoDB.
const MONGO_ONLY: &str = "DLOCK_MONGO_TEST_ONLY";

impl Test {
    fn selects(&self, name: &str) -> bool {
        let is_excluded = |excluded: &String| name == excluded || name.starts_with(&format!("{excluded}/"));
        let is_named = self.names.is_empty() || self.names.iter().any(|start| name.starts_with(start));
        is_named && !self.exclude.iter().any(is_excluded)
    }

    /// Whether any program of this package may run.
    fn selects_package(&self, package: &str) -> bool {
        let folder = format!("{package}/");
        let is_named = self.selects(&folder) || self.names.iter().any(|name| name.starts_with(&folder));
        is_named && (self.package.is_empty() || self.package.iter().any(|name| name == package))
    }

    /// Returns the stores whose servers the selected packages start.
    fn stores(&self) -> Vec<&'static Store> {
        let selects_any = |packages: &[&str]| packages.iter().any(|package| self.selects_package(package));
        let is_used = |store: &&Store| {
            selects_any(&[store.package, "dlocks", "dlock-cli", "dlock-cloud-tests", "dlock-fixtures"])
                || store.name == "redis" && selects_any(&["dlock-chaos", "dlock-conformance", "short-backend"])
                || ["redis", "postgres"].contains(&store.name) && selects_any(&["dlock-web-service"])
                || ["redis", "etcd", "zk", "dynamo"].contains(&store.name) && selects_any(&["counter"])
                || store.name == "etcd" && selects_any(&["dlock-conformance"])
        };
        Store::each().filter(is_used).collect()
    }
}

pub(crate) fn test(mut options: Test) -> TaskResult {
    let start = Instant::now();
    let mut already_run = BTreeMap::new();
    if options.after_cargo_test {
        options.exclude.extend(plain::WHOLE.map(str::to_owned));
        already_run = plain::tests_of_the_command()?;
    }
    let options = &options;
    let workspace = Workspace::read(options)?;
    let stores = options.stores();
    let mut programs = programs_of(stores.iter().copied());
    programs.extend(workspace.needs_protoc().then_some("protoc"));
    programs.extend((options.full && stores.iter().any(|store| HAVE_GO_CLIENTS.contains(&store.name))).then_some("go"));
    programs.extend((options.full && options.selects_package("dlock-redis")).then_some("valkey-server"));
    if options.selects_package("dlock-cli") {
        programs.extend(WRAPPERS);
    }
    if options.full && options.selects_package("dlock-cli") {
        programs.extend(["prometheus", "promtool"]);
        programs.extend(WITH_HELPERS);
    }
    let missing = provide(&programs, options.yes)?;
    let selection = workspace.select(!missing.contains(&"protoc"), programs.contains(&"firestore-server"));
    let built = selection.build(options)?;

    let mut jobs: Vec<_> = built.iter().flat_map(|built| jobs_of(built, options, &missing)).collect();
    jobs.extend(selection.doctests().map(|doctests| Job::new("doctests", doctests)));
    if options.python {
        let mut check = Command::new(root().join("bindings/python/check"));
        check.arg("--built");
        jobs.push(Job::new("dlock-python/check", check));
    }
    let mut not_run =
        selection.left_out.iter().map(|package| format!("the package {package}: it needs protoc")).collect();
    jobs.extend(versions::jobs(&built, options, &mut not_run));
    if options.full {
        jobs.extend(further_jobs(options, &missing));
    }
    jobs.retain(|job| options.selects(&job.name));
    if jobs.is_empty() && not_run.is_empty() {
        return Err(format!("no test program's name begins with {:?}; a name is PACKAGE/PROGRAM", options.names));
    }
    let environment = environment(options)?;
    let templates = tempfile::tempdir().map_err(|error| format!("can't create a temporary folder: {error}"))?;
    for job in &mut jobs {
        job.command.envs(environment.iter().cloned()).env("DLOCK_TEST_TEMPLATES", templates.path());
        // The test servers don't need the authorities of this machine, which each new client would parse.
        job.command.env_remove("AWS_CA_BUNDLE");
        for test in already_run.get(&job.name).into_iter().flatten() {
            job.with_exact_names().arg(format!("--skip={test}"));
        }
        // The suite's unit tests check that it repeats a late case.
        if options.strict && job.name != "dlock-conformance/unit" {
            job.command.env(STRICT, "1");
        }
    }
    let limit = Duration::from_secs(options.limit.unwrap_or(if options.full { 2_400 } else { 900 }));
    let preparation = start.elapsed();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let runner = Runner { logs: root().join("target/test-logs"), limit, is_strict: options.strict, cores };
    let results = runner.run(jobs)?;
    println!(
        "\nInstalling and building took {preparation:.0?}, and the tests took {:.0?}.",
        start.elapsed() - preparation
    );
    summary::print(&results, &stores, &missing, &not_run)
}

/// Returns the jobs that run a test program.
fn test_jobs(built: &Built, options: &Test) -> Vec<Job> {
    let job = |suffix: &str| Job::new(&format!("{}{suffix}", built.name), test_command(built, options));
    match built.name.as_str() {
        // This is a copy of dlock-conformance/memory.
        "dlock-plain-tests/memory" => Vec::new(),
        "dlock-core/unit" => {
            let mut search = job("/simulation");
            search.command.arg(SIMULATION).env(SEEDS, std::env::var_os(SEEDS).unwrap_or_else(|| "300".into()));
            let mut others = job("");
            others.command.arg(format!("--skip={SIMULATION}"));
            vec![others, search]
        }
        // Many flaws show as a wait of 30 s, which a repetition would double.
        "dlock-conformance/broken_backends" if !options.full => {
            let mut once = job("");
            once.command.env(STRICT, "1");
            vec![once]
        }
        "dlock-mongo/conformance" if !options.full && std::env::var_os(MONGO_ONLY).is_none() => {
            let [mut suite, mut own] = ["", "/own"].map(job);
            suite.command.env(MONGO_ONLY, "replica-set");
            own.command.env(MONGO_ONLY, "own");
            vec![suite, own]
        }
        // A cluster runs the same script as one server, so it leaves out the cases that wait.
        "dlock-redis/conformance" if !options.full && std::env::var_os(REDIS_ONLY).is_none() => {
            let [mut single, mut cluster] = ["", "/cluster"].map(job);
            single.command.env(REDIS_ONLY, "single");
            cluster.command.env(REDIS_ONLY, "cluster").env("DLOCK_CONFORMANCE_QUICK", "1");
            vec![single, cluster]
        }
        // Waiting scopes search for deadlocks at intervals, so their statements would grow with the load.
        "dlock-sql/statements" if options.full => {
            let mut alone = job("").alone();
            alone.command.arg("--test-threads=1");
            vec![alone]
        }
        "dlock-sql/store" if options.full => {
            let (mut others, mut alone) = (job(""), job("/many-leases").alone());
            others.command.arg(format!("--skip={MANY_LEASES}"));
            alone.command.arg(MANY_LEASES);
            vec![others, alone]
        }
        // Together, the parts would come close to the time limit. A crowd needs a whole core for its default timeouts.
        "dlocks/patterns" if options.full => {
            let (mut others, mut shards, mut crowds) = (job(""), job("/shards"), job("/crowds").alone());
            others.command.args(["--skip=shards::", "--skip=bursts::", "--skip=standbys::"]);
            shards.command.arg("shards::");
            crowds.command.args(["bursts::", "standbys::", "--test-threads=1"]);
            vec![others, shards, crowds]
        }
        _ => vec![job("")],
    }
}

fn jobs_of(built: &Built, options: &Test, missing: &[&str]) -> Vec<Job> {
    let Built { name, kind, path, .. } = built;
    if *kind == Kind::Test {
        return test_jobs(built, options);
    }
    let example = |name: &str, mut command: Command| {
        command.current_dir(root());
        Job::new(name, command)
    };
    if !name.ends_with(EXAMPLE_FOR_EACH_STORE) {
        return vec![example(name, Command::new(path))];
    }
    let file = format!("local:{}", root().join("target/config-swap.db").display());
    let without_server = [("memory", "memory:".to_owned()), ("local", file)].map(|(store, url)| {
        let mut job = example(&format!("{name}/{store}"), Command::new(path));
        job.command.env("DLOCK_URL", url);
        job
    });
    let with_server = Store::each().filter(|store| is_available(store, missing)).map(|store| {
        let mut command = xtask(&["servers", "--no-install", store.name, "--"]);
        command.arg(path);
        example(&format!("{name}/{}", store.name), command)
    });
    without_server.into_iter().chain(with_server).collect()
}

fn is_available(store: &Store, missing: &[&str]) -> bool {
    !store.programs.iter().any(|name| missing.contains(name))
}

fn test_command(built: &Built, options: &Test) -> Command {
    let mut command = Command::new(&built.path);
    command.current_dir(&built.folder).env("CARGO_MANIFEST_DIR", &built.folder);
    command.arg(if options.full { "--include-ignored".to_owned() } else { format!("--skip={CROWD}") });
    let depth = if options.full { Depth::Whole } else { Depth::of(&built.name) };
    depth.apply(&mut command);
    command
}

/// Returns the jobs of the full level that compile the dependencies once more, and the chaos tests.
fn further_jobs(options: &Test, missing: &[&str]) -> Vec<Job> {
    // `cargo xtask package` uses the same folder.
    let cargo_test =
        |arguments: &[&str]| cargo(&[&["test", "--target-dir", "target/packages-build"], arguments].concat());
    let mut jobs = Vec::new();
    if options.selects_package("dlocks") {
        // Some tests check the error for a store whose feature is disabled.
        let without_features = cargo_test(&["-p", "dlocks", "--no-default-features"]);
        jobs.push(Job::new("dlocks/without-features", without_features).alone());
        let outside = cargo_test(&["--manifest-path", "examples/outside-backend/Cargo.toml"]);
        jobs.push(Job::new("dlocks/outside-backend", outside).alone());
    }
    if options.selects_package("dlock-sql") && !missing.contains(&"postgres") {
        let drivers = cargo_test(&["--locked", "--manifest-path", "examples/fence-drivers/Cargo.toml"]);
        jobs.push(Job::new("dlock-sql/fence-drivers", drivers).alone());
    }
    if options.selects_package("dlock-chaos") && !missing.contains(&"protoc") {
        let mut faults = xtask(&["faults", "--minutes", "1", "local"]);
        let stores = dlock_fixtures::STORES.iter().filter(|store| is_available(store, missing));
        faults.args(stores.filter(|store| store.name != "etcd-3" || go().is_ok()).map(|store| store.name));
        jobs.push(Job::new("dlock-chaos/every-store", faults).alone());
    }
    jobs
}

/// Returns the environment variables of all test programs.
fn environment(options: &Test) -> TaskResult<Vec<(&'static str, std::ffi::OsString)>> {
    // Some tests start these programs by name.
    let go = go().ok().filter(|_| options.full).map(|go| go.get_program().into());
    let tools: Vec<_> = ["redis-cli", "etcdctl"].into_iter().filter_map(program).chain(go).collect();
    Ok(vec![
        ("PATH", path_with(tools.iter().map(AsRef::as_ref).filter_map(Path::parent))),
        ("RUST_TEST_THREADS", TEST_THREADS.into()),
        // A backtrace for each error value would slow the tests down.
        ("RUST_LIB_BACKTRACE", "0".into()),
        // The servers in Go collect their garbage less often.
        ("GOGC", "400".into()),
        ("DLOCK_TEST_REQUIRE", "1".into()),
        ("DLOCK_TEST_FULL", if options.full { "1" } else { "0" }.into()),
        ("DLOCK_TEST_FIRESTORE_SERVER", target_folder()?.join("debug/firestore-server").into()),
    ])
}
