//! The histories and the orders of jobs.

use crate::sample::{HELD, Sample, assert_has, has, read};
use serde_json::{Value, json};

const WAITS_FOR_AN_OPERATOR: i32 = 77;

const SAMPLES: [&str; 6] = [
    "local-histories",
    "local-schedule",
    "local-orders",
    "local-overlap-starts",
    "local-overlap-results",
    "local-attempts",
];

#[test]
fn histories_and_pauses_are_shown_as_their_writer_showed_them() {
    for name in SAMPLES {
        Sample::local_jobs(name).assert_is_whole();
    }
}

#[test]
fn done_job_does_not_run_again_unless_it_was_forgotten() {
    let sample = Sample::local_jobs("local-histories");
    assert!(!sample.runs("import", "--once-for=batch-7"));
    assert!(sample.runs("import", "--once-for=batch-8"));
    assert!(sample.runs("crashed", "--once-for=1"));
    assert!(sample.runs("forgotten", "--once-for=1"));
}

#[test]
fn pause_attempts_and_retry_stay_in_force() {
    for name in ["local-orders", "local-attempts"] {
        let sample = Sample::local_jobs(name);
        sample.expect(HELD, &["run", "--history", "paused", "--", "true"]);
        sample.expect(WAITS_FOR_AN_OPERATOR, &["run", "--once-for=1", "--attempts=2", "exhausted", "--", "true"]);
        let retried = sample.expect(0, &["run", "--once-for=1", "--attempts=2", "retried", "--", "echo", "ran"]);
        assert_eq!(retried, "ran\n");
    }
}

/// The long ids share a page, so some of them are on the pages below it.
#[test]
fn archived_ids_do_not_run_again() {
    let sample = Sample::local_jobs("local-archive");
    for id in read("local-archive.ids").lines() {
        assert!(!sample.runs("import", &format!("--once-for={id}")), "{id}");
    }
    assert!(sample.runs("import", "--once-for=batch-36"));
}

/// The first id has failed twice, and the others once.
#[test]
fn archived_attempts_still_count() {
    let sample = Sample::local_jobs("local-archived-attempts");
    let run = |status, id, command| sample.expect(status, &["run", id, "--attempts=2", "import", "--", command]);
    run(WAITS_FOR_AN_OPERATOR, "--once-for=batch-1", "true");
    run(1, "--once-for=batch-2", "false");
    run(WAITS_FOR_AN_OPERATOR, "--once-for=batch-2", "true");
    sample.expect(0, &["retry", "import"]);
    run(0, "--once-for=batch-1", "true");
}

#[test]
fn run_whose_background_work_was_ended_waits_for_a_retry() {
    let sample = Sample::local_jobs("local-awaits-retry");
    sample.assert_is_whole();
    sample.expect(WAITS_FOR_AN_OPERATOR, &["run", "--once-for=1", "import", "--", "true"]);
    sample.expect(0, &["retry", "import"]);
    assert!(sample.runs("import", "--once-for=1"));
}

/// A field that the checkout does not read would be lost when it rewrites the note.
#[test]
fn rewritten_note_keeps_every_field() {
    for name in SAMPLES {
        let sample = Sample::local_jobs(name);
        let before = sample.notes();
        for (note, _) in before.iter().filter(|(_, note)| note["orders"].is_null()) {
            let key = note.strip_prefix("app/").unwrap();
            if key == "paused" {
                sample.expect(0, &["resume", key]);
            }
            assert!(sample.runs(key, "--history"));
            if key != "paused" {
                sample.expect(0, &["pause", key]);
            }
        }
        let after = sample.notes();
        for (note, then) in before {
            let (_, now) = after.iter().find(|(other, _)| *other == note).unwrap();
            assert_ne!(now["write"], then["write"], "{name}: {note} was not rewritten");
            assert_keeps(now, then);
        }
    }
}

fn assert_keeps(now: &Value, mut then: Value) {
    for run in then["runs"].as_array().unwrap() {
        assert!(now["runs"].as_array().unwrap().iter().any(|kept| has(kept, run)), "{run} is not in {now}");
    }
    // `dlock resume` changes these two.
    if let Some(Value::Object(pause)) = then.pointer_mut("/orders/pause") {
        pause.remove("changed");
        pause.remove("until");
    }
    assert_has(now, &json!({ "erased": then["erased"], "orders": then["orders"] }));
}

/// The stored run names no schedule, only its period. That period fits the schedule that a replica has announced.
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs libfaketime; use `cargo xtask test`")]
fn run_without_a_schedule_counts_for_the_announced_one() {
    let sample = Sample::local_jobs("local-schedule");
    let printed = |arguments: &[&str]| {
        let output = sample.command_at("2026-03-02 22:00:30", arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    assert_eq!(printed(&["run", "--once-per=0 22 * * 1-5", "cron/report", "--", "echo", "ran"]), "");
    let shown = printed(&["jobs", "cron/report"]);
    assert!(shown.contains("0 22 * * 1-5"), "{shown}");
}
