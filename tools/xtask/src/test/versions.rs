//! The further server versions that `cargo xtask test` tests, most of them only with `--full`.

use super::run::Job;
use super::workspace::Built;
use super::{Test, test_command};
use crate::install::{build_etcd_server, conda_in, install_zookeeper_server};
use crate::shell::{TaskResult, root};
use dlock_fixtures::program_variable;
use std::path::PathBuf;

struct Version {
    name: &'static str,
    /// The program that this server replaces. See [`program_variable`].
    replaces: &'static str,
    /// Installs the server, and returns the path of its program.
    install: fn() -> TaskResult<PathBuf>,
    /// The test programs that run once more with this server at the full level.
    full: &'static [(&'static str, Part)],
    /// The same for the short level.
    short: &'static [(&'static str, Part)],
}

enum Part {
    Whole,
    /// These groups of the conformance suite.
    Groups(&'static str),
    Tests(&'static [&'static str]),
}

impl Version {
    /// The job that runs this program with the server, if it runs at this level.
    fn job(&self, built: &Built, options: &Test) -> Option<Job> {
        let programs = if options.full { self.full } else { self.short };
        let (_, part) = programs.iter().find(|(name, _)| *name == built.name)?;
        let mut command = test_command(built, options);
        match part {
            Part::Whole => &mut command,
            Part::Groups(groups) => command.env("DLOCK_CONFORMANCE_GROUPS", groups),
            Part::Tests(tests) => command.args(*tests),
        };
        let name = format!("{}@{}", built.name, self.name);
        options.selects(&name).then(|| Job::new(&name, command))
    }
}

const VERSIONS: &[Version] = &[
    Version {
        name: "mysql-8.4",
        replaces: "mysqld",
        install: || conda(&["mysql-server=8.4.2", "mysql-client=8.4.2"], "mysqld"),
        full: &[
            ("dlock-sql/mariadb", Part::Whole),
            ("dlock-sql/fence", Part::Whole),
            ("dlock-sql/waiting", Part::Whole),
            ("dlock-sql/list", Part::Whole),
            ("dlock-sql/backlog", Part::Whole),
            ("dlock-sql/store", Part::Tests(&["index::", "locked_rows::", "notes::", "shared_pool::"])),
        ],
        short: &[
            ("dlock-sql/mariadb", Part::Groups("harness,basics,exclusion,record_store,notes")),
            ("dlock-sql/backlog", Part::Tests(&["requests_that_gather_share_a_statement"])),
            (
                "dlock-sql/waiting",
                Part::Tests(&[
                    "the_server_orders_the_waiters_and_each_needs_one_connection",
                    "two_looping_clients_keep_their_order_without_a_warning",
                ]),
            ),
        ],
    },
    Version {
        name: "postgres-18",
        replaces: "postgres",
        install: || conda(&["postgresql=18.6"], "postgres"),
        full: &[("dlock-sql/postgres", Part::Whole), ("dlock-sql/fence", Part::Whole)],
        short: &[],
    },
    Version {
        name: "etcd-3.6",
        replaces: "etcd",
        install: build_etcd_server,
        full: &[
            ("dlock-etcd/conformance", Part::Whole),
            ("dlock-etcd/security", Part::Whole),
            ("dlock-cli/default_servers", Part::Tests(&["etcd::"])),
        ],
        short: &[],
    },
    Version {
        name: "redis-8",
        replaces: "redis-server",
        install: || conda(&["redis-server=8.8.0"], "redis-server"),
        full: &[
            ("dlock-redis/conformance", Part::Whole),
            ("dlock-redis/deployments", Part::Whole),
            ("dlock-redis/store", Part::Whole),
            ("dlock-cli/default_servers", Part::Tests(&["redis::"])),
        ],
        short: &[("dlock-redis/deployments", Part::Tests(&["subscription::"]))],
    },
    Version {
        name: "zookeeper-3.9",
        replaces: "zookeeper.jar",
        install: install_zookeeper_server,
        full: &[
            ("dlock-zk/conformance", Part::Whole),
            ("dlock-zk/store", Part::Whole),
            ("dlock-cli/default_servers", Part::Tests(&["zookeeper::"])),
        ],
        short: &[],
    },
];

/// Installs packages outside `target/conda`, so that the other tests don't find them.
fn conda(packages: &[&str], program: &str) -> TaskResult<PathBuf> {
    Ok(conda_in(&root().join("target/versions"), packages)?.join(program))
}

/// Installs the servers, and returns jobs such as `dlock-sql/mariadb@mysql-8.4`. Adds a server that can't be installed
/// to `not_run`.
pub(super) fn jobs(built: &[Built], options: &Test, not_run: &mut Vec<String>) -> Vec<Job> {
    let mut jobs = Vec::new();
    for version in VERSIONS {
        let mut own: Vec<_> = built.iter().filter_map(|built| version.job(built, options)).collect();
        if own.is_empty() {
            continue;
        }
        match (version.install)() {
            Err(why) => not_run.push(format!("{}: {why}", version.name)),
            Ok(server) => {
                for job in &mut own {
                    job.command.env(program_variable(version.replaces), &server);
                }
                jobs.append(&mut own);
            }
        }
    }
    jobs
}
