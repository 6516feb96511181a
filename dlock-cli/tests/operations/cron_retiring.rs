//! When `dlock cron` retires a job, and when it must not.

use crate::common::{Replica, SOON, TestStore, on_every};
use crate::cron::named;
use dlock_fixtures::wait_until;
use rustix::process::Signal;

fn rare(name: &str) -> String {
    format!("# dlock: name={name}\n0 0 29 2 * true\n")
}

fn is_expected(store: &TestStore, name: &str) -> bool {
    store.cron_job(name)["next_at"].is_string()
}

fn wait_for_replicas(store: &TestStore, count: usize) {
    wait_until("the replicas have joined", SOON, || {
        let shown = store.output(&["--prefix", "shop", "show", "--json", "cron/@replicas"]).stdout;
        serde_json::from_slice::<serde_json::Value>(&shown).unwrap()["holders"].as_array().unwrap().len() == count
    });
}

fn two_crontabs_share_a_prefix(store: TestStore) {
    let first = Replica::start(&store, "first", &(rare("waits") + &named("fails", "false")));
    first.wait_for("cron/fails: failed");
    wait_until("the job is known", SOON, || is_expected(&store, "waits"));
    wait_for_replicas(&store, 1);
    let second = Replica::start(&store, "second", &rare("other"));
    second.wait_for("has other jobs, so none is retired");
    assert!(is_expected(&store, "waits") && is_expected(&store, "fails"));
    assert!(store.output(&["--prefix", "shop", "pause", "cron/waits"]).status.success());

    first.stop();
    second.wait_for("cron/waits: retired, because it has left the crontab; it leaves a pause behind");
    second.wait_for("cron/fails: retired, because it has left the crontab; it leaves unfinished work behind");
    assert!(!is_expected(&store, "fails") && store.cron_job("waits")["pause"].is_object());
    second.edit(&rare("waits"));
    second.wait_for("cron/other: retired, because it has left the crontab; it leaves no work and no pause behind");
    second.stop();
    wait_for_replicas(&store, 0);
}

on_every!(store, job_is_retired_only_when_no_living_replica_has_it, two_crontabs_share_a_prefix);

#[test]
#[ignore = "full: a replica looks at the others every 15 seconds"]
fn rollback_keeps_the_line_that_returns_and_retires_the_new_one() {
    let store = TestStore::local();
    let old = Replica::start(&store, "old", &rare("a"));
    wait_until("the job is known", SOON, || is_expected(&store, "a"));
    old.stop();
    let new = Replica::start(&store, "new", &rare("b"));
    new.wait_for("cron/a: retired");
    let back = Replica::start(&store, "back", &rare("a"));
    new.wait_for("has other jobs");
    new.stop();
    back.wait_for("cron/b: retired");
    assert!(is_expected(&store, "a"));
}

#[test]
#[ignore = "full: a replica checks its jobs 15 seconds after it has joined"]
fn replica_that_was_suspended_gets_its_jobs_back() {
    let store = TestStore::redis();
    let store = TestStore { url: dlock_fixtures::with_parameters(&store.url, "ttl=4s"), ..store };
    let suspended = Replica::start(&store, "suspended", &rare("a"));
    wait_until("the job is known", SOON, || is_expected(&store, "a"));
    suspended.signal(Signal::STOP);
    let other = Replica::start(&store, "other", &rare("b"));
    other.wait_for("cron/a: retired");
    suspended.signal(Signal::CONT);
    wait_until("the job is back", 3 * SOON, || is_expected(&store, "a"));
}

#[test]
fn empty_file_takes_effect_only_when_asked() {
    let store = TestStore::local();
    let replica = Replica::start(&store, "r", &named("a", "echo a runs >>$J"));
    std::fs::write(&replica.crontab, "").unwrap();
    replica.wait_for("is empty, which takes effect after a minute");
    store.wait_for_entries("a", store.entries("a").len() + 2);
    assert!(!replica.log().contains("reloaded"));
    replica.signal(Signal::USR2);
    replica.wait_for("cron/a: retired");
}

#[test]
#[ignore = "full: waits for a minute"]
fn replica_that_starts_with_an_empty_file_retires_jobs_only_after_a_minute() {
    let store = TestStore::local();
    let old = Replica::start(&store, "old", &rare("a"));
    wait_until("the job is known", SOON, || is_expected(&store, "a"));
    old.stop();
    let started = std::time::Instant::now();
    let new = Replica::start(&store, "new", "");
    wait_until("the job is retired", 4 * SOON, || new.log().contains("cron/a: retired"));
    assert!(started.elapsed().as_secs() >= 60);
}
