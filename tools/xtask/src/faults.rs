//! `cargo xtask faults`: runs the chaos tests on each store, and checks that they detect deliberately injected
//! violations.

use crate::install::{build_etcd_server, build_programs, built_program, provide_all};
use crate::shell::{TaskResult, run};
use clap::Args;
use dlock_fixtures::STORES;

#[derive(Debug, Args)]
pub(crate) struct Faults {
    /// The stores to test, or moves such as redis-to-postgres [default: all]
    stores: Vec<String>,
    /// How long to inject faults into each store, in minutes
    #[arg(long, default_value_t = 2.0)]
    minutes: f64,
    /// The seed that determines the faults [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Only do a control run: ignore lost locks and stale tokens, and expect violations
    #[arg(long)]
    no_checks: bool,
    /// Also break the holders and waiters of one lock
    #[arg(long)]
    breaks: bool,
    /// How many stores to test at once (higher values finish sooner, but slow down each store)
    #[arg(long, default_value_t = 1)]
    at_once: usize,
}

/// The maximum length of a control run, in minutes. Violations occur within seconds.
const CONTROL_MINUTES: f64 = 0.5;
/// The stores for control runs, in which workers deliberately ignore lost locks. Violations are rarer in session-based
/// stores.
const CONTROL_STORES: [&str; 4] = ["local", "redis", "postgres", "mariadb"];
/// The store whose tests need a recent etcd version. Linux distributions ship older versions.
const ETCD_CLUSTER: &str = "etcd-3";

/// Runs the chaos tests on each store, and then checks that they detect deliberately injected violations.
pub(crate) fn faults(options: &Faults) -> TaskResult {
    let stores = &options.stores;
    let is_selected = |store: &str| stores.is_empty() || stores.iter().any(|selected| selected == store);
    // A move needs the servers of both its stores.
    let is_moved = |store: &str| stores.iter().any(|selected| selected.split("-to-").any(|half| half == store));
    let selected = STORES.iter().filter(|store| is_selected(store.name) || is_moved(store.name));
    let mut programs: Vec<_> = selected.flat_map(|store| store.programs).copied().collect();
    programs.push("protoc");
    programs.extend(is_selected(ETCD_CLUSTER).then_some("go"));
    provide_all(&programs)?;
    build_programs()?;
    let etcd = is_selected(ETCD_CLUSTER).then(build_etcd_server).transpose()?;
    let chaos = |stores: &[String], minutes: f64, is_control: bool| {
        let mut command = built_program("dlock-chaos")?;
        command.envs(etcd.iter().map(|etcd| ("DLOCK_TEST_ETCD", etcd))).arg("run").args(stores);
        command.args(options.seed.map(|seed| format!("--seed={seed}")));
        command.args([format!("--at-once={}", options.at_once), format!("--minutes={minutes}")]);
        command.args(options.breaks.then_some("--breaks"));
        run(command.args(is_control.then_some("--no-checks")))
    };
    chaos(stores, options.minutes, options.no_checks)?;
    if options.no_checks {
        return Ok(());
    }
    let preferred: Vec<_> = CONTROL_STORES.into_iter().filter(|store| is_selected(store)).map(str::to_owned).collect();
    chaos(if preferred.is_empty() { stores } else { &preferred }, options.minutes.min(CONTROL_MINUTES), true)
}
