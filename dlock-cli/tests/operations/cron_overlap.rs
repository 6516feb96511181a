//! The results of lines with `overlap`.

use crate::common::{Replica, SOON, TestStore};
use crate::cron::{UNTIL_GO, go, named};
use crate::shell::{expect, pages};
use dlock_fixtures::wait_until;
use rustix::process::Signal;
use serde_json::Value;

fn runs(store: &TestStore, name: &str) -> Vec<Value> {
    store.cron_job(name)["runs"].as_array().cloned().unwrap_or_default()
}

fn has_state(store: &TestStore, name: &str, state: &str) -> bool {
    runs(store, name).iter().any(|run| run["state"] == state)
}

#[test]
fn guides_line_without_php_shows_as_failed_and_no_time_starts_twice() {
    let store = TestStore::local();
    let guide = pages().concat();
    let line = guide.lines().find(|line| line.contains("php artisan schedule:run")).unwrap();
    let command = line.trim_start_matches(['*', ' ']).replace("/app", ".");
    let crontab =
        format!("PATH=/missing\n{}", named("a overlap", &format!("echo a $DLOCK_SCHEDULED_AT >>$J; {command}")));
    let replicas = ["one", "other"].map(|name| Replica::start(&store, name, &crontab));
    store.wait_for_entries("a", 3);
    wait_until("a failure is recorded", SOON, || has_state(&store, "a", "failed"));
    let shown = expect(&store, "dlock --prefix shop jobs", 0, "cron/a: failed (");
    assert!(shown.contains("exit status 127") && shown.contains("no success yet"), "{shown}");
    let logs = replicas.map(Replica::stop).concat();
    assert!(!logs.contains("warning"), "{logs}");
    let mut starts = store.entries("a");
    starts.sort();
    assert!(starts.is_sorted_by(|a, b| a < b), "{starts:?}");
    assert!(runs(&store, "a").iter().all(|run| run["state"] == "failed" && run["detail"] == "exit status 127"));
}

#[test]
fn retry_does_not_repeat_a_failed_time() {
    let store = TestStore::local();
    let crontab = "# dlock: name=a overlap\n@yearly echo a ran >>$J; exit 3\n";
    let replica = Replica::start(&store, "one", crontab);
    wait_until("the job is known", SOON, || !store.cron_job("a").is_null());
    // A new line runs for its last time after a retry, and a new replica looks at once.
    expect(&store, "dlock --prefix shop retry cron/a", 0, "new attempts");
    replica.stop();
    let _replica = Replica::start(&store, "other", crontab);
    wait_until("the failure is recorded", SOON, || has_state(&store, "a", "failed"));
    expect(&store, "dlock --prefix shop retry cron/a", 75, "has overlap");
    expect(&store, "dlock --prefix shop jobs cron/a", 0, "never repeats a run");
    assert_eq!(store.entries("a").len(), 1);
}

#[test]
#[cfg(feature = "exporter")]
fn alarm_lasts_while_newer_runs_work_and_ends_with_a_success() {
    let store = TestStore::local();
    let replica =
        Replica::start(&store, "r", &named("a overlap", &format!("echo a >>$J; mkdir first && exit 3; {UNTIL_GO}")));
    let exporter = crate::exporter::Exporter::start(&store.url, &["--interval", "0"]);
    wait_until("a failure below newer starts", SOON, || {
        runs(&store, "a").iter().skip(2).any(|run| run["state"] == "failed")
    });
    exporter.wait_for(r#"dlock_store_job_last_run_failed{key="shop/cron/a"} 1"#);
    expect(&store, "dlock --prefix shop jobs", 0, "cron/a: failed (");
    go(&store);
    exporter.wait_for(r#"dlock_store_job_last_run_failed{key="shop/cron/a"} 0"#);
    replica.stop();
    assert_eq!(store.cron_job("a")["last_success"], runs(&store, "a")[0]);
}

#[test]
fn run_that_a_shutdown_ends_shows_as_cancelled() {
    let store = TestStore::local();
    let mut replica = Replica::start(&store, "r", &named("a overlap", "echo a works >>$J; exec sleep 100"));
    store.wait_for_entries("a", 1);
    replica.signal(Signal::TERM);
    replica.wait_for("waiting for the current runs");
    wait_until("the second signal counts", SOON, || {
        replica.signal(Signal::TERM);
        replica.log().contains("interrupted")
    });
    replica.exit_code();
    assert!(has_state(&store, "a", "cancelled"), "{}", store.cron_job("a"));
}

#[test]
#[ignore = "full: waits until twenty newer runs have started"]
fn failure_of_a_run_that_has_left_the_history_still_shows() {
    let store = TestStore::local();
    let replica = Replica::start(&store, "r", &named("a overlap timeout=25s", "exec sleep 100"));
    wait_until("two timeouts", 2 * SOON, || replica.log().matches("failed with timeout").count() >= 2);
    expect(&store, "dlock --prefix shop jobs", 0, "timeout of 25s");
    assert!(runs(&store, "a").len() <= 22);
}
