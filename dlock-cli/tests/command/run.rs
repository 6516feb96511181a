//! Tests the options, signals and exit codes of `dlock run`.

use crate::common::{SOON, TestStore, assert_no_overlap, on_every, short_script, stderr, wait_for_exit};
use dlock_fixtures::{RedisServer, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;
use std::time::{Duration, Instant};

#[test]
fn command_keeps_its_exit_status_output_and_input() {
    let store = TestStore::local();
    let mut child = store
        .dlock(&["run", "k", "--", "sh", "-c", "cat; echo err >&2; echo $DLOCK_KEY $DLOCK_TOKEN $DLOCK_HOLDER; exit 7"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(b"from stdin\n").unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(7));
    assert_eq!(stderr(&output), "err\n");
    let text = String::from_utf8(output.stdout).unwrap();
    let (first, second) = text.trim_end().split_once('\n').unwrap();
    let parts: Vec<_> = second.split(' ').collect();
    assert_eq!((first, parts[0]), ("from stdin", "k"));
    assert!(parts[1].parse::<u64>().unwrap() > 0 && parts[2].len() == 32);
}

#[test]
fn killed_and_missing_commands_have_the_same_exit_status_as_in_a_shell() {
    let store = TestStore::local();
    for (command, code) in [("kill -TERM $$", 143), ("kill -KILL $$", 137), ("exit 0", 0)] {
        assert_eq!(store.output(&["run", "k", "--", "sh", "-c", command]).status.code(), Some(code), "{command}");
    }
    let missing = store.output(&["run", "k", "--", "/no/such/program"]);
    assert_eq!(missing.status.code(), Some(127), "{}", stderr(&missing));
    assert_eq!(store.output(&["run", "k", "--", "/etc/passwd"]).status.code(), Some(126));
    assert_eq!(store.output(&["run", "--try", "k", "--", "true"]).status.code(), Some(0), "the key is free again");
}

on_every!(store, refused_run_names_the_holder, refused_run_names_the_holder);

fn refused_run_names_the_holder(store: TestStore) {
    let store = store.patient();
    let first = store.start(&["run", "k", "--", "sh", "-c", "echo starts >> $J; read line"], "starts");
    let mut first = first;
    // The first command ends at once, because its standard input is empty.
    let _ = first.wait();
    let mut holder = store
        .dlock(&["run", "--label", "the nightly job", "k", "--", "sh", "-c", "echo holds >> $J; read line"])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    store.wait_for("holds", SOON);
    let refused = store.output(&["run", "--try", "k", "--", "sh", "-c", "echo never >> $J"]);
    assert_eq!(refused.status.code(), Some(75));
    assert!(stderr(&refused).contains("the nightly job"), "{}", stderr(&refused));
    assert_eq!(store.output(&["run", "--wait", "0", "k", "--", "true"]).status.code(), Some(75));
    let late = store.output(&["run", "--wait", "2s", "k", "--", "true"]);
    assert_eq!(late.status.code(), Some(75));
    assert!(stderr(&late).contains("within 2s"), "{}", stderr(&late));
    assert!(stderr(&late).contains("the nightly job"), "{}", stderr(&late));
    let skipped = store.output(&["run", "--try", "--skip-code", "0", "k", "--", "sh", "-c", "echo never >> $J"]);
    assert_eq!((skipped.status.code(), stderr(&skipped)), (Some(0), String::new()));
    holder.stdin.take().unwrap().write_all(b"\n").unwrap();
    assert!(holder.wait().unwrap().success());
    assert!(!store.journal().contains("never"));
}

#[test]
fn waiting_run_names_the_holder_and_runs_after_it() {
    let store = TestStore::local();
    let mut first = store
        .dlock(&[
            "run",
            "--label",
            "the first",
            "k",
            "--",
            "sh",
            "-c",
            "echo first starts >> $J; read line; echo first ends >> $J",
        ])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    store.wait_for("first starts", SOON);
    let messages = std::fs::File::create(store.path("messages")).unwrap();
    let second =
        store.dlock(&["run", "k", "--", "sh", "-c", &short_script("second")]).stderr(messages).spawn().unwrap();
    let third = store.dlock(&["run", "--shared", "other", "--", "sh", "-c", &short_script("third")]).spawn().unwrap();
    store.wait_for("third ends", SOON);
    assert!(!store.journal().contains("second"));
    let messages = || std::fs::read_to_string(store.path("messages")).unwrap();
    wait_until("dlock says that it waits", SOON, || messages().ends_with('\n'));
    first.stdin.take().unwrap().write_all(b"\n").unwrap();
    assert!(first.wait().unwrap().success());
    assert_eq!(wait_for_exit(second, SOON).0, Some(0));
    let messages = messages();
    assert!(messages.contains("the first") && messages.contains("1 waits"), "{messages}");
    assert_no_overlap(&store.journal(), "first", "second");
    assert_eq!(wait_for_exit(third, SOON).0, Some(0));
}

on_every!(store, shared_and_permit_holders_run_at_the_same_time, |store: TestStore| shared_and_permits(
    &store.patient()
));

fn shared_and_permits(store: &TestStore) {
    for mode in [["--shared"].as_slice(), &["--permits", "2"]] {
        let arguments = |rest: &[&'static str]| [&["run"], mode, rest].concat();
        let waits = arguments(&["k", "--", "sh", "-c", "echo in >> $J; read line"]);
        let start = || {
            let waits: Vec<&str> = waits.clone();
            store.dlock(&waits).stdin(Stdio::piped()).spawn().unwrap()
        };
        let before = store.journal().matches("in\n").count();
        let running = [start(), start()];
        wait_until("both commands run", SOON, || store.journal().matches("in\n").count() == before + 2);
        assert_eq!(
            store.output(&["run", "--try", "k", "--", "true"]).status.code(),
            Some(if mode.len() == 1 { 75 } else { 64 })
        );
        for mut run in running {
            drop(run.stdin.take());
            assert!(run.wait().is_ok());
        }
    }
}

on_every!(store, number_of_permits_changes_while_the_key_is_busy, |store: TestStore| change_permits(&store.patient()));

fn change_permits(store: &TestStore) {
    let start = |permits| {
        let waits = ["run", "--permits", permits, "k", "--", "sh", "-c", "echo in >> $J; read line"];
        store.dlock(&waits).stdin(Stdio::piped()).spawn().unwrap()
    };
    let shows = |part: &str| {
        wait_until(part, SOON, || String::from_utf8_lossy(&store.output(&["show", "k"]).stdout).contains(part));
    };
    let end = |mut run: std::process::Child| {
        drop(run.stdin.take());
        run.wait().unwrap();
    };
    let try_with = |permits| store.output(&["run", "--try", "--permits", permits, "k", "--", "true"]).status.code();
    let old = start("2");
    shows("permits in force 2, in use 1");
    assert_eq!((try_with("1"), try_with("3")), (Some(75), Some(0)));
    let new = [start("3"), start("3"), start("3")];
    shows("permits in force 2, in use 2");
    assert_eq!(try_with("3"), Some(75));
    end(old);
    shows("permits in force 3, in use 3");
    wait_until("all commands have run", SOON, || store.journal().matches("in\n").count() == 4);
    let lower = start("1");
    shows("in use 3, but a waiter allows only 1");
    new.into_iter().chain([lower]).for_each(end);
}

#[test]
fn signals_reach_the_command() {
    let store = TestStore::local();
    for (signal, name, code) in [(Signal::TERM, "TERM", 41), (Signal::INT, "INT", 42), (Signal::HUP, "HUP", 43)] {
        let script = format!(
            "trap 'echo got {name} >> $J; exit {code}' {name}; echo ready {name} >> $J; while :; do sleep 0.02; done"
        );
        let child = store.start(&["run", "k", "--", "bash", "-c", &script], &format!("ready {name}"));
        kill_process(Pid::from_child(&child), signal).unwrap();
        assert_eq!(wait_for_exit(child, SOON).0, Some(code));
        assert!(store.journal().contains(&format!("got {name}")));
    }
}

#[test]
fn signals_ignored_from_the_start_stay_ignored() {
    let store = TestStore::local();
    let program = env!("CARGO_BIN_EXE_dlock");
    let command = "kill -HUP $$; echo first starts >> $J; sleep 0.5; echo first ends >> $J";
    // Ignore SIGHUP, as `nohup` does.
    let child = store
        .command("sh")
        .args(["-c", "trap '' HUP; exec \"$0\" \"$@\"", program, "run", "k", "--", "sh", "-c", command])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    store.wait_for("first starts", SOON);
    kill_process(Pid::from_child(&child), Signal::HUP).unwrap();
    let (code, messages) = wait_for_exit(child, SOON);
    assert_eq!(code, Some(0), "{messages}");
    assert!(store.journal().contains("first ends"));
}

/// `dlock` can't send signals to a command that runs as another user, for example through sudo.
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn lock_is_kept_while_a_command_of_another_user_runs() {
    if !rustix::process::geteuid().is_root() {
        // The test makes a program with the set-user-id bit.
        dlock_fixtures::lacks("root");
    }
    let store = TestStore::redis();
    let open = std::os::unix::fs::PermissionsExt::from_mode;
    std::fs::set_permissions(store.folder.path(), open(0o755)).unwrap();
    let su = store.path("become-root");
    let program = store.path("dlock");
    // If this process wrote the programs, the child of another test could inherit the open file, and running them would
    // fail.
    let install =
        |mode, from, to| assert!(store.command("install").args(["-m", mode, from]).arg(to).status().unwrap().success());
    install("4755", "/usr/bin/setpriv", &su);
    install("755", env!("CARGO_BIN_EXE_dlock"), &program);
    let command =
        "echo first starts >> $J; while [ -e $J -a ! -e $J.end ]; do sleep 0.05; done; echo first ends >> $J; exit 7";
    let messages = || std::fs::read_to_string(store.path("messages")).unwrap();
    let child = store
        .command("setpriv")
        .args(["--reuid", "65534", "--clear-groups", "--"])
        .arg(&program)
        .args(["run", "--ttl", "4s", "k", "--"])
        .arg(&su)
        .args(["--reuid", "0", "--", "sh", "-c", command])
        .stderr(std::fs::File::create(store.path("messages")).unwrap())
        .spawn()
        .unwrap();
    store.wait_for("first starts", SOON);
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    let signalled = Instant::now();
    wait_until("dlock says that it can't signal the command", SOON, || messages().contains("another user"));
    let second = store.dlock(&["run", "k", "--", "sh", "-c", &short_script("second")]).spawn().unwrap();
    store.wait_for_waiter("k");
    // Without renewals, the lease would have expired by then.
    wait_until("the TTL has passed", SOON, || signalled.elapsed() > Duration::from_millis(4_700));
    std::fs::write(store.path("journal.end"), "").unwrap();
    assert_eq!(wait_for_exit(child, SOON).0, Some(7), "{}", messages());
    assert_eq!(wait_for_exit(second, SOON).0, Some(0));
    assert!(store.journal().contains("first ends"));
    assert_no_overlap(&store.journal(), "first", "second");
}

on_every!(
    local_and_redis,
    signal_ends_a_waiting_run_and_removes_its_queue_entry,
    signal_ends_a_waiting_run_and_removes_its_queue_entry
);

fn signal_ends_a_waiting_run_and_removes_its_queue_entry(store: TestStore) {
    let store = store.patient();
    let mut holder = store
        .dlock(&["run", "k", "--", "sh", "-c", "echo holds >> $J; read line"])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    store.wait_for("holds", SOON);
    let waiter = store.detached(&["run", "k", "--", "true"]).stderr(Stdio::piped()).spawn().unwrap();
    store.wait_for_waiter("k");
    kill_process(Pid::from_child(&waiter), Signal::INT).unwrap();
    assert_eq!(wait_for_exit(waiter, SOON).0, Some(130));
    let shown = store.output(&["show", "k", "--json"]);
    assert!(String::from_utf8_lossy(&shown.stdout).contains("\"waiters\": []"));
    drop(holder.stdin.take());
    holder.wait().unwrap();
}

#[test]
fn at_least_keeps_the_lock_after_the_command() {
    let store = TestStore::local();
    let started = Instant::now();
    let child = store.start(&["run", "--at-least", "1500ms", "k", "--", "sh", "-c", "echo done >> $J"], "done");
    assert_eq!(store.output(&["run", "--wait", "30s", "k", "--", "true"]).status.code(), Some(0));
    assert!(started.elapsed() >= Duration::from_millis(1_500), "the next run got the lock too early");
    assert_eq!(wait_for_exit(child, SOON).0, Some(0));
}

#[test]
fn store_keeps_the_lock_also_for_a_short_rest_of_at_least() {
    let store = TestStore::local();
    let mut message = String::new();
    // On a busy machine, the time may be over before `dlock` can stay.
    wait_until("dlock stays for --at-least", 4 * SOON, || {
        let output = store.output(&["run", "--verbose", "--wait", "30s", "--at-least", "1900ms", "k", "--", "true"]);
        message = stderr(&output);
        message.contains("because of --at-least")
    });
    assert!(message.contains("the store keeps the lock"), "{message}");
}

#[test]
fn at_least_does_not_apply_to_commands_that_did_not_start_or_were_signalled() {
    let store = TestStore::local();
    let missing =
        store.dlock(&["run", "--at-least", "1m", "k", "--", "/no/such/program"]).stderr(Stdio::null()).spawn();
    assert_eq!(wait_for_exit(missing.unwrap(), SOON).0, Some(127));
    let child = store.start(&["run", "--at-least", "1m", "k", "--", "sh", "-c", "echo first >> $J; sleep 60"], "first");
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert_eq!(wait_for_exit(child, SOON).0, Some(143));
    // Exit status 127 usually means that the command was not found. Here the command does start, so --at-least applies.
    let child = store.start(
        &["run", "--at-least", "1m", "k", "--", "sh", "-c", "trap '' USR1 TERM; echo second >> $J; exit 127"],
        "second",
    );
    assert_eq!(store.output(&["run", "--try", "k", "--", "true"]).status.code(), Some(75));
    kill_process(Pid::from_child(&child), Signal::USR1).unwrap();
    assert_eq!(store.output(&["run", "--try", "k", "--", "true"]).status.code(), Some(75));
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert_eq!(wait_for_exit(child, SOON).0, Some(127));
}

#[test]
fn successful_job_says_that_a_signal_has_ended_at_least() {
    let store = TestStore::local();
    let script = "trap 'exit 0' TERM; echo first >> $J; while :; do sleep 0.05; done";
    let mut job = store.dlock(&["run", "--try", "--at-least", "1m", "--exit-early", "k", "-c", script]);
    let job = job.stderr(Stdio::piped()).spawn().unwrap();
    store.wait_for("first", SOON);
    kill_process(Pid::from_child(&job), Signal::TERM).unwrap();
    let (code, message) = wait_for_exit(job, SOON);
    assert!(code == Some(0) && message.contains("a signal has ended --at-least"), "{code:?}: {message}");
}

#[test]
fn background_processes_end_before_the_lock_is_free() {
    let store = TestStore::local();
    let leaves =
        "echo first starts >> $J; sh -c 'while :; do echo first works >> $J; sleep 0.02; done' & sleep 0.1; exit 0";
    assert_eq!(store.output(&["run", "--linger", "200ms", "k", "--", "sh", "-c", leaves]).status.code(), Some(0));
    assert_eq!(store.output(&["run", "k", "--", "sh", "-c", &short_script("second")]).status.code(), Some(0));
    assert_no_overlap(&store.journal(), "first", "second");
}

#[test]
fn max_hold_ends_the_command() {
    let store = TestStore::local();
    let child = store.start(
        &["run", "--ttl", "3s", "--max-hold", "1500ms", "k", "--", "sh", "-c", &crate::common::endless_script("first")],
        "first works",
    );
    let (code, messages) = wait_for_exit(child, SOON);
    assert_eq!(code, Some(76), "{messages}");
    assert!(messages.contains("max_hold"), "{messages}");
}

#[test]
fn short_max_hold_shortens_the_default_grace() {
    let store = TestStore::local();
    let output = store.output(&["run", "--max-hold", "6s", "k", "--", "sh", "-c", "sleep 1.2; echo ended >> $J"]);
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert_eq!(store.journal(), "ended\n");
    for wrong in
        [&["--max-hold", "0s"][..], &["--max-hold", "3s", "--at-least", "4s"], &["--max-hold", "3s", "--grace", "2s"]]
    {
        let output = store.output(&[&["run"], wrong, &["k", "--", "true"]].concat());
        assert_eq!(output.status.code(), Some(64), "{}", stderr(&output));
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn long_grace_does_not_end_a_command_right_after_a_hand_over() {
    let store = TestStore::redis();
    let first = store.start(&["run", "k", "--", "sh", "-c", "echo first >> $J; sleep 60"], "first");
    let mut second = store.dlock(&["run", "--grace", "10s", "k", "--", "sh", "-c", "echo second >> $J; sleep 7"]);
    let second = second.stderr(Stdio::piped()).spawn().unwrap();
    store.wait_for_waiter("k");
    kill_process(Pid::from_child(&first), Signal::TERM).unwrap();
    let (code, messages) = wait_for_exit(second, 2 * SOON);
    assert_eq!(code, Some(0), "{messages}");
    assert_eq!(wait_for_exit(first, SOON).0, Some(143));
}

/// Returns the process's first child, regardless of which thread started it.
fn first_child(parent: Pid) -> Pid {
    let threads = std::fs::read_dir(format!("/proc/{}/task", parent.as_raw_pid())).unwrap();
    let children = threads.map(|thread| std::fs::read_to_string(thread.unwrap().path().join("children")).unwrap());
    let children = children.collect::<String>();
    Pid::from_raw(children.split_whitespace().next().unwrap().parse().unwrap()).unwrap()
}

#[test]
fn stopped_command_can_be_ended() {
    let store = TestStore::local();
    let child = store.start(&["run", "k", "--", "sh", "-c", "echo first >> $J; kill -STOP $$"], "first");
    let command = first_child(first_child(Pid::from_child(&child)));
    wait_until("the command is stopped", SOON, || {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", command.as_raw_pid())).unwrap();
        stat.rsplit_once(')').unwrap().1.trim_start().starts_with('T')
    });
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert_eq!(wait_for_exit(child, SOON).0, Some(143));
}

#[test]
fn waiting_run_survives_the_removal_of_its_program_file() {
    let store = TestStore::local();
    let program = store.path("dlock");
    // If this process wrote the program, the child of another test could inherit the open file, and running it would
    // fail.
    assert!(store.command("cp").arg(env!("CARGO_BIN_EXE_dlock")).arg(&program).status().unwrap().success());
    let first = store.start(&["run", "k", "--", "sh", "-c", "echo first >> $J; sleep 60"], "first");
    let mut second = store.command(program.to_str().unwrap());
    let second =
        second.args(["run", "k", "--", "sh", "-c", "echo second >> $J"]).stderr(Stdio::piped()).spawn().unwrap();
    store.wait_for_waiter("k");
    std::fs::remove_file(&program).unwrap();
    kill_process(Pid::from_child(&first), Signal::TERM).unwrap();
    let (code, messages) = wait_for_exit(second, SOON);
    assert_eq!(code, Some(0), "{messages}");
    wait_for_exit(first, SOON);
}

#[test]
fn durations_default_to_seconds_and_the_url_can_come_from_a_file() {
    let store = TestStore::local();
    let file = store.path("url");
    std::fs::write(&file, format!("{}\n", store.url)).unwrap();
    let environment = "echo ${DLOCK_URL-none} ${DLOCK_FENCE_FLOOR:+floor} >> $J";
    let mut run = store.dlock(&["--url-file", file.to_str().unwrap(), "run", "-w", "30", "--ttl", "20", "k", "--"]);
    assert!(run.args(["sh", "-c", environment]).env_remove("DLOCK_URL").status().unwrap().success());
    assert_eq!(store.journal(), "none floor\n");
    let missing = store.output(&["--url-file", "/nowhere/url", "ls"]);
    assert_eq!(missing.status.code(), Some(78), "{}", stderr(&missing));
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn command_is_killed_even_if_the_supervisor_is_stopped() {
    let mut store = TestStore::redis();
    let child = store
        .start(&["run", "--ttl", "3s", "k", "--", "sh", "-c", &crate::common::endless_script("first")], "first works");
    kill_process(first_child(Pid::from_child(&child)), Signal::STOP).unwrap();
    store.kill_server();
    let (code, messages) = wait_for_exit(child, SOON);
    assert_eq!(code, Some(76), "{messages}");
    // `dlock` must report failed renewals even without --verbose.
    assert!(messages.contains("could not renew the lock"), "{messages}");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn wait_also_covers_a_store_that_starts_late() {
    let store = TestStore::local();
    let mut server = RedisServer::start();
    let url = server.url();
    server.kill();
    let refused = store.output(&["--url", &url, "run", "--wait", "1500ms", "k", "--", "true"]);
    assert_eq!(refused.status.code(), Some(69), "{}", stderr(&refused));
    let mut run = store.dlock(&["--url", &url, "run", "--wait", "60s", "k", "--", "true"]);
    let mut child = run.stderr(Stdio::piped()).spawn().unwrap();
    let mut messages = String::new();
    BufReader::new(child.stderr.as_mut().unwrap()).read_line(&mut messages).unwrap();
    assert!(messages.contains("trying again"), "{messages}");
    server.restart();
    assert_eq!(wait_for_exit(child, SOON).0, Some(0));
}
