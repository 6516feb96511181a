//! Measures dlock, and compares it with other locks. `cargo xtask bench` runs this program.

mod closures;
mod harness;
mod network;
mod pressure;
mod setup;
mod stores;

use clap::{Parser, Subcommand};
use dlock_bench::{
    BoxError, GROUPS, MeasureOptions, NotRun, Report, Subject, SubjectSpec, Workload, measure, measure_crash_recovery,
    measure_held_leases, time_text, workloads,
};
use indicatif::{ProgressBar, ProgressStyle};
use setup::{Setup, dlock};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Measure dlock and the store's usual locks behind a network
    Network(network::Network),
    /// Send more calls than a slowed server can serve
    Overload(pressure::Overload),
    /// Ask for many permits, or spawn many jobs, at the same moment
    Bursts(harness::Target),
    /// Measure dlock on a store, without a network
    Compare {
        /// redis, postgres, mariadb, mongodb, etcd, zookeeper, consul, dynamodb, nats, kubernetes, local or memory
        store: String,
        /// The store's URL for dlock
        url: String,
        /// Measure fewer workloads in shorter rounds
        #[arg(long)]
        quick: bool,
        /// Write the report to this file as JSON
        #[arg(long, value_name = "FILE")]
        json: Option<PathBuf>,
        /// Measure only these groups
        #[arg(long, value_delimiter = ',', value_parser = GROUPS)]
        only: Vec<String>,
        /// Compare dlock with PROGRAM, the benchmark binary from another checkout
        #[arg(long, value_name = "PROGRAM")]
        against: Option<PathBuf>,
        /// The number of rounds for each lock [default: 7, or 3 with --quick]
        #[arg(long)]
        rounds: Option<u32>,
        /// The length of a round in milliseconds [default: 2000, or 300 with --quick]
        #[arg(long)]
        millis: Option<u64>,
    },
    /// Acquire and release locks in a loop, for a profiler
    Loop {
        url: String,
        tasks: u32,
        /// The total number of acquisitions across all tasks
        acquisitions: u32,
        /// Let all tasks use the same key
        #[arg(long)]
        one_key: bool,
    },
    /// Read instructions from standard input. `--against` passes the same arguments to older checkouts
    #[command(hide = true)]
    Serve { store: String, url: String, subject: String },
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    match Arguments::parse().command {
        Command::Network(network) => network.compare_all().await,
        Command::Overload(overload) => overload.measure().await,
        Command::Bursts(target) => pressure::bursts(&target).await,
        Command::Serve { url, .. } => dlock_bench::protocol::serve(&dlock(&url)).await,
        Command::Loop { url, tasks, acquisitions, one_key } => run_loop(&url, tasks, acquisitions, one_key).await,
        Command::Compare { store, url, quick, json, only, against, rounds, millis } => {
            let setup = Setup::new(&store, &url);
            let specs = setup.specs(against.as_deref());
            let options = MeasureOptions {
                store,
                rounds: rounds.unwrap_or(if quick { 3 } else { 7 }),
                round: Duration::from_millis(millis.unwrap_or(if quick { 300 } else { 2_000 })),
                key_prefix: format!("bench-{:08x}-", std::process::id()),
            };
            let report = compare(&setup, &specs, &options, quick, &only).await;
            print!("{}", dlock_bench::tables(&report));
            if let Some(path) = json {
                std::fs::write(path, serde_json::to_string_pretty(&report)?)?;
            }
            Ok(())
        }
    }
}

async fn compare(
    setup: &Setup,
    specs: &[SubjectSpec],
    options: &MeasureOptions,
    quick: bool,
    only: &[String],
) -> Report {
    let is_selected = |group: &str| only.is_empty() || only.iter().any(|selected| selected == group);
    let is_possible = |workload: &Workload| workload.processes == 1 || setup.supports_processes();
    let mut workloads = workloads(quick);
    workloads.retain(|workload| is_selected(workload.group()) && is_possible(workload));
    let bar = ProgressBar::new(workloads.len() as u64 + 2);
    let style = ProgressStyle::with_template("{prefix} [{bar:30}] {pos}/{len} {elapsed} {wide_msg}");
    bar.set_style(style.expect("the template is valid"));
    bar.set_prefix(options.store.clone());
    let mut report = Report::default();
    for workload in &workloads {
        let on_progress = |step: &str| bar.set_message(step.to_owned());
        report.extend(measure(specs, workload, options, setup.request_counter.as_deref(), &on_progress).await);
        bar.inc(1);
        setup.clear().await;
    }
    let mut add = |what: &str, result: Result<String, BoxError>| {
        let store = options.store.clone();
        match result {
            Ok(note) => report.notes.push(format!("{store}: {note}")),
            Err(error) => report.not_run.push(NotRun { store, what: what.to_owned(), why: error.to_string() }),
        }
    };
    if is_selected("crash") && setup.supports_processes() {
        bar.set_message("crash of a holder");
        add("crash of a holder", crash_recovery(setup, options, quick).await);
    }
    if is_selected("held") {
        bar.set_message("held leases");
        add("held leases", held_leases(setup, options, quick).await);
    }
    setup.clear().await;
    bar.finish_and_clear();
    report
}

/// Reports how long it takes a waiter to get the lock after the holder crashes.
async fn crash_recovery(setup: &Setup, options: &MeasureOptions, quick: bool) -> Result<String, BoxError> {
    let ttl = Duration::from_secs(2);
    let tries = if quick { 2 } else { 5 };
    let mut times = measure_crash_recovery(&setup.with_ttl(ttl), tries, &options.key_prefix).await?;
    times.sort_unstable();
    let [shortest, median, longest] = [0, times.len() / 2, times.len() - 1].map(|index| time_text(times[index]));
    Ok(format!(
        "after the crash of a dlock holder with a TTL of {ttl:?}, the next client got the lock after {median} \
         ({shortest} to {longest})"
    ))
}

/// Reports how much CPU time and memory many idle locks use, and how many requests they send.
async fn held_leases(setup: &Setup, options: &MeasureOptions, quick: bool) -> Result<String, BoxError> {
    let (count, idle_seconds, ttl_seconds) = if quick { (2_000, 4, 6) } else { (10_000, 20, 30) };
    let ttl = Duration::from_secs(ttl_seconds);
    let idle = Duration::from_secs(idle_seconds);
    let counter = setup.request_counter.as_deref();
    let description = measure_held_leases(&setup.with_ttl(ttl), count, idle, &options.key_prefix, counter).await?;
    Ok(format!("{description}, with a TTL of {ttl:?}"))
}

async fn run_loop(url: &str, tasks: u32, acquisitions: u32, one_key: bool) -> Result<(), BoxError> {
    let client = dlock(url).client().await?;
    let begun = std::time::Instant::now();
    let mut running = tokio::task::JoinSet::new();
    for task in 0..tasks {
        let client = client.clone();
        let key = if one_key { "loop".to_owned() } else { format!("loop-{task}") };
        running.spawn(async move {
            for _ in 0..acquisitions / tasks {
                client.acquire(&key).await?.release().await?;
            }
            Ok::<_, BoxError>(())
        });
    }
    running.join_all().await.into_iter().collect::<Result<(), _>>()?;
    println!("{:.0} acquisitions/s", f64::from(acquisitions) / begun.elapsed().as_secs_f64());
    client.close().await
}
