//! The `dlock-chaos` program, which runs the chaos tests. It also runs the workers and the protected resource, by
//! starting copies of itself as child processes.

use clap::{Args, Parser, Subcommand};
use dlock_chaos::soak::{self, ClientOptions, SoakOptions};
use dlock_chaos::store::{STORES, Store};
use dlock_chaos::worker::WorkerOptions;
use dlock_chaos::{Report, RunOptions, check, resource, run, worker};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Test dlock's guarantees while servers, processes and connections fail
#[derive(Debug, Parser)]
#[command(name = "dlock-chaos")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Test stores
    Run(Run),
    /// Check the histories of an earlier run again
    Check {
        /// The folder named in the run's report
        folder: PathBuf,
    },
    /// Run and replace clients without faults, and look for leftovers and growth
    Soak(Soak),
    #[command(hide = true)]
    SoakClient(ClientOptions),
    #[command(hide = true)]
    Worker {
        #[arg(long)]
        url: String,
        #[arg(long)]
        worker: u32,
        #[arg(long)]
        restarts: u32,
        #[arg(long)]
        tasks: u32,
        #[arg(long)]
        seed: u64,
        #[arg(long)]
        resource: u16,
        #[arg(long)]
        folder: PathBuf,
        #[arg(long)]
        no_checks: bool,
    },
    #[command(hide = true)]
    Resource {
        #[arg(long)]
        folder: PathBuf,
        #[arg(long)]
        no_checks: bool,
    },
}

#[derive(Debug, Args)]
struct Run {
    /// The stores to test [default: all]
    stores: Vec<String>,
    /// How long to inject faults into each store, in minutes
    #[arg(long, default_value_t = 2.0)]
    minutes: f64,
    /// The seed that determines the faults [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Do a control run: ignore lost locks and stale tokens, and fail unless the checker finds violations
    #[arg(long)]
    no_checks: bool,
    /// Also break the holders and waiters of one lock
    #[arg(long)]
    breaks: bool,
    /// How many stores to test at once; higher values finish sooner, but slow down each store
    #[arg(long, default_value_t = 1)]
    at_once: usize,
    /// Let every second worker run this dlock-chaos, which was built from the last release
    #[arg(long, value_name = "PATH")]
    beside: Option<PathBuf>,
    /// The folder for the histories
    #[arg(long, default_value = "target/histories")]
    histories: PathBuf,
    /// The number of worker processes
    #[arg(long, default_value_t = 6)]
    workers: u32,
    /// The number of tasks that take plain locks in each worker process
    #[arg(long, default_value_t = 4)]
    tasks: u32,
}

#[derive(Debug, Args)]
struct Soak {
    /// The stores to test
    #[arg(required = true)]
    stores: Vec<String>,
    /// How long the clients work on each store, in minutes
    #[arg(long, default_value_t = 5.0)]
    minutes: f64,
    /// How many stores to test at once
    #[arg(long, default_value_t = 1)]
    at_once: usize,
    /// The number of client processes per store
    #[arg(long, default_value_t = 4)]
    clients: u32,
    /// Take locks without a pause
    #[arg(long)]
    busy: bool,
}

fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Run(options) => run_stores(&options),
        Command::Check { folder } => check(&folder).and_then(|report| {
            println!("{report}");
            verdict(&report)
        }),
        Command::Soak(options) => soak_stores(&options),
        Command::SoakClient(options) => soak::serve(&options),
        Command::Worker { url, worker, restarts, tasks, seed, resource, folder, no_checks } => {
            let options = WorkerOptions { url, worker, restarts, tasks, seed, resource, folder, checks: !no_checks };
            worker::work(options).map_err(|error| error.to_string())
        }
        Command::Resource { folder, no_checks } => {
            resource::serve(&folder, !no_checks).map_err(|error| error.to_string())
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("dlock-chaos: {why}");
            ExitCode::FAILURE
        }
    }
}

fn run_stores(options: &Run) -> Result<(), String> {
    let all = || STORES.iter().map(|store| store.name.to_owned()).collect();
    let names: Vec<String> = if options.stores.is_empty() { all() } else { options.stores.clone() };
    let seed = options.seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let run_store = |name: &String| {
        let report = run(&RunOptions {
            program: program.clone(),
            beside: options.beside.clone(),
            store: Store::named(name)?,
            length: Duration::from_secs_f64(options.minutes.clamp(0.05, 1_440.0) * 60.0),
            seed,
            checks: !options.no_checks,
            breaks: options.breaks,
            workers: options.workers.max(2),
            tasks: options.tasks.max(1),
            histories: options.histories.clone(),
        });
        let report = report.map_err(|error| format!("{name}: {error}"))?;
        let minutes = options.minutes;
        let control = if options.no_checks { " --no-checks" } else { "" };
        println!("{report}\n  to repeat: cargo xtask faults {name} --minutes {minutes} --seed {seed}{control}");
        verdict(&report).map_err(|why| format!("{name}: {why}"))
    };
    for_each_store(&names, options.at_once, run_store)
}

fn soak_stores(options: &Soak) -> Result<(), String> {
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    for_each_store(&options.stores, options.at_once, |name| {
        let faults = soak::soak(&SoakOptions {
            program: program.clone(),
            store: Store::named(name)?,
            length: Duration::from_secs_f64(options.minutes.max(0.2) * 60.0),
            clients: options.clients.max(2),
            is_busy: options.busy,
            folder: PathBuf::from("target/soak"),
        });
        let faults = faults.map_err(|error| format!("{name}: {error}"))?;
        faults.iter().for_each(|fault| println!("{name}: FAULT: {fault}"));
        if faults.is_empty() { Ok(()) } else { Err(format!("{name}: {} faults", faults.len())) }
    })
}

/// Tests up to `at_once` stores at the same time, and returns the errors of all.
fn for_each_store(
    names: &[String],
    at_once: usize,
    run_store: impl Fn(&String) -> Result<(), String> + Sync,
) -> Result<(), String> {
    let next = AtomicUsize::new(0);
    let failures = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..at_once.max(1) {
            scope.spawn(|| {
                while let Some(name) = names.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let Err(why) = run_store(name) {
                        failures.lock().unwrap_or_else(PoisonError::into_inner).push(why);
                    }
                }
            });
        }
    });
    let failures = failures.into_inner().unwrap_or_else(PoisonError::into_inner);
    if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
}

/// A normal run must not produce violations. A run with `--no-checks` must produce violations, to prove that the
/// checker can find them.
fn verdict(report: &Report) -> Result<(), String> {
    if !report.is_meaningful() {
        return Err("there were no faults, no locks or no writes, so the run proves nothing".to_owned());
    }
    match (report.checks, report.violations.len()) {
        (true, 0) | (false, 1..) => Ok(()),
        (true, count) => Err(format!("{count} violations")),
        (false, 0) => Err("the control run found no violations".to_owned()),
    }
}
