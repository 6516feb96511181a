//! Measures dlock with many workloads on loopback, where CPU time decides.

use super::{AWS_VARIABLES, Bench, STORES, build, machine};
use crate::install::provide_all;
use crate::shell::{TaskResult, at, root, run};
use dlock_bench::{NotRun, Report};
use dlock_fixtures::{PostgresServer, Store, TestServer, with_data_on_disk, with_parameters};
use std::path::Path;
use std::process::Command;

/// The stores whose servers write to a disk. The others keep their data in memory if there is room.
const ON_DISK: [&str; 5] = ["etcd", "zookeeper", "postgres", "mariadb", "mongodb"];

/// Returns the row of a store in the table of test servers, unless the store has no server.
pub(super) fn row(store: &str) -> Option<&'static Store> {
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
            Box::new(PostgresServer::start_with(&["shared_preload_libraries=pg_stat_statements"], None))
        }
        (_, Some(row)) => row.start().0,
    };
    let needs_set_up = ["dynamodb", "postgres", "mariadb", "nats"].contains(&store);
    let url = with_parameters(&server.url(), if needs_set_up { "create=true" } else { "" });
    (Some(server), url)
}

pub(super) fn bench(options: &Bench, folder: &Path) -> TaskResult {
    let all = || STORES.iter().map(|(store, _)| *store).collect();
    let stores: Vec<&str> =
        if options.stores.is_empty() { all() } else { options.stores.iter().map(String::as_str).collect() };
    let servers = stores.iter().filter_map(|store| row(store)).flat_map(|row| row.programs).copied();
    provide_all(&servers.collect::<Vec<_>>())?;
    let other_program = folder.join("dlock-of-other-checkout");
    if let Some(checkout) = &options.against {
        // Copy the program, because the next build replaces it.
        std::fs::copy(build(checkout, &stores)?, &other_program).map_err(at(&other_program))?;
    }
    let program = build(&root(), &stores)?;
    let mut report = Report { notes: environment(options), ..Report::default() };
    for store in stores {
        let (_server, url) = if ON_DISK.contains(&store) { with_data_on_disk(|| start(store)) } else { start(store) };
        let json = folder.join(format!("{store}.json"));
        let mut compare = Command::new(&program);
        compare.args(["compare", store, &url]).arg("--json").arg(&json);
        compare.envs(AWS_VARIABLES);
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
            Err(why) => report.not_run.push(NotRun { store: store.to_owned(), what: "all workloads".to_owned(), why }),
        }
    }
    write_report(&report, folder)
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
    let (rounds, length) = if options.quick { (3, "0.3 s") } else { (7, "2 s") };
    let rounds = options.rounds.unwrap_or(rounds);
    let mut notes = machine();
    notes.push(format!("{rounds} rounds of {length}"));
    notes.push(
        "durability: Redis without persistence, PostgreSQL with fsync=off, MariaDB with \
         innodb_flush_log_at_trx_commit=2, MongoDB with w=majority and its journal"
            .to_owned(),
    );
    notes
}
