//! `cargo xtask compat`: runs the `dlock` command of an earlier commit beside that of the checkout, on real servers.

mod checks;
mod client;
mod crontab;
mod jobs;
mod moves;
mod notes;
mod overlap;
mod parked;
mod permits;
mod spawned;
mod steps;

use crate::install::{build_programs, built_program, provide_all};
use crate::package::target_folder;
use crate::shell::{TaskResult, at, cargo, interrupted, output, root, run};
use client::Client;
use dlock_fixtures::Store;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

#[derive(Debug, clap::Args)]
pub(crate) struct Compat {
    /// The earlier commit or tag
    commit: String,
    /// The stores to test
    #[arg(default_values = ["local", "redis", "postgres", "mariadb", "etcd", "zk", "mongo"])]
    stores: Vec<String>,
    /// Use this `dlock` command of the earlier commit, instead of building one. Spawned jobs need PATH-replica too
    #[arg(long, value_name = "PATH")]
    old: Option<PathBuf>,
    /// Use this `dlock` command of the checkout, instead of building one. Spawned jobs need PATH-replica too
    #[arg(long, value_name = "PATH")]
    new: Option<PathBuf>,
}

pub(crate) fn compat(options: &Compat) -> TaskResult {
    let with_server = options.stores.iter().filter(|name| *name != "local");
    let stores = with_server.map(|name| Store::named(name)).collect::<TaskResult<Vec<_>>>()?;
    provide_all(&stores.iter().flat_map(|store| store.programs).copied().chain(["protoc"]).collect::<Vec<_>>())?;
    let old = options.old.clone().map_or_else(|| build_earlier(&options.commit), Ok)?;
    let new = options.new.clone().map_or_else(build_checkout, Ok)?;
    let mut failed = Vec::new();
    let mut tested = Vec::new();
    for name in &options.stores {
        if name == "mongo" && !output(Command::new(&old).arg("--help"))?.contains("mongodb://") {
            println!("n/a     {name}: the earlier release lacks this store");
            continue;
        }
        tested.push(name.as_str());
        let folder = tempfile::tempdir().map_err(|error| error.to_string())?;
        let started = stores.iter().find(|store| store.name == name).map(|store| store.start());
        let file = || format!("local:{}", folder.path().join("locks.db").display());
        let url = started.as_ref().map_or_else(file, |(_, url)| url.clone());
        let old = Client::new("old", &old, &url, folder.path());
        let new = Client::new("new", &new, &url, folder.path());
        // The old command comes first, so the new one opens what the old one has set up.
        for (one, other) in [(&old, &new), (&new, &old)] {
            for (check, needs, run_check) in checks::CHECKS {
                if interrupted() {
                    return Err("interrupted".to_owned());
                }
                let what = format!("{name}: {check} ({} first)", one.name);
                if let Some(lack) = needs.lack(&old)? {
                    println!("n/a     {what}: {lack}");
                    continue;
                }
                match run_check(one, other, &format!("{check}-{}", one.name).replace(' ', "-")) {
                    Ok(()) => println!("ok      {what}"),
                    Err(why) => {
                        println!("FAILED  {what}: {why}");
                        failed.push(what);
                    }
                }
            }
        }
    }
    if !failed.is_empty() {
        return Err(format!("the checkout and {} disagree:\n  {}", options.commit, failed.join("\n  ")));
    }
    println!("the checkout and {} work together on {}", options.commit, tested.join(", "));
    Ok(())
}

fn build_checkout() -> TaskResult<PathBuf> {
    build_programs()?;
    Ok(built_program("dlock")?.get_program().into())
}

/// Builds the command of a commit, and returns its path. The build reuses the dependencies that were compiled for the
/// checkout's tests.
fn build_earlier(commit: &str) -> TaskResult<PathBuf> {
    let git = |arguments: &[&str]| output(Command::new("git").args(arguments).current_dir(root()));
    let hash = git(&["rev-parse", "--verify", "--short", "--end-of-options", &format!("{commit}^{{commit}}")])?;
    let folder = root().join("target/compat").join(hash.trim());
    let sources = folder.join("sources");
    let archive = folder.join("sources.tar");
    std::fs::create_dir_all(&sources).map_err(at(&sources))?;
    git(&["archive", "--output", &archive.to_string_lossy(), hash.trim()])?;
    run(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&sources))?;
    // Cargo keeps a workspace's own crates apart for each wrapper. Without one, it would take the checkout's crates for
    // the commit's.
    let wrapper = folder.join("rustc-wrapper");
    std::fs::write(&wrapper, "#!/bin/sh\nexec \"$@\"\n").map_err(at(&wrapper))?;
    std::fs::set_permissions(&wrapper, PermissionsExt::from_mode(0o755)).map_err(at(&wrapper))?;
    let mut build = cargo(&["build", "--quiet", "--locked", "--profile=test", "--workspace", "--all-features"]);
    // With an example, the dependencies have the same features as in the tests.
    build.args(["--bin=dlock", "--example=quickstart"]);
    if sources.join("dlock-core/src/jobs/spawn.rs").exists() {
        // Both releases run the checkout's program. Release 5 has spawned jobs, but no program for them.
        let name = if sources.join("tools/xtask/src/bin/replica.rs").exists() { "replica" } else { "dlock-replica" };
        let replica = sources.join(format!("tools/xtask/src/bin/{name}.rs"));
        std::fs::write(&replica, include_str!("../bin/replica.rs")).map_err(at(&replica))?;
        build.arg("--bin=dlock-replica");
    }
    build.env("RUSTC_WORKSPACE_WRAPPER", wrapper).env("CARGO_BUILD_BUILD_DIR", target_folder()?);
    run(build.arg("--target-dir").arg(&folder).current_dir(sources))?;
    Ok(folder.join("debug/dlock"))
}
