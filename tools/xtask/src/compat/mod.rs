//! `cargo xtask compat`: runs the `dlock` command of the last release beside that of the checkout, on real servers.

mod checks;
mod client;
mod crontab;
mod jobs;
mod many_ids;
mod moves;
mod notes;
mod overlap;
mod parked;
mod permits;
mod spawned;
mod steps;

use crate::install::{build_programs, built_program, provide_all};
use crate::last_release::{COMMIT, LastRelease};
use crate::package::build_folder;
use crate::shell::{TaskResult, at, interrupted, run};
use checks::Needs;
use client::Client;
use dlock_fixtures::{RedisOptions, RedisServer, Store, TestServer};
use std::path::{Path, PathBuf};

/// A Redis that evicts keys with an expiry when its memory is full, as most hosted ones do.
const EVICTING_REDIS: &str = "redis-volatile-lru";

#[derive(Debug, clap::Args)]
pub(crate) struct Compat {
    /// The stores to test: those of `cargo xtask servers`, local, or redis-volatile-lru
    #[arg(default_values = ["local", "redis", "postgres", "mariadb", "etcd", "zk", "dynamo", "mongo"])]
    stores: Vec<String>,
    /// Use this `dlock` command of the last release, and PATH-replica, instead of building them
    #[arg(long, value_name = "PATH")]
    old: Option<PathBuf>,
    /// Use this `dlock` command of the checkout, and PATH-replica, instead of building them
    #[arg(long, value_name = "PATH")]
    new: Option<PathBuf>,
}

pub(crate) fn compat(options: &Compat) -> TaskResult {
    provide_programs(options)?;
    let old = options.old.clone().map_or_else(build_last_release, Ok)?;
    let new = options.new.clone().map_or_else(build_checkout, Ok)?;
    let mut failed = Vec::new();
    for name in &options.stores {
        failed.extend(check_store(name, &old, &new)?);
    }
    if !failed.is_empty() {
        return Err(format!("the checkout and {COMMIT} disagree:\n  {}", failed.join("\n  ")));
    }
    println!("the checkout and {COMMIT} work together on {}", options.stores.join(", "));
    Ok(())
}

/// With both commands given, a server that exists is not built again.
fn provide_programs(options: &Compat) -> TaskResult {
    let mut programs: Vec<&str> = Vec::new();
    for name in
        options.stores.iter().flat_map(|name| [name.as_str(), second_store(name)]).filter(|name| *name != "local")
    {
        programs.extend(Store::named(if name == EVICTING_REDIS { "redis" } else { name })?.programs);
    }
    if options.old.is_some() && options.new.is_some() {
        programs.retain(|name| dlock_fixtures::program(name).is_none());
    } else {
        programs.push("protoc");
    }
    provide_all(&programs)
}

/// The store to which the last check moves. Neither Consul nor ZooKeeper can park a lock.
fn second_store(name: &str) -> &str {
    if name == "consul" { "zk" } else { name }
}

/// Returns a store's server and its URL. `local:` has no server, and uses `file`.
fn start(name: &str, file: &Path) -> TaskResult<(Option<Box<dyn TestServer>>, String)> {
    match name {
        "local" => Ok((None, format!("local:{}", file.display()))),
        EVICTING_REDIS => {
            let settings = ["--maxmemory", "100mb", "--maxmemory-policy", "volatile-lru"];
            let options = RedisOptions { persistent: true, ..RedisOptions::default() }.with_settings(&settings);
            let server = RedisServer::start_with(&options);
            let url = server.url();
            Ok((Some(Box::new(server)), url))
        }
        _ => {
            let (server, url) = Store::named(name)?.start();
            Ok((Some(server), url))
        }
    }
}

/// Runs all checks on one store. Returns the names of those that have failed.
fn check_store(name: &str, old: &Path, new: &Path) -> TaskResult<Vec<String>> {
    let folder = tempfile::tempdir().map_err(|error| error.to_string())?;
    let (_server, url) = start(name, &folder.path().join("locks.db"))?;
    let old = Client::new("old", old, &url, folder.path());
    let new = Client::new("new", new, &url, folder.path());
    let mut failed = Vec::new();
    let mut report = |what: String, result| match result {
        Ok(()) => println!("ok      {what}"),
        Err(why) => {
            println!("FAILED  {what}: {why}");
            failed.push(what);
        }
    };
    // The old command comes first, so the new one opens what the old one has set up.
    let can_park = checks::can_park(&old)?;
    for (one, other) in [(&old, &new), (&new, &old)] {
        for (check, needs, run_check) in checks::CHECKS {
            if interrupted() {
                return Err("interrupted".to_owned());
            }
            let what = format!("{name}: {check} ({} first)", one.name);
            if *needs == Needs::Parking && !can_park {
                println!("n/a     {what}: the store parks no locks");
                continue;
            }
            report(what, run_check(one, other, &format!("{check}-{}", one.name).replace(' ', "-")));
        }
    }
    let second = second_store(name);
    let (_second_server, second_url) = start(second, &folder.path().join("second.db"))?;
    let what = format!("{name}: the last release sees a switch to a second store ({second})");
    report(what, moves::to_a_second_server(&new, &old, &second_url));
    Ok(failed)
}

fn build_checkout() -> TaskResult<PathBuf> {
    build_programs()?;
    Ok(built_program("dlock")?.get_program().into())
}

/// Builds the command of the last release, and returns its path. The build reuses the dependencies that were compiled
/// for the checkout's tests.
fn build_last_release() -> TaskResult<PathBuf> {
    let release = LastRelease::unpack()?;
    // Both releases run the checkout's program.
    let replica = release.sources.join("tools/xtask/src/bin/replica.rs");
    std::fs::write(&replica, include_str!("../bin/replica.rs")).map_err(at(&replica))?;
    let build = ["build", "--quiet", "--locked", "--profile=test", "--workspace", "--all-features"];
    // With an example, the dependencies have the same features as in the tests.
    let programs = ["--bin=dlock", "--bin=dlock-replica", "--example=quickstart"];
    run(release.cargo(&build, &build_folder()?).args(programs))?;
    Ok(release.folder.join("debug/dlock"))
}
