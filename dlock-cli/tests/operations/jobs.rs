//! `--once-per`, `--once-for`, `dlock jobs` and `dlock forget`.

use crate::common::{SOON, TestStore};
use crate::shell::{expect, finish, start, terminate};
use serde_json::Value;

pub(crate) fn runs(store: &TestStore, key: &str) -> Vec<Value> {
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
    expect(&store, "dlock jobs k", 0, "exit status 3");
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
    // The stopped run has raised the limit.
    expect(&store, &format!("{run} sleep 70"), 0, "");
}

#[test]
fn options_without_a_meaning_are_refused() {
    let store = TestStore::local();
    for (options, hint) in [
        ("--once-per 0s", "period"),
        ("--once-per fortnight", "month"),
        ("--once-per @nightly", "@nightly"),
        ("--once-per '0 25 * * *'", "as its hour"),
        ("--once-per '0 0 30 2 *'", "never fires"),
        ("--once-per 0 3 * * *", "in quotes"),
        ("--once-per 30 3 * * 1-5", "in quotes"),
        ("--once-per=*/5 * * * *", "in quotes"),
        ("--once-per * * * * *", "in quotes"),
        ("--once-per \"$(touch a b; echo 0 3 * * *)\"", "file names"),
        ("--once-per 15,45 3 * * *", "in quotes"),
        ("--once-per day --attempts 0", "at least 1"),
        ("--attempts 2", "--once-per"),
        ("--history --attempts 2", "--history"),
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
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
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
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn loss_that_only_the_release_notices_says_whether_the_job_is_done() {
    let store = TestStore::redis();
    let run = "dlock run --ttl 10m --once-for v1 k";
    assert!(!expect(&store, &format!("{run} -c 'dlock break k; exit 3'"), 76, "was lost").contains("done"));
    expect(&store, &format!("{run} -- dlock break k"), 76, "the job counts as done");
    expect(&store, &format!("{run} -- false"), 0, "is already done");
}

#[test]
fn attempts_count_for_all_callers_but_only_if_the_command_has_started() {
    let store = TestStore::local();
    let run = "dlock run --once-for v1 --attempts 2 --skip-code 0 k";
    expect(&store, &format!("{run} -- ./missing"), 127, "");
    assert_eq!(expect(&store, &format!("{run} -c 'exit 3'"), 3, ""), "");
    let mut crashing = start(&store, &format!("exec {run} -c 'echo works >>$J; sleep 200'"));
    store.wait_for("works", SOON);
    crashing.kill().unwrap();
    finish(crashing);
    let message = expect(&store, &format!("{run} -- true"), 77, "no attempt left for this id");
    assert_eq!(message.lines().count(), 1, "{message}");
    assert!(message.contains("--force"), "{message}");
    expect(&store, &format!("{run} --force -- echo works"), 0, "works");
    expect(&store, &format!("{run} -- false"), 0, "");
}

#[test]
fn list_has_one_line_per_job_with_its_last_outcome() {
    let store = TestStore::local();
    expect(&store, "dlock run --once-for s1 mig -- true; dlock run --history mig/2 -- true", 0, "");
    expect(&store, "dlock run --once-for s2 mig -- false", 1, "");
    for (prefix, lines) in [("", 2), ("mi", 2), ("mig", 8), ("mig/2", 3)] {
        let shown = expect(&store, &format!("dlock jobs {prefix}"), 0, "mig/2: succeeded (");
        assert_eq!(shown.lines().count(), lines, "{shown}");
    }
    assert!(expect(&store, "dlock jobs", 0, "for s2, exit status 1), last success").starts_with("mig: failed ("));
}

#[test]
fn skip_behind_another_id_is_reported_even_if_skips_are_silenced() {
    let store = TestStore::local();
    let skip = |id| format!("env -u DLOCK_SCOPE dlock run --once-for {id} --try --skip-code 0 k -- false");
    expect(&store, &format!("dlock run --once-for a k -- {}", skip("b")), 0, "is for another id");
    assert_eq!(expect(&store, &format!("dlock run --once-for c k -- {}", skip("c")), 0, ""), "");
}
