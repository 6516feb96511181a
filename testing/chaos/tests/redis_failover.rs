//! With `wait_replicas`, failovers of Redis must cause no violations, even if they promote a replica that lags. With
//! `allow_two_holders=failover`, the checker must find two holders.

use dlock_chaos::check::History;
use dlock_chaos::history::WorkerEvent;
use dlock_chaos::store::Store;
use dlock_chaos::{Report, RunOptions, run};
use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

const FAILOVERS: usize = 10;

fn one_run(store: &str, seed: u64) -> Report {
    let options = RunOptions {
        program: PathBuf::from(env!("CARGO_BIN_EXE_dlock-chaos")),
        beside: None,
        store: Store::named(store).expect("the store exists"),
        length: Duration::from_secs(40),
        seed,
        checks: true,
        breaks: false,
        workers: 4,
        tasks: 3,
        histories: PathBuf::from(env!("CARGO_TARGET_TMPDIR")),
    };
    let report = run(&options).expect("the run completes");
    println!("{report}\n  longest time without a grant of one key: {:?}", longest_gap(&report));
    assert!(report.is_meaningful(), "{report}");
    report
}

/// The longest time between two grants of the same key.
fn longest_gap(report: &Report) -> Duration {
    let history = History::open(&report.folder).expect("the histories can be read");
    let mut keys = HashMap::new();
    let mut grants: HashMap<&str, Vec<u64>> = HashMap::new();
    for record in history.workers.iter().flatten() {
        match &record.event.event {
            WorkerEvent::AcquireStarted { key, .. } => drop(keys.insert(record.event.id, key.as_str())),
            WorkerEvent::Acquired { .. } => grants.entry(keys[&record.event.id]).or_default().push(record.at),
            _ => {}
        }
    }
    grants.values_mut().for_each(|times| times.sort_unstable());
    let gaps = grants.values().flat_map(|times| times.windows(2).map(|pair| pair[1] - pair[0]));
    Duration::from_nanos(gaps.max().unwrap_or_default())
}

fn check(store: &str) {
    let mut failovers = 0;
    let mut seeds = 1..;
    while failovers < FAILOVERS {
        let report = one_run(&format!("{store}-wait"), seeds.next().unwrap_or_default());
        assert!(report.violations.is_empty(), "{report}");
        failovers += ["kill_server", "pause_server"].iter().filter_map(|fault| report.faults.get(fault)).sum::<usize>();
    }
    let has_two_holders =
        |report: Report| report.violations.iter().any(|one| one.kind == "two holders at the same time");
    assert!(
        (1..=5).map(|seed| one_run(&format!("{store}-control"), seed)).any(has_two_holders),
        "no control found two holders"
    );
}

#[test]
#[ignore = "full: ten failovers take minutes"]
fn wait_replicas_prevents_two_holders_with_sentinel() {
    check("redis-sentinel");
}

#[test]
#[ignore = "full: ten failovers take minutes"]
fn wait_replicas_prevents_two_holders_in_a_cluster() {
    check("redis-cluster");
}
