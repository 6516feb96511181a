//! Three machines whose clocks are a second apart call a job in each of 20 periods.
//!
//! When the calls of a period have ended, all clocks move on to the next one. So a busy machine can't miss a period.

use crate::common::{TestStore, on_every};
use crate::{Instance, PATIENCE, printed, runs, states};
use dlock_fixtures::{Store, needed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const PERIODS: u32 = 20;
const PERIOD: Duration = Duration::from_secs(15);
const SECOND: Duration = Duration::from_secs(1);

/// The periods in which something goes wrong.
const FAILURE: u32 = 8;
const CRASH: u32 = 11;
const RESTART: u32 = 14;

/// Calls the job on a machine whose clock shows `time`.
fn call(store: &TestStore, time: SystemTime, ttl: &str, script: &str) -> Instance {
    let period = format!("--once-per={PERIOD:?}");
    let mut command = store.detached(&["run", &period, "--wait=80s", "--ttl", ttl, "report", "-c", script]);
    command.env("LD_PRELOAD", needed("libfaketimeMT.so.1")).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    Instance::start(command.env("FAKETIME", format!("-{:.6}", time.elapsed().unwrap().as_secs_f64())))
}

fn play_period(store: &mut TestStore, number: u32, start: SystemTime) {
    let mut clocks = vec![start, start + SECOND, start + 2 * SECOND];
    clocks.rotate_left(number as usize % 3);
    let unlucky = [FAILURE, CRASH].contains(&number).then(|| {
        let ttl = if number == CRASH { "4s" } else { "30s" };
        let first = call(store, clocks.remove(0), ttl, &format!("echo began {number} >> $J; read line; exit 3"));
        store.wait_for(&format!("began {number}"), PATIENCE);
        first
    });
    // A machine whose clock is behind may also call for the period before.
    clocks.extend((number > 0).then_some(start - SECOND));
    if let Some(server) = store.server.as_mut().filter(|_| number == RESTART) {
        server.kill();
    }
    let script = format!("echo done {number} >> $J");
    let others: Vec<_> = clocks.into_iter().map(|time| call(store, time, "30s", &script)).collect();
    if let Some(server) = store.server.as_mut().filter(|_| number == RESTART) {
        server.restart_process();
        server.wait_until_ready();
    }
    match unlucky {
        Some(mut failing) if number == FAILURE => {
            store.wait_for_waiter("report");
            failing.close_input();
            failing.ends_with(3);
        }
        crashing => drop(crashing),
    }
    others.into_iter().for_each(|other| other.ends_with(0));
}

fn each_period_has_one_success(mut store: TestStore) {
    if store.name == "redis" {
        // This server keeps its data.
        let (server, url) = Store::named("redis").unwrap().start();
        store.server = Some(server);
        store.url = url;
    }
    let present = u32::try_from(UNIX_EPOCH.elapsed().unwrap().as_secs() / PERIOD.as_secs()).unwrap();
    for number in 0..PERIODS {
        let start = UNIX_EPOCH + PERIOD * (present - PERIODS + number);
        play_period(&mut store, number, start);
        let runs = runs(&store);
        let own = runs.iter().filter(|run| humantime::parse_rfc3339(run["period"].as_str().unwrap()) == Ok(start));
        let expected: &[&str] = match number {
            FAILURE => &["failed", "succeeded"],
            CRASH => &["never_ended", "succeeded"],
            _ => &["succeeded"],
        };
        assert_eq!(states(own), expected, "period {number}: {runs:#?}");
    }
    let journal = store.journal();
    let done = journal.lines().filter_map(|line| line.strip_prefix("done ")?.parse::<u32>().ok());
    assert!(done.eq(0..PERIODS), "{journal}");
    let shown = printed(&store, &["jobs", "report"]);
    assert!(shown.contains("exit status 3") && shown.contains("never ended"), "{shown}");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs libfaketime; use `cargo xtask test`")]
fn each_period_has_one_success_on_local() {
    each_period_has_one_success(TestStore::local());
}

on_every!(@tests each_period_has_one_success;
    on_redis redis "redis";
    on_postgres postgres "sql" "full: a hundred processes, an expiry and a restart";
    on_etcd etcd "etcd" "full: a hundred processes, an expiry and a restart";
    on_zk zk "zk" "full: a hundred processes, an expiry and a restart";
    on_dynamo dynamo "dynamo" "full: a hundred processes, an expiry and a restart";
);
