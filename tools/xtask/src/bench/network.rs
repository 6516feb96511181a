//! Runs the benchmarks that have a durable server behind a network, and reports on separate clients that compete for one key.

use super::{Bench, build, machine, many_keys};
use crate::install::provide_all;
use crate::shell::{TaskResult, at, interrupted, root, run};
use dlock_bench::contention::{self, Comparison};
use dlock_bench::time_text;
use dlock_fixtures::{
    MariaDbServer, MongoServer, PostgresServer, RedisOptions, RedisServer, TestServer, with_data_on_disk,
    with_parameters,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::Value;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

/// The stores, and their server programs.
pub(super) const STORES: [(&str, &str); 4] =
    [("postgres", "postgres"), ("mariadb", "mariadbd"), ("redis", "redis-server"), ("mongodb", "mongod")];

pub(super) fn bench(options: &Bench, folder: &Path) -> TaskResult {
    if let Some(other) = options.stores.iter().find(|name| STORES.iter().all(|(store, _)| store != name)) {
        return Err(format!("{other} is measured only on loopback; add --loopback"));
    }
    let is_selected = |store: &str| options.stores.is_empty() || options.stores.iter().any(|name| name == store);
    let (stores, servers): (Vec<_>, Vec<_>) = STORES.into_iter().filter(|(store, _)| is_selected(store)).unzip();
    provide_all(&servers)?;
    let program = build(&root(), &stores, false)?;
    // The relay needs four file descriptors per connection.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
        .map_err(|error| format!("the limit of open files can't be raised: {error}"))?;
    let mut rows: Vec<Value> = Vec::new();
    let mut result = Ok(());
    for store in stores.iter().take_while(|_| !interrupted()) {
        // The limit must not decide the result.
        let connections = 100 + 4 * options.clients.iter().max().unwrap_or(&0);
        let server = with_data_on_disk(|| start(store, connections));
        let needs_set_up = ["postgres", "mariadb"].contains(store);
        let url = with_parameters(&server.url(), if needs_set_up { "create=true" } else { "" });
        let results = tempfile::tempdir().map_err(|error| error.to_string())?;
        let json = results.path().join("comparisons.json");
        let mut compare = Command::new(&program);
        compare.arg(if options.many_keys { "many-keys" } else { "network" });
        compare.args([store, url.as_str(), "--port", &server.port().to_string()]).arg("--json").arg(&json);
        if !options.many_keys {
            compare.args(options.holds.iter().map(|hold| format!("--holds={hold}")));
            compare.args(options.clients.iter().map(|clients| format!("--clients={clients}")));
        }
        compare.arg(format!("--rounds={}", options.rounds.unwrap_or(1)));
        // The other results are still useful after a failure.
        result = result.and(run(&mut compare));
        if let Ok(text) = std::fs::read_to_string(&json) {
            rows.extend(serde_json::from_str::<Vec<Value>>(&text).map_err(at(&json))?);
        }
    }
    if rows.is_empty() {
        return result;
    }
    let (name, table) = match options.many_keys {
        true => ("many-keys", many_keys::report(&rows, &folder.join("many-keys.svg"))?),
        false => ("network", report(&rows, &folder.join("network.svg"))?),
    };
    let flush = time_text(flush_time().map_err(|error| format!("the disk can't be timed: {error}"))?);
    let markdown = format!("{table}A flush of the disk took {flush}.\n");
    for (ending, text) in [("md", &markdown), ("json", &format!("{:#}", Value::from(rows)))] {
        let path = folder.join(name).with_extension(ending);
        std::fs::write(&path, text).map_err(at(&path))?;
    }
    println!("\n{}\n\n{markdown}", machine().join("\n"));
    println!("{name}.md, {name}.json and {name}.svg are in {}", folder.display());
    result
}

/// Starts a server with the durability that its makers chose as the default. Test servers have less.
fn start(store: &str, connections: u32) -> Box<dyn TestServer> {
    match store {
        "postgres" => {
            Box::new(PostgresServer::start_with(&["fsync=on", &format!("max_connections={connections}")], None))
        }
        "mariadb" => {
            let options = ["--innodb-flush-log-at-trx-commit=1", &format!("--max-connections={connections}")];
            Box::new(MariaDbServer::start_with(&options, None))
        }
        "mongodb" => Box::new(MongoServer::start()),
        _ => {
            let snapshots = ["--save", "3600 1 300 100 60 10000"];
            Box::new(RedisServer::start_with(&RedisOptions::default().with_settings(&snapshots)))
        }
    }
}

/// Draws the plot, and returns the table.
fn report(rows: &[Value], plot: &Path) -> TaskResult<String> {
    let comparisons: Vec<Comparison> = serde_json::from_value(rows.into()).map_err(|error| error.to_string())?;
    contention::plot(&comparisons, plot).map_err(at(plot))?;
    let round_trips = || comparisons.iter().flat_map(|both| [both.dlock.round_trip, both.usual.round_trip]);
    Ok(format!(
        "{}\nThe median round trip of a run was between {} and {}.\n",
        contention::markdown(&comparisons),
        time_text(round_trips().min().unwrap_or_default()),
        time_text(round_trips().max().unwrap_or_default()),
    ))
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
