//! Which processes `dlock run` signals and waits for.

use crate::common::{SOON, TestStore, stderr, wait_for_exit};
use crate::pty::Terminal;
use dlock_fixtures::wait_until;
use rustix::process::{Pid, Signal, kill_process};
use std::process::Stdio;

fn pid(store: &TestStore, name: &str) -> Pid {
    let read = || std::fs::read_to_string(store.path(name)).unwrap_or_default();
    wait_until(name, SOON, || read().ends_with('\n'));
    Pid::from_raw(read().trim().parse().unwrap()).unwrap()
}

/// A job whose workers try in several ways to get out of reach. Each worker adds its process id to the file `workers`.
const SCATTERED_JOB: &str = r#"
work='echo $$ >>workers; exec sleep 60'
timeout 60 sh -c "$work" &
timeout 60 sh -c "trap '' TERM; $work" &
(nohup timeout 60 sh -c "$work" >/dev/null 2>&1 &)
bash -c 'set -m; sh -c "$0" & disown' "$work" 2>/dev/null </dev/null
setsid sh -c 'echo $$ >daemon; exec sleep 60' >/dev/null 2>&1 </dev/null &
echo $PPID >supervisor
timeout 60 sh -c "$work"
echo done
"#;

#[derive(Clone, Copy, Debug)]
enum End {
    ToDlock(Signal),
    SupervisorKilled,
    /// `dlock` is suspended until its lease has run out.
    Suspended,
    StoreCutOff,
    MaxHold,
}

