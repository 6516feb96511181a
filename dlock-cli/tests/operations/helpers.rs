//! A helper, which only serves a daemon or later callers, keeps no lock and gets no signal. Work does both.

use crate::common::{Replica, SOON, TestStore};
use crate::cron::named;
use crate::jobs::runs;
use crate::shell::{expect, finish, program, start, terminate};
use dlock_fixtures::wait_until;
use rustix::process::{Pid, Signal, kill_process_group};
use std::fs;
use std::process::Child;

const TEE: &str = "exec > >(tee log); echo $! >helper; setsid -f ./daemon";

/// Each script starts a helper, which keeps the file `log` growing.
const HELPERS: [&str; 7] = [
    TEE,
    "exec > >(cat | tee log); echo $! >helper; setsid -f ./daemon",
    "exec > >(while read -r line; do date >>log; done); echo $! >helper; setsid -f ./daemon",
    "mkfifo pipe; tee log <pipe & echo $! >helper; setsid -f ./daemon >pipe",
    // Like ssh's master, this daemon talks to its proxy through further descriptors.
    "mkfifo pipe; setsid -f sh -c 'exec 5>&1 6<pipe >>log; while [ -e job ] && echo >&5 && read -r line <&6; do echo; \
     sleep 0.2; done' | cat >pipe & echo $! >helper",
    "{ echo $BASHPID >helper; exec yes; } | setsid -f ./daemon >log &",
    "ln -s /bin/sh git; ln -s daemon credential-cache--daemon; ./git credential-cache--daemon >log & echo $! >helper",
];

/// Writes `job`, which starts `helper` and then runs `rest`. All processes end with the store's folder.
fn with_job(helper: &str, rest: &str) -> TestStore {
    let store = TestStore::local();
    program(&store, "daemon", "while [ -e job ]; do echo; sleep 0.2; done");
    program(&store, "work", "while [ -e job ]; do sleep 0.2; done");
    let job = format!("{helper}\nuntil [ -s log -o ! -e job ]; do sleep 0.05; done\necho ran it >>$J\n{rest}\n");
    fs::write(store.path("job"), job).unwrap();
    store
}

/// The helper keeps the output open, so that goes to a file.
fn run(store: &TestStore, hour: u32, options: &str) -> Child {
    start(store, &format!("DLOCK_TEST_HOUR={hour} exec dlock run {options} k -- bash job >messages 2>&1"))
}

fn read(store: &TestStore, name: &str) -> String {
    fs::read_to_string(store.path(name)).unwrap_or_default()
}

