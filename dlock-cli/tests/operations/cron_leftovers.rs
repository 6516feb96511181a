//! `dlock` names the processes that keep a run open after its command has exited.

use crate::common::{Replica, TestStore};
use crate::cron::{UNTIL_GO, go, named};
use crate::shell::{expect, program};
use rustix::process::{Pid, Signal, kill_process};

const KEEP_OPEN: &str = "keep its run open";

/// Writes a script that does its work under a watchdog. The journal gets the id of the `sleep` that stays.
fn script_with_watchdog(store: &TestStore) {
    let body = "rm -f left; (sleep 100 & echo $! >left; wait; kill $$) & dog=$!
until [ -s left ]; do sleep 0.05; done
kill $dog; echo left $(cat left) >>$J";
    program(store, "task", body);
}

#[test]
fn each_run_names_the_sleep_of_its_watchdog_once() {
    let store = TestStore::local();
    script_with_watchdog(&store);
    let mut replica = Replica::start(&store, "r", &named("a", "./task"));
    for run in 1..=2 {
        store.wait_for_entries("left", run);
        let left = &store.entries("left")[run - 1];
        let warning = format!("cron/a: warning: the command has exited, but these processes {KEEP_OPEN}");
        replica.wait_for(&format!("{warning}: \"sleep\" (pid {left}); "));
        replica.wait_for_count("is skipped", replica.log().matches("is skipped").count() + 1);
        assert_eq!(replica.log().matches(KEEP_OPEN).count(), run);
        assert_eq!(replica.log().matches("cron/a: succeeded").count(), run - 1, "the run must stay open");
        if run == 2 {
            replica.signal(Signal::TERM);
            replica.wait_for("waiting for the current runs");
        }
        kill_process(Pid::from_raw(left.parse().unwrap()).unwrap(), Signal::TERM).unwrap();
        replica.wait_for_count("cron/a: succeeded", run);
    }
    assert_eq!(replica.exit_code(), Some(0));
    for advice in ["`wait`", "`setsid -f`", "`# dlock: timeout=DURATION`"] {
        assert!(replica.log().contains(advice), "{advice}");
    }
}

#[test]
fn ordinary_commands_and_those_that_follow_the_advice_get_no_message() {
    let store = TestStore::local();
    let entries = [
        ("plain", "", "true"),
        ("slow", "", "sleep 3"),
        ("pipeline", "", "seq 1000 | sort | head -1"),
        ("filter", "", "bash -c 'echo a | tee >(sleep 0.2; cat)'"),
        ("child", "", "sleep 0.2 &"),
        ("waits", "", "sleep 3 & wait"),
        ("daemon", "", "setsid -f sleep 5"),
        ("limited", "timeout=45s", "sleep 3"),
    ];
    let lines = entries.map(|(name, options, command)| format!("# dlock: name={name} {options}\n@reboot {command}\n"));
    let replica = Replica::start(&store, "r", &lines.concat());
    replica.wait_for_count("@reboot: succeeded", entries.len());
    let log = replica.stop();
    assert!(!log.contains(KEEP_OPEN), "{log}");
}

#[test]
fn entry_with_overlap_gets_one_note_and_no_warning() {
    let store = TestStore::local();
    let replica = Replica::start(&store, "r", &named("a overlap", &format!("echo a run >>$J; ({UNTIL_GO}) &")));
    replica.wait_for(KEEP_OPEN);
    store.wait_for_entries("a", store.entries("a").len() + 3);
    go(&store);
    let log = replica.stop();
    assert!(log.matches(KEEP_OPEN).count() == 1 && !log.contains("warning"), "{log}");
}

#[test]
fn run_names_what_it_waits_for_only_with_verbose() {
    let store = TestStore::local();
    assert_eq!(expect(&store, "dlock run --linger 1m k -c 'sleep 3 &'", 0, ""), "");

    script_with_watchdog(&store);
    let script = "dlock run --verbose --linger 1m k -- ./task 2>log &
                  until grep -qs 'left running' log || [ ! -e task ]; do sleep 0.05; done
                  kill $(cat left); wait $! && cat log";
    let log = expect(&store, script, 0, "--linger");
    let message = format!("what the command left running: \"sleep\" (pid {});", store.entries("left")[0]);
    assert_eq!(log.matches(&message).count(), 1, "{log}");
}
