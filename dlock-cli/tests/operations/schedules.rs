//! `--once-per` on machines whose clocks show a given time.

use crate::common::{SOON, TestStore};
use crate::jobs::runs;
use crate::shell::{expect, finish, start, terminate};
use dlock_fixtures::needed;

/// Variables with which a script's clock stands still at this time in UTC.
pub(crate) fn at(time: &str) -> String {
    let library = needed("libfaketimeMT.so.1");
    format!("export TZ=UTC LD_PRELOAD='{library}' FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME='{time}';")
}

/// Returns all that a silenced call has printed. Its command prints the time for which it runs.
fn call(store: &TestStore, period: &str, time: &str) -> String {
    let options = format!("--once-per '{period}' --wait 1h --skip-code 0");
    expect(store, &format!("{} dlock run {options} k -c 'echo ran $DLOCK_SCHEDULED_AT'", at(time)), 0, "")
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs libfaketime; use `cargo xtask test`")]
fn each_start_counts_for_its_scheduled_time() {
    for (period, starts) in [
        ("0 * * * *", [("01 10:00:00", "01T10"), ("01 10:59:59", "01T11"), ("01 12:00:00", "01T12")]),
        ("hour", [("01 10:00:00", "01T10"), ("01 10:59:59", "01T11"), ("01 11:00:01", "")]),
        ("0 22 * * *", [("01 22:00:00", "01T22"), ("01 22:04:00", ""), ("02 22:00:00", "02T22")]),
    ] {
        let store = TestStore::local();
        for (time, scheduled) in starts {
            let expected =
                if scheduled.is_empty() { String::new() } else { format!("ran 2027-03-{scheduled}:00:00Z\n") };
            assert_eq!(call(&store, period, &format!("2027-03-{time}")), expected, "{period} at {time}");
        }
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs libfaketime; use `cargo xtask test`")]
fn early_start_does_not_run_its_command_before_the_period() {
    let store = TestStore::local();
    // With `@`, the clock runs, from this time in each process. `/proc/uptime` is not faked.
    let uptime = "cut -d' ' -f1 /proc/uptime";
    let script = format!("{uptime}; {} dlock run --once-per hour --try k -- {uptime}", at("@2027-03-01 10:59:56"));
    let printed = expect(&store, &script, 0, "");
    let times: Vec<f64> = printed.lines().map(|line| line.parse().unwrap()).collect();
    let is_early = runs(&store, "k")[0]["period"].as_str().unwrap().contains("T11:00:00");
    assert!(is_early && times[1] - times[0] > 3.9, "{printed}");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs libfaketime; use `cargo xtask test`")]
fn month_is_that_of_the_calendar() {
    let store = TestStore::local();
    for month in 1..=4 {
        let printed = call(&store, "1month", &format!("2027-0{month}-03 03:00:00"));
        assert_eq!(printed, format!("ran 2027-0{month}-01T00:00:00Z\n"));
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs libfaketime; use `cargo xtask test`")]
fn job_for_weekdays_is_overdue_only_after_a_weekday() {
    let store = TestStore::local();
    call(&store, "0 9 * * 1-5", "2027-03-05 09:00:00");
    for (day, is_overdue) in [(7, false), (9, true)] {
        let shown = expect(&store, &format!("{} dlock jobs", at(&format!("2027-03-0{day} 12:00:00"))), 0, "succeeded");
        assert_eq!(shown.contains("OVERDUE"), is_overdue, "{shown}");
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs libfaketime; use `cargo xtask test`")]
fn skip_that_looks_wrong_is_reported_even_if_skips_are_silenced() {
    for (first, second, warning) in [
        (("day", "2028-03-01 03:00:00"), ("day", "2027-03-01 03:00:00"), "a run in the future"),
        (("0 22 * * *", "2027-03-01 22:00:00"), ("0 22 * * *", "2027-03-02 07:30:00"), "far from any scheduled time"),
        (("0 3 1 * *", "2027-03-01 03:00:00"), ("0 4 1 * *", "2027-03-01 04:00:00"), "under another schedule"),
        (("@weekly", "2027-03-02 00:00:00"), ("@weekly", "2027-03-07 00:00:00"), "begins on Monday"),
        (("day", "2027-03-07 03:00:00"), ("week", "2027-03-07 04:00:00"), "another length of period"),
    ] {
        let store = TestStore::local();
        call(&store, first.0, first.1);
        let printed = call(&store, second.0, second.1);
        assert!(printed.contains(warning) && printed.lines().count() == 1, "{printed}");
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn skip_behind_a_run_that_hangs_is_reported_unless_it_is_for_this_period() {
    let store = TestStore::redis();
    let run = "dlock run --once-per '0 3 * * *' --ttl 10m --skip-code 0 k";
    let hung = start(&store, &format!("{} exec {run} -c 'echo works >>$J; exec sleep 200'", at("2027-03-01 03:00:00")));
    store.wait_for("works", SOON);
    for limit in ["--try", "--wait 1s"] {
        let call = |day| format!("{} {run} {limit} -- false", at(&format!("2027-03-0{day} 03:00:01")));
        assert_eq!(expect(&store, &call(1), 0, ""), "");
        expect(&store, &call(2), 0, "is for an earlier period");
    }
    terminate(&hung);
    finish(hung);
    let late = format!("{} dlock run k -- env -u DLOCK_SCOPE {run} --try -- false", at("2027-03-08 03:00:00"));
    expect(&store, &late, 0, "the job is overdue");
}

#[test]
fn waiting_command_leaves_at_the_next_time_of_its_schedule() {
    let store = TestStore::local();
    let hung = start(&store, "exec dlock run --once-per '*/2 * * * * *' k -c 'echo works >>$J; exec sleep 200'");
    store.wait_for("works", SOON);
    for (options, status) in [("--wait 1h --skip-code 0", 0), ("", 75)] {
        expect(
            &store,
            &format!("dlock run --once-per '*/2 * * * * *' {options} k -- false"),
            status,
            "the job is skipped",
        );
    }
    terminate(&hung);
    finish(hung);
}

#[test]
#[ignore = "full: waits until after midnight"]
fn caller_of_a_day_still_takes_over_after_midnight() {
    let store = TestStore::local();
    let run = format!("{} exec dlock run --once-per day --wait 1h k", at("@2027-03-01 23:59:51"));
    let failing = start(&store, &format!("{run} -c 'echo works >>$J; sleep 11; false'"));
    store.wait_for("works", SOON);
    expect(&store, &format!("{run} -c 'echo ran $DLOCK_SCHEDULED_AT'"), 0, "ran 2027-03-01T");
    finish(failing);
}

#[test]
fn history_says_if_background_work_was_ended() {
    let store = TestStore::local();
    expect(&store, "dlock run --once-for v1 --linger 100ms k -c 'sleep 200 & true'", 0, "sent SIGTERM");
    let run = &runs(&store, "k")[0];
    assert!(run["state"] == "succeeded" && run["detail"].as_str().unwrap().contains("--linger"), "{run}");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs libfaketime; use `cargo xtask test`")]
fn fleet_changes_from_day_to_a_schedule_one_machine_at_a_time() {
    let store = TestStore::local();
    for night in 0..12 {
        let changed = night / 3;
        // Each machine is the first in one of three nights.
        for second in 0..3 {
            let is_changed = (night + second) % 3 < changed;
            let period = if is_changed { "0 22 * * *" } else { "day" };
            let printed = call(&store, period, &format!("2027-03-{} 22:00:0{second}", 10 + night));
            let is_right = if second == 0 {
                printed.starts_with("ran") && printed.lines().count() == 1
            } else {
                printed.is_empty()
            };
            assert!(is_right, "night {night}, second {second}, {period}: {printed}");
        }
    }
}