/// Whether the process runs whose id is in this file.
fn is_running(store: &TestStore, name: &str) -> bool {
    let pid: u32 = read(store, name).trim().parse().unwrap();
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

#[track_caller]
fn assert_ends_with(store: &TestStore, mut run: Child, status: i32) {
    wait_until(&read(store, "job"), SOON, || run.try_wait().unwrap().is_some());
    assert_eq!(finish(run).0, Some(status), "{}{}", read(store, "job"), read(store, "messages").trim());
}

#[track_caller]
fn assert_helper_lives(store: &TestStore) {
    let length = read(store, "log").len();
    wait_until(&read(store, "job"), SOON, || read(store, "log").len() > length + 1);
    assert!(is_running(store, "helper"), "{}", read(store, "job"));
}

#[test]
fn run_ends_with_the_status_of_its_command_and_the_helper_lives_on() {
    let cases = HELPERS.map(|helper| (helper, 0)).into_iter().chain([(TEE, 3)]);
    let stores: Vec<_> = cases.map(|(helper, status)| (with_job(helper, &format!("exit {status}")), status)).collect();
    let started: Vec<_> = stores.iter().map(|(store, _)| run(store, 600, "--once-for 1")).collect();
    for ((store, status), run) in stores.iter().zip(started) {
        assert_ends_with(store, run, *status);
        assert_eq!(runs(store, "k")[0]["state"], if *status == 0 { "succeeded" } else { "failed" });
        assert!(!read(store, "messages").contains("SIGTERM"));
        expect(store, "dlock run --try k -- true", 0, "");
        assert_helper_lives(store);
    }
}

#[test]
#[cfg(feature = "exporter")]
fn work_beside_a_helper_keeps_the_lock_and_only_the_work_is_ended() {
    let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let waits_for_server = format!("cat </dev/tcp/127.0.0.1/{}", server.local_addr().unwrap().port());
    let listens = format!("dlock exporter --listen 127.0.0.1:{}", dlock_fixtures::free_port());
    let stores = [
        "(sleep 60; echo)",
        &waits_for_server,
        &listens,
        "./work | cat",
        "mkfifo orders; cat <>orders",
        "(trap '' TERM; ./work)",
        // A daemon writes this work's log.
        "./work | setsid -f cat",
        "setsid -fw ./work | { cat; ./work; }",
        // A client of ssh lends its output to the master in this way.
        "{ setsid -f ./work 5>&1 >/dev/null; ./work; } | { cat; ./work; }",
    ]
    .map(|work| with_job(TEE, &format!("{work} & echo $! >worker")));
    let started = stores.each_ref().map(|store| run(store, 4, "--grace 1s"));
    for (store, run) in stores.iter().zip(started) {
        assert_ends_with(store, run, 76);
        assert!(!is_running(store, "worker") && !read(store, "messages").contains("\"tee\""), "{}", read(store, "job"));
        assert_helper_lives(store);
    }
}

#[test]
#[ignore = "full: sleeps for a minute"]
fn work_that_sleeps_for_a_minute_finishes_under_the_lock() {
    let store = with_job(TEE, "(sleep 60; dlock show --quiet k && echo still locked >>$J) &");
    assert_eq!(finish(run(&store, 3_600, "")).0, Some(0));
    assert_eq!(store.entries("still"), ["locked"]);
    assert_helper_lives(&store);
}

#[test]
fn helper_survives_each_way_in_which_dlock_ends_a_command() {
    let ends = ["break", "signal", "signal to the group", "killed dlock", "killed supervisor"];
    let rest = "echo $PPID >supervisor; echo $$ >worker; echo ready >>$J; exec ./work";
    // This daemon is still a child of the command.
    let with_child = "exec > >(tee log); echo $! >helper; setsid ./daemon &";
    let stores = ends.map(|end| with_job(if end.starts_with("signal") { with_child } else { TEE }, rest));
    let started = stores.each_ref().map(|store| run(store, 600, "--ttl 15s --signal-all"));
    for ((store, mut run), end) in stores.iter().zip(started).zip(ends) {
        store.wait_for("ready", SOON);
        match end {
            "break" => drop(expect(store, "dlock break k", 0, "")),
            "signal" => terminate(&run),
            "signal to the group" => kill_process_group(Pid::from_child(&run), Signal::TERM).unwrap(),
            "killed dlock" => run.kill().unwrap(),
            _ => drop(expect(store, "kill -9 $(cat supervisor)", 0, "")),
        }
        wait_until(end, SOON, || !is_running(store, "worker"));
    }
    for store in &stores {
        wait_until("the supervisor ends", SOON, || !is_running(store, "supervisor"));
        assert_helper_lives(store);
    }
}

#[test]
fn foreground_work_that_reads_from_a_daemon_ends_with_the_lock() {
    let reader = "{ echo $BASHPID >worker; echo ready >>$J; while read -r line; do :; done; }";
    let cases = [
        ("break", format!("{{ setsid -f ./daemon; }} | {reader}")),
        ("signal", format!("setsid -w ./daemon | {reader}")),
        ("break", format!("exec > >(tee copy); setsid -w ./daemon | {reader}")),
        ("break", format!("ln -s /bin/bash ssh; {{ setsid -f ./daemon; }} | ./ssh -c '{reader}'")),
    ];
    let stores = cases.each_ref().map(|(_, rest)| with_job("echo >log", &format!("{rest}\necho after")));
    let started = stores.each_ref().map(|store| run(store, 600, "--ttl 15s"));
    for ((store, run), (end, rest)) in stores.iter().zip(started).zip(cases) {
        store.wait_for("ready", SOON);
        if end == "break" {
            expect(store, "dlock break k", 0, "");
        } else {
            terminate(&run);
        }
        finish(run);
        wait_until(&rest, SOON, || !is_running(store, "worker"));
    }
}

#[test]
fn entry_of_a_crontab_runs_again_while_its_helpers_live() {
    let stores = [TEE, HELPERS[4], HELPERS[6]].map(|helper| with_job(helper, ""));
    let crontab = named("a", "if [ -e helper ]; then echo ran again >>$J; else bash job; fi");
    let replicas = stores.each_ref().map(|store| Replica::start(store, "r", &crontab));
    for (store, replica) in stores.iter().zip(replicas) {
        store.wait_for_entries("ran", 2);
        let log = replica.stop();
        assert!(!log.contains("keep its run open") && !log.contains("failed") && !log.contains("interrupted"), "{log}");
        assert_helper_lives(store);
    }
}

#[test]
fn entry_of_a_crontab_waits_for_the_work_beside_its_helper() {
    let store = with_job(TEE, "./work & echo $! >worker");
    let replica = Replica::start(&store, "r", "@reboot bash job\n");
    replica.wait_for("keep its run open");
    assert!(!replica.log().contains("succeeded") && !replica.log().contains("\"tee\""));
    expect(&store, "kill $(cat worker)", 0, "");
    replica.wait_for("succeeded");
    replica.stop();
    assert_helper_lives(&store);
}

/// The `sleep`, which is no work either, makes `dlock` wait for long enough.
const NO_WORK: &str = "sleep 100 &";

#[test]
fn signal_after_the_success_of_the_command_never_repeats_an_id() {
    let cases = [
        (NO_WORK, "--once-for 1", "succeeded", 0, "already done"),
        (NO_WORK, "--once-per 3650d", "succeeded", 0, "already done"),
        ("./work &", "--linger 1m --once-for 1", "succeeded", 0, "already done"),
        ("./work &", "--once-for 1", "failed", 77, "may have done its work"),
        ("./work &", "--once-per 3650d", "cancelled", 0, "second run"),
    ];
    for is_to_group in [false, true] {
        let stores = cases.map(|(rest, ..)| with_job(TEE, rest));
        let options = cases.map(|(_, option, ..)| format!("--verbose {option}"));
        let started: Vec<_> = stores.iter().zip(options).map(|(store, options)| run(store, 600, &options)).collect();
        for (store, run) in stores.iter().zip(&started) {
            wait_until("dlock waits", SOON, || read(store, "messages").contains("left running"));
            match is_to_group {
                true => kill_process_group(Pid::from_child(run), Signal::TERM).unwrap(),
                false => terminate(run),
            }
        }
        for ((store, run), (_, option, state, status, part)) in stores.iter().zip(started).zip(cases) {
            let code = finish(run).0;
            assert_eq!(runs(store, "k")[0]["state"], state, "{option}: {}", read(store, "messages").trim());
            assert_eq!(code, Some(143));
            expect(store, &format!("dlock run {option} k -- echo second run"), status, part);
            assert_helper_lives(store);
        }
    }
}

#[test]
fn shutdown_of_a_replica_interrupts_only_a_run_that_has_work_left() {
    for (rest, end) in [(NO_WORK, "succeeded"), ("./work &", "interrupted")] {
        let store = with_job(TEE, rest);
        let mut replica = Replica::start(&store, "r", "@reboot bash job\n");
        replica.wait_for("keep its run open");
        replica.signal(Signal::TERM);
        replica.wait_for("waiting for the current runs");
        wait_until("the replica ends", SOON, || {
            replica.signal(Signal::TERM);
            replica.process.try_wait().unwrap().is_some()
        });
        assert!(replica.log().contains(&format!("@reboot: {end}")));
        assert_helper_lives(&store);
    }
}
