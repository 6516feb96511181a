//! `--once-per`, `--once-for`, `dlock jobs` and `dlock forget`.

use crate::common::{SOON, TestStore};
use crate::shell::{expect, finish, program, recipes, start, terminate};
use serde_json::Value;

fn runs(store: &TestStore, key: &str) -> Vec<Value> {
    let job: Value = serde_json::from_slice(&store.output(&["jobs", "--json", key]).stdout).unwrap();
    job["runs"].as_array().unwrap().clone()
}

#[test]
fn only_a_success_is_done_until_it_is_forced_or_forgotten() {
    let store = TestStore::local();
    let run = "dlock run --once-for v1 k";
    expect(&store, &format!("{run} -c 'exit 3'"), 3, "");
    expect(&store, &format!("{run} -- ./missing"), 127, "");
    let stopped =
        start(&store, &format!("exec {run} -c 'trap \"exit 0\" TERM; echo works >>$J; while :; do sleep 0.05; done'"));
    store.wait_for("works", SOON);
    expect(&store, &format!("{run} --try -- true"), 75, "held by");
    expect(&store, "dlock jobs", 0, "running");
    terminate(&stopped);
    assert!(finish(stopped).1.contains("does not count as done"));
    expect(&store, &format!("{run} --label first -- echo works"), 0, "works");
    expect(&store, &format!("{run} -- false"), 0, "is already done: \"first\"");
    assert_eq!(expect(&store, &format!("{run} --skip-code 0 -- false"), 0, ""), "");
    expect(&store, &format!("{run} --force -- echo works"), 0, "works");

    let runs = runs(&store, "k");
    let states: Vec<_> = runs.iter().map(|run| run["state"].as_str().unwrap()).collect();
    assert_eq!(states, ["succeeded", "succeeded", "cancelled", "failed", "failed"]);
    assert!(runs[0]["id"] == "v1" && runs[0]["duration_ms"].is_u64() && runs[0]["started"].is_string(), "{runs:?}");
    expect(&store, "dlock jobs", 0, "exit status 3");
    expect(&store, "dlock run --history k -- dlock forget k 2>&1", 75, "is running as");
    expect(&store, "dlock forget k && dlock jobs", 0, "no job has");
    expect(&store, "dlock forget k", 75, "no recorded run");
    expect(&store, &format!("{run} -- echo works"), 0, "works");
}

#[test]
fn day_begins_in_the_named_or_the_local_time_zone() {
    let store = TestStore::local();
    for (key, option, start) in [("a", "", "T15:00:00"), ("b", "--time-zone Asia/Kolkata", "T18:30:00")] {
        expect(&store, &format!("TZ=Asia/Tokyo dlock run --once-per day {option} {key} -- true"), 0, "");
        assert!(runs(&store, key)[0]["period"].as_str().unwrap().contains(start), "{key}");
    }
}

#[test]
fn schedules_of_the_manual_run_the_report_once_per_day() {
    let store = TestStore::local();
    program(&store, "report", "echo ran >>$J");
    for heading in ["cron", "systemd", "Kubernetes"] {
        let recipe = recipes(heading)[0].replace([',', ']'], "").replace("/usr/local/bin/", "./");
        let options = recipe.split_once("dlock run").unwrap().1.lines().next().unwrap();
        expect(&store, &format!("TZ=UTC dlock run {options}"), 0, "");
    }
    // The test may run across midnight.
    let mut days: Vec<_> = runs(&store, "nightly-report").iter().map(|run| run["period"].clone()).collect();
    days.dedup();
    assert_eq!(store.journal(), "ran\n".repeat(days.len()));
}

#[test]
#[ignore = "full: waits for the shortest limit from a history"]
fn history_limits_a_run_that_is_stuck() {
    let store = TestStore::local();
    let run = "dlock run --history --max-hold-from-history k --";
    expect(
        &store,
        &format!("for run in $(seq 8); do {run} true; done; {run} sleep 600"),
        76,
        "--max-hold-from-history",
    );
    assert_eq!(runs(&store, "k")[0]["state"], "failed");
}

#[test]
fn options_without_a_meaning_are_refused() {
    let store = TestStore::local();
    for (options, hint) in [
        ("--once-per 0s", "period"),
        ("--once-per fortnight", "month"),
        ("--once-per day --time-zone Mars/Olympus", "Mars/Olympus"),
        ("--once-per 5m --time-zone UTC", "time zone"),
        ("--once-for $(printf %0101d 1)", "100"),
        ("--once-for ''", "id"),
        ("--once-for 1 --once-per day", "--once-for"),
        ("--once-for 1 --time-zone UTC", "--time-zone"),
        ("--once-per day --shared", "--shared"),
        ("--once-per day --at-least 1m", "--at-least"),
        ("--once-per day --exit-early", "--exit-early"),
        ("--history --any j", "--any"),
        ("--time-zone UTC", "--once-per"),
        ("--force", "--once-per"),
        ("--force --shared", "--once-per"),
        ("--max-hold-from-history", "--history"),
    ] {
        expect(&store, &format!("dlock run {options} k -- true"), 64, hint);
    }
}

#[test]
fn ended_job_is_no_holder_while_dlock_stays_for_at_least() {
    let store = TestStore::redis();
    let stay = || {
        let job = start(&store, "exec dlock run --try --ttl 6s --at-least 1h --verbose k -- true 2>$J");
        store.wait_for("because of --at-least", SOON);
        expect(&store, "dlock show k", 0, "the job has finished");
        job
    };
    let job = stay();
    terminate(&job);
    assert_eq!(finish(job).0, Some(0));
    expect(&store, "rm $J; dlock show -q k", 1, "");
    let job = stay();
    expect(&store, "dlock break k", 0, "took");
    assert!(finish(job).0 == Some(0) && store.journal().contains("was lost after"));
}

#[test]
fn loss_that_only_the_release_notices_says_whether_the_job_is_done() {
    let store = TestStore::redis();
    let run = "dlock run --ttl 10m --once-for v1 k";
    assert!(!expect(&store, &format!("{run} -c 'dlock break k; exit 3'"), 76, "was lost").contains("done"));
    expect(&store, &format!("{run} -- dlock break k"), 76, "the job counts as done");
    expect(&store, &format!("{run} -- false"), 0, "is already done");
}