fn no_worker_runs_beside_the_next_holder(store: &TestStore, end: End, has_terminal: bool) {
    std::fs::write(store.path("job"), SCATTERED_JOB).unwrap();
    let link = matches!(end, End::StoreCutOff).then(|| store.link());
    let limit = if matches!(end, End::MaxHold) { "--max-hold 6s" } else { "" };
    // A short TTL only serves the ends that wait for an expiry.
    let is_alive = matches!(end, End::ToDlock(Signal::TERM) | End::SupervisorKilled | End::MaxHold);
    let ttl = if is_alive { "--ttl 1m --grace 1s" } else { "--ttl 4s" };
    let script = format!(
        "$DLOCK run {ttl} --linger 1s {limit} k -- sh job & echo $! >dlock; sh -c 'until [ -e end ]; do sleep 0.1; \
         done'"
    );
    let mut shell = Terminal::shell(store, &script, has_terminal);
    shell.envs(link.as_ref().map(|(_, url)| ("DLOCK_URL", url)));
    let terminal = Terminal::start(shell);
    let workers = || std::fs::read_to_string(store.path("workers")).unwrap_or_default();
    wait_until("five workers run", SOON, || workers().lines().count() == 5);
    let daemon = pid(store, "daemon");
    let check = "for p in $(cat workers); do read _ _ state _ </proc/$p/stat && [ $state != Z ] && echo $p runs; done \
                 2>&-; echo checked";
    let mut next = store.dlock(&["run", "--wait", "40s", "k", "--", "sh", "-c", check]);
    let next = next.current_dir(store.folder.path()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let dlock = pid(store, "dlock");
    match end {
        End::ToDlock(signal) => kill_process(dlock, signal).unwrap(),
        End::SupervisorKilled => kill_process(pid(store, "supervisor"), Signal::KILL).unwrap(),
        End::Suspended => store.pause_client(dlock),
        End::StoreCutOff => link.unwrap().0.cut(),
        End::MaxHold => {}
    }
    let seen = String::from_utf8(next.wait_with_output().unwrap().stdout).unwrap();
    if matches!(end, End::Suspended) {
        kill_process(dlock, Signal::CONT).unwrap();
    }
    let daemon_has_survived = kill_process(daemon, Signal::KILL).is_ok();
    std::fs::write(store.path("end"), "").unwrap();
    let (_, shown) = terminal.finish();
    assert_eq!(seen, "checked\n", "{} {end:?}, terminal: {has_terminal}\n{shown}", store.name);
    assert!(daemon_has_survived, "{} {end:?}", store.name);
}

const ENDS: [End; 5] =
    [End::ToDlock(Signal::TERM), End::ToDlock(Signal::KILL), End::SupervisorKilled, End::Suspended, End::MaxHold];

fn check_ends(store: fn() -> TestStore, ends: &[End]) {
    for has_terminal in [true, false] {
        std::thread::scope(|scope| {
            for end in ends {
                scope.spawn(move || no_worker_runs_beside_the_next_holder(&store(), *end, has_terminal));
            }
        });
    }
}

#[test]
fn nothing_of_the_job_runs_beside_the_next_holder() {
    check_ends(TestStore::local, &ENDS);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn nothing_of_the_job_runs_beside_the_next_holder_on_redis() {
    check_ends(TestStore::redis, &[ENDS.as_slice(), &[End::StoreCutOff]].concat());
}

#[test]
fn break_ends_work_in_other_process_groups() {
    let store = TestStore::local();
    let script = "timeout 60 sh -c 'echo $$ >$J.pid; echo works >>$J; exec sleep 60'; echo done";
    let run = store.start(&["run", "--ttl", "3s", "k", "--", "sh", "-c", script], "works");
    assert!(store.output(&["break", "k"]).status.success());
    assert_eq!(wait_for_exit(run, SOON).0, Some(76));
    assert!(rustix::process::test_kill_process(pid(&store, "journal.pid")).is_err());
}

/// A program that logs each SIGTERM, and then stops only when the test lets it.
const SLOW_TO_STOP: &str = concat!(
    "exec 2>&-; trap 'echo TERM >>$J' TERM; echo ready >>$J; ",
    "until [ -e $J.go ]; do sleep 0.02; done; echo stopped >>$J",
);

#[test]
fn graceful_stop_gets_one_sigterm_and_all_the_time_it_needs() {
    let store = TestStore::local();
    let script = r#"trap "sleep 0.2; exit 143" TERM; timeout 60 bash -c "$0" & wait"#;
    let arguments = ["run", "--grace", "100ms", "--linger", "100ms", "k", "--", "bash", "-c", script, SLOW_TO_STOP];
    let run = store.start(&arguments, "ready");
    kill_process(Pid::from_child(&run), Signal::TERM).unwrap();
    store.wait_for("TERM", SOON);
    assert_eq!(store.output(&["run", "--wait", "1s", "k", "--", "true"]).status.code(), Some(75));
    std::fs::write(store.path("journal.go"), "").unwrap();
    let (code, messages) = wait_for_exit(run, SOON);
    assert_eq!((code, store.journal().as_str()), (Some(143), "ready\nTERM\nstopped\n"), "{messages}");
    assert!(messages.contains("sent SIGTERM") && messages.contains("\"bash\" (pid "), "{messages}");
}

#[test]
fn workers_survive_signals_that_are_meant_for_their_service() {
    let service = concat!(
        r#"for s in HUP USR1 USR2 TERM; do trap "echo service $s >>$J" $s; done; "#,
        r#"bash -c "$0" & until wait $!; do :; done"#,
    );
    let worker = r#"exec 2>&-; for s in HUP USR1 USR2 TERM; do trap "echo worker $s >>$J" $s; done; echo ready >>$J
        until [ -e $J.go ]; do sleep 0.02; done; exit 0"#;
    for (options, workers_signals) in [(&[][..], 0), (&["--signal-all"], 4)] {
        let store = TestStore::local();
        let run = store.start(&[&["run"], options, &["k", "--", "bash", "-c", service, worker]].concat(), "ready");
        for (signal, name) in
            [(Signal::HUP, "HUP"), (Signal::USR1, "USR1"), (Signal::USR2, "USR2"), (Signal::TERM, "TERM")]
        {
            kill_process(Pid::from_child(&run), signal).unwrap();
            store.wait_for(&format!("service {name}"), SOON);
        }
        wait_until("the worker's signals", SOON, || store.journal().matches("worker").count() >= workers_signals);
        std::fs::write(store.path("journal.go"), "").unwrap();
        assert_eq!(wait_for_exit(run, SOON), (Some(0), String::new()));
        let journal = store.journal();
        assert_eq!(
            (journal.matches("service").count(), journal.matches("worker").count()),
            (4, workers_signals),
            "{journal}"
        );
    }
}

#[test]
fn leftover_that_ignores_sigterm_is_killed_and_named() {
    let store = TestStore::local();
    let script = "trap '' TERM; sleep 60 & until grep -q sleep /proc/$!/comm; do :; done; exit 3";
    let output = store.output(&["run", "--linger", "100ms", "--grace", "100ms", "k", "--", "sh", "-c", script]);
    let messages = stderr(&output);
    assert_eq!(output.status.code(), Some(3), "{messages}");
    assert!(messages.contains("sent SIGKILL to what ignored SIGTERM: \"sleep\" (pid "), "{messages}");
}

#[test]
fn lock_that_ends_while_helpers_linger_is_reported_as_lost() {
    let store = TestStore::local();
    let output = store.output(&["run", "--max-hold", "1500ms", "--linger", "1m", "k", "--", "sh", "-c", "sleep 60 &"]);
    assert_eq!(output.status.code(), Some(76));
    assert!(
        stderr(&output).contains("--max-hold is 1s 500ms, and SIGTERM comes 500ms earlier (--grace)"),
        "{}",
        stderr(&output)
    );
}

/// `kill $(pidof dlock)` hits the witness and the supervisor too, but not the command.
#[test]
fn signal_to_every_dlock_process_reaches_the_command() {
    let store = TestStore::local();
    let script = r#"$DLOCK run k -- sh -c 'echo >ready; exec sleep 60' & until [ -e ready ]; do sleep 0.02; done
        kill $(cat /proc/$!/task/*/children) $!; wait $!; echo "status $?""#;
    let (_, shown) = Terminal::run(&store, script).finish();
    assert_eq!(shown, "status 143\r\n");
}

#[test]
fn ctrl_c_stops_the_script_at_every_stage() {
    for (script, stage) in [
        ("$DLOCK run --linger 1m k -- env -u DLOCK_SCOPE $DLOCK run k -- true", "waiting for the lock"),
        ("$DLOCK run --verbose --try --at-least 1m k -- true", "because of --at-least"),
        ("$DLOCK run --linger 1m k -- sh -c 'sleep 1 && echo lingers && exec sleep 60 &'", "lingers"),
        ("$DLOCK run --linger 1m k -- sh -c 'timeout 60 sh -c \"echo works; exec sleep 60\" & wait'", "works"),
    ] {
        let store = TestStore::local();
        // The shell is not the session's leader, whose exit would hang up the terminal.
        let mut terminal = Terminal::run(&store, &format!("trap : INT; ({script}; echo next); echo \"status $?\""));
        terminal.wait_for(stage);
        terminal.press("\u{3}");
        let (_, shown) = terminal.finish();
        assert!(shown.contains("status 130") && !shown.contains("next"), "{script}: {shown}");
        assert_eq!(store.output(&["show", "--quiet", "k"]).status.code(), Some(1));
    }
}

/// Runs a script in new namespaces. `$0` is `dlock`.
fn in_namespaces(store: &TestStore, namespaces: &[&str], script: &str) -> std::process::Output {
    let mut command = store.unshare(namespaces);
    command.args(["sh", "-ec", script, env!("CARGO_BIN_EXE_dlock")]).current_dir(store.folder.path()).output().unwrap()
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs namespaces; use `cargo xtask test`")]
fn first_process_of_a_container_reaps_all_orphans() {
    let store = TestStore::local();
    // The orphan does not descend from the command, like a process that a health check leaves behind.
    let script = concat!(
        r#"sh -c 'until [ -e go ]; do sleep 0.02; done' & export ORPHAN=$!
        exec "$0" run --max-hold 30s k -- sh -c 'touch go; "#,
        "while [ -e /proc/$ORPHAN ]; do sleep 0.02; done; echo reaped'",
    );
    let output = in_namespaces(&store, &["--pid", "--fork", "--mount-proc"], script);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "reaped\n", "{}", stderr(&output));
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs namespaces; use `cargo xtask test`")]
fn missing_proc_is_named() {
    let output = in_namespaces(&TestStore::local(), &["--mount"], r#"mount -t tmpfs tmpfs /proc; "$0" run k -- true"#);
    assert_eq!(output.status.code(), Some(70));
    assert!(stderr(&output).contains("needs /proc"), "{}", stderr(&output));
}

/// The process ids in such a `/proc` mean other processes, so `dlock` must rely on the process group, as it does on
/// macOS.
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs namespaces; use `cargo xtask test`")]
fn proc_of_another_namespace_is_not_used() {
    let script = r#""$0" run --linger 1s k -- sh -c 'sleep 60 & echo $! >p'; kill $(cat p) 2>&- || echo ended"#;
    let output = in_namespaces(&TestStore::local(), &["--pid", "--fork"], script);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "ended\n", "{}", stderr(&output));
    assert!(stderr(&output).contains("process group"), "{}", stderr(&output));
}
