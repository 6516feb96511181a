//! The further server versions that `cargo xtask test --full` tests.

use super::pace::Pace;
use super::run::Job;
use super::workspace::Built;
use super::{Test, test_command};
use crate::install::{build_etcd_server, conda_in};
use crate::shell::{TaskResult, root};
use dlock_fixtures::program_variable;
use std::path::PathBuf;

struct Version {
    name: &'static str,
    /// The program that this server replaces. See [`program_variable`].
    replaces: &'static str,
    /// Installs the server, and returns the path of its program.
    install: fn() -> TaskResult<PathBuf>,
    /// The test programs that run once more with this server.
    tests: &'static [&'static str],
}

const VERSIONS: &[Version] = &[
    Version {
        name: "mysql-8.4",
        replaces: "mysqld",
        install: || conda(&["mysql-server=8.4.2", "mysql-client=8.4.2"], "mysqld"),
        tests: &["dlock-sql/mariadb", "dlock-sql/fence"],
    },
    Version {
        name: "postgres-18",
        replaces: "postgres",
        install: || conda(&["postgresql=18.6"], "postgres"),
        tests: &["dlock-sql/postgres", "dlock-sql/fence"],
    },
    Version {
        name: "etcd-3.6",
        replaces: "etcd",
        install: build_etcd_server,
        tests: &["dlock-etcd/conformance", "dlock-etcd/security"],
    },
];

/// Installs packages outside `target/conda`, so that the other tests don't find them.
fn conda(packages: &[&str], program: &str) -> TaskResult<PathBuf> {
    Ok(conda_in(&root().join("target/versions"), packages)?.join(program))
}

/// Installs the servers, and returns jobs such as `dlock-sql/mariadb@mysql-8.4`. Adds a server that can't be installed to `not_run`.
pub(super) fn jobs(built: &[Built], options: &Test, not_run: &mut Vec<String>) -> Vec<Job> {
    let mut jobs = Vec::new();
    for version in VERSIONS {
        let name = |built: &Built| format!("{}@{}", built.name, version.name);
        let is_selected =
            |built: &&Built| version.tests.contains(&built.name.as_str()) && options.selects(&name(built));
        let tests: Vec<_> = built.iter().filter(is_selected).collect();
        if tests.is_empty() {
            continue;
        }
        match (version.install)() {
            Err(why) => not_run.push(format!("{}: {why}", version.name)),
            Ok(server) => jobs.extend(tests.into_iter().map(|built| {
                let mut command = test_command(built, options);
                command.env(program_variable(version.replaces), &server);
                Job::new(&name(built), command, Pace::of(&built.name))
            })),
        }
    }
    jobs
}
