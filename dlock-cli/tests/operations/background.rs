//! `dlock run` waits for the background work of a command that has succeeded, but not for what is no work.

use crate::common::{SOON, TestStore};
use crate::jobs::runs;
use crate::shell::{expect, finish, program, start, terminate};
use dlock_fixtures::wait_until;

/// The wait for work then lasts ten minutes, and the other waits their usual ten seconds.
const RUN: &str = "DLOCK_TEST_HOUR=600 exec dlock run";
/// The wait for work then lasts two seconds.
const HURRIED_RUN: &str = "DLOCK_TEST_HOUR=2 dlock run";
const WAITS: &str = "while the command's background work runs";

/// Writes `./upload`, which works until the file `go` exists.
fn with_upload() -> TestStore {
    let store = TestStore::local();
    program(
        &store,
        "upload",
        "echo began >>$J; until [ -e go -o ! -e upload ]; do sleep 0.1; done; echo uploaded >>$J",
    );
    store
}

#[test]
fn lock_covers_an_upload_that_takes_more_than_ten_seconds() {
    let store = with_upload();
    let run = start(&store, "exec dlock run --once-for 1 k -c './upload &' 2>>$J");
    store.wait_for(WAITS, SOON);
    for part in ["up to 1h", "\"upload\" (pid ", "`wait $!`", "`setsid -f`", "--linger 10s"] {
        assert!(store.journal().contains(part), "{part}: {}", store.journal());
    }
    expect(&store, "dlock run --try k -- true", 75, "");
    assert_eq!(runs(&store, "k")[0]["state"], "running");
    expect(&store, "touch go", 0, "");
    assert_eq!(finish(run).0, Some(0));
    assert!(store.journal().ends_with("uploaded\n") && store.journal().matches(WAITS).count() == 1);
    let run = &runs(&store, "k")[0];
    assert!(run["state"] == "succeeded" && run["detail"].is_null(), "{run}");
}

#[test]
fn work_that_dlock_must_end_fails_the_run_and_is_not_repeated_before_a_retry() {
    for option in ["--once-for 1", "--once-per 3650d", "--once-for 1 --attempts 5"] {
        let store = with_upload();
        expect(&store, &format!("{HURRIED_RUN} {option} k -c './upload &'"), 76, "`dlock retry KEY`");
        assert_eq!((store.journal().as_str(), runs(&store, "k")[0]["state"].as_str()), ("began\n", Some("failed")));
        let again = format!("dlock run {option} k -- echo again");
        expect(&store, &again, 77, "may have done its work");
        let shown = expect(&store, "dlock jobs k", 0, "background work");
        assert!(!shown.contains(&u32::MAX.to_string()), "{shown}");
        expect(&store, "dlock retry k", 0, "new attempts");
        expect(&store, &format!("dlock run {option} k -- false"), 1, "");
        expect(&store, &again, 0, "again");
    }
}

#[test]
fn work_that_max_hold_ends_is_not_repeated_either_but_a_command_that_it_ends_is() {
    let store = with_upload();
    let run = "dlock run --once-for 1 --max-hold 6s --grace 1s";
    expect(&store, &format!("{run} a -c './upload &'"), 76, "max_hold");
    expect(&store, &format!("{run} a -- echo again"), 77, "may have done its work");
    expect(&store, &format!("{run} b -c 'trap \"exit 0\" TERM; sleep 600 & wait'"), 76, "max_hold");
    expect(&store, &format!("{run} b -- echo again"), 0, "again");
}

#[test]
fn ended_work_blocks_neither_another_id_nor_a_plain_run() {
    let store = with_upload();
    for (first, second) in [("--once-for 1 a", "--once-for 2 a"), ("--history b", "--history b"), ("c", "c")] {
        expect(&store, &format!("{HURRIED_RUN} {first} -c './upload &'"), 76, "the run has failed");
        expect(&store, &format!("dlock run {second} -- echo again"), 0, "again");
    }
}

/// Each of these would outlast the test's patience if it counted as work.
#[test]
fn what_is_no_work_ends_soon_and_keeps_the_status() {
    let watchdog = "(sleep 600 & echo $! >left; wait; kill $$) & until [ -s left ]; do sleep 0.05; done; kill $!";
    let cases = [
        ("", watchdog, 0, "succeeded"),
        ("", "setsid -f ./upload >/dev/null 2>&1", 0, "succeeded"),
        ("", "./upload & exit 3", 3, "failed"),
        ("--linger 0s", "./upload &", 0, "succeeded"),
        ("--linger 11s", "./upload &", 0, "succeeded"),
        ("", "trap \"exit 0\" TERM; ./upload & kill $(cat dlock); wait", 0, "cancelled"),
    ];
    let started = cases.map(|(options, script, ..)| {
        let store = with_upload();
        (start(&store, &format!("echo $$ >dlock; {RUN} --once-for 1 {options} k -c '{script}'")), store)
    });
    for ((run, store), (_, script, status, state)) in started.into_iter().zip(cases) {
        let (code, text) = finish(run);
        assert!(code == Some(status) && !text.contains(WAITS), "{script}: {code:?}: {text}");
        assert_eq!(runs(&store, "k")[0]["state"], state, "{script}");
    }
}

#[test]
fn signal_ends_the_wait_even_for_work_that_ignores_it() {
    let started = ["", "trap \"\" TERM;"].map(|first| {
        let store = with_upload();
        (start(&store, &format!("{RUN} --grace 1s k -c '{first} ./upload &' 2>>$J")), store)
    });
    for (run, store) in started {
        wait_until("dlock waits", SOON, || store.journal().contains(WAITS));
        terminate(&run);
        assert_eq!(finish(run).0, Some(0), "{}", store.journal());
        assert!(!store.journal().contains("uploaded"));
    }
}
