//! Three processes spawn the same job, for 30 periods of a second.
//!
//! Their wall clock stands still until a period has its success. So a busy machine can't miss a period.

use crate::common::{TestStore, on_every};
use crate::{Instance, PATIENCE, states};
use dlock_fixtures::{Store, needed, wait_until};
use dlocks::{Held, Period};
use serde_json::Value;
use std::io::Write;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, UNIX_EPOCH};

const PERIODS: u64 = 30;

/// The periods in which something goes wrong.
const FAILURE: u64 = 5;
const CRASH: u64 = 10;
const STOP: u64 = 15;
const RESTART: u64 = 20;

/// Not a test: the program of a replica, which stops in order when its standard input is closed.
#[test]
fn replica() {
    let Ok(name) = std::env::var("REPLICA") else { return };
    let journal = PathBuf::from(std::env::var("J").unwrap());
    let log = journal.clone();
    let write = move |line: String| {
        let mut file = std::fs::File::options().append(true).create(true).open(&log).unwrap();
        file.write_all((line + "\n").as_bytes()).unwrap();
    };
    let work = {
        let write = write.clone();
        let name = name.clone();
        move |held: Held| {
            let period = held.scheduled_at().unwrap().duration_since(UNIX_EPOCH).unwrap().as_secs() % 60;
            let is_first = std::fs::create_dir(journal.with_extension(period.to_string())).is_ok();
            write(format!("period {period} by {name}"));
            if is_first && [CRASH, STOP].contains(&period) {
                wait_until("the test lets the run end", PATIENCE, || journal.with_extension("go").exists());
            }
            if is_first && period == FAILURE { Err("no disk") } else { Ok(()) }
        }
    };
    let locks = dlocks::blocking::connect(&std::env::var("DLOCK_URL").unwrap()).unwrap();
    let schedule = "* * * * * *".parse::<Period>().unwrap();
    let job = locks.job(locks.lock("report").ttl(Duration::from_secs(10))).once_per(schedule).spawn(work).unwrap();
    write(format!("{name} is up"));
    std::io::read_to_string(std::io::stdin()).unwrap();
    write(format!("{name} stops"));
    job.stop().unwrap();
    locks.close().unwrap();
}

fn start_replica(store: &TestStore, name: usize) -> Instance {
    let mut command = store.command(std::env::current_exe().unwrap().to_str().unwrap());
    command.args(["--exact", "spawned::replica", "--nocapture"]).env("REPLICA", name.to_string()).stdout(Stdio::null());
    command.env("LD_PRELOAD", needed("libfaketimeMT.so.1")).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    command.env("FAKETIME_TIMESTAMP_FILE", store.path("clock")).env("FAKETIME_NO_CACHE", "1").env("TZ", "UTC");
    let replica = Instance::start(&mut command);
    store.wait_for(&format!("{name} is up"), PATIENCE);
    replica
}

fn set_clock(store: &TestStore, period: u64) {
    std::fs::write(store.path("next"), format!("2027-03-01 03:00:{period:02}\n")).unwrap();
    std::fs::rename(store.path("next"), store.path("clock")).unwrap();
}

/// Waits for the first run of a period, and returns the name of its replica.
fn runner(store: &TestStore, period: u64) -> usize {
    let line = format!("period {period} by ");
    store.wait_for(&line, PATIENCE);
    store.journal().lines().find_map(|found| found.strip_prefix(&line)).unwrap().parse().unwrap()
}

/// The runs of a period, oldest first. Empty while the store is down.
fn runs_of(store: &TestStore, period: u64) -> Vec<Value> {
    let job: Value = serde_json::from_slice(&store.output(&["jobs", "--json"]).stdout).unwrap_or_default();
    let is_own = |run: &&Value| run["period"].as_str().unwrap().contains(&format!("T03:00:{period:02}"));
    job["runs"].as_array().into_iter().flatten().rev().filter(is_own).cloned().collect()
}

fn each_period_has_one_success(mut store: TestStore) {
    if store.name == "redis" {
        // This server keeps its data.
        let (server, url) = Store::named("redis").unwrap().start();
        store.server = Some(server);
        store.url = url;
    }
    set_clock(&store, 0);
    let mut replicas: Vec<_> = (0..3).map(|name| Some(start_replica(&store, name))).collect();
    for period in 0..PERIODS {
        if let Some(server) = store.server.as_mut().filter(|_| period == RESTART) {
            server.kill();
        }
        set_clock(&store, period);
        if let Some(server) = store.server.as_mut().filter(|_| period == RESTART) {
            std::thread::sleep(Duration::from_secs(2));
            server.restart_process();
            server.wait_until_ready();
        }
        let first = runner(&store, period);
        if [CRASH, STOP].contains(&period) {
            let mut replica = replicas[first].take().unwrap();
            if period == STOP {
                replica.close_input();
                store.wait_for(&format!("{first} stops"), PATIENCE);
                std::fs::write(store.path("journal.go"), "").unwrap();
                replica.ends_with(0);
            } else {
                drop(replica);
            }
            replicas.push(Some(start_replica(&store, replicas.len())));
        }
        wait_until("a success", PATIENCE, || states(&runs_of(&store, period)).contains(&"succeeded"));
        // Now the last period can get no further run.
        let Some(last) = period.checked_sub(1) else { continue };
        let expected: &[&str] = match last {
            FAILURE => &["failed", "succeeded"],
            CRASH => &["never_ended", "succeeded"],
            _ => &["succeeded"],
        };
        let runs = runs_of(&store, last);
        let started = runs.iter().filter(|run| run["state"] != "cancelled" || !run["duration_ms"].is_null());
        assert_eq!(states(started), expected, "period {last}: {runs:#?}");
    }
    for mut replica in replicas.into_iter().flatten() {
        replica.close_input();
        replica.ends_with(0);
    }
    let journal = store.journal();
    assert_eq!(journal.matches("period").count() as u64, PERIODS + 2, "{journal}");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs libfaketime; use `cargo xtask test`")]
fn on_local() {
    each_period_has_one_success(TestStore::local());
}

on_every!(@tests each_period_has_one_success;
    on_redis redis "redis" "full: thirty periods, an expiry and a restart";
    on_postgres postgres "sql" "full: thirty periods, an expiry and a restart";
    on_etcd etcd "etcd" "full: thirty periods, an expiry and a restart";
);
