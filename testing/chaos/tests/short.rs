//! Short runs on a local file and on Redis must find no violations. A control run, in which workers ignore lost locks,
//! must find violations.

use dlock_chaos::store::Store;
use dlock_chaos::{Report, RunOptions, run};
use std::path::PathBuf;
use std::time::Duration;

fn short_run(store: &str, checks: bool, seed: u64) -> Report {
    let options = RunOptions {
        program: PathBuf::from(env!("CARGO_BIN_EXE_dlock-chaos")),
        beside: None,
        store: Store::named(store).expect("the store exists"),
        length: Duration::from_secs(10),
        seed,
        checks,
        breaks: false,
        workers: 4,
        tasks: 3,
        histories: PathBuf::from(env!("CARGO_TARGET_TMPDIR")),
    };
    let report = run(&options).expect("the run completes");
    assert!(report.is_meaningful(), "{report}");
    report
}

#[test]
fn faults_cause_no_violations_on_a_local_file() {
    let report = short_run("local", true, 3);
    assert!(report.violations.is_empty(), "{report}");
}

#[test]
fn faults_cause_no_violations_on_redis() {
    let report = short_run("redis", true, 3);
    assert!(report.violations.is_empty(), "{report}");
}

#[test]
fn a_control_run_finds_violations() {
    // A ten-second run may find no violations, if no worker happens to be paused while holding a lock. So try up to
    // five runs, and stop at the first one that finds a violation.
    let mut reports = (1..=5).map(|seed| short_run("redis", false, seed));
    assert!(reports.any(|report| !report.violations.is_empty()), "no control run found violations");
}
