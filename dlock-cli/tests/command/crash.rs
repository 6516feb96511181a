//! Tests `dlock run` when a process or a server fails. The commands of two holders must never run at the same time.

use crate::common::{
    FreeAfterKill, SOON, TestStore, assert_no_overlap, endless_script, on_every, short_script, wait_for_exit,
};
use rustix::process::{Pid, Signal, kill_process};
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::time::{Duration, Instant};

/// How long a waiter may need to start its command, once the lock is free.
const START_TIME: Duration = Duration::from_secs(5);

/// Kills a `dlock run` while another one waits for the lock. Returns the time until the waiter's command starts.
fn killed(store: &TestStore, ttl: &str) -> Duration {
    let mut first = store.start(&["run", "--ttl", ttl, "k", "--", "sh", "-c", &endless_script("first")], "first works");
    let second =
        store.dlock(&["run", "k", "--", "sh", "-c", &short_script("second")]).stderr(Stdio::piped()).spawn().unwrap();
    store.wait_for_waiter("k");
    let started = Instant::now();
    first.kill().unwrap();
    store.wait_for("second starts", SOON + SOON);
    let took = started.elapsed();
    assert_eq!(wait_for_exit(second, SOON).0, Some(0));
    first.wait().unwrap();
    assert_no_overlap(&store.journal(), "first", "second");
    took
}

fn killed_run(store: TestStore) {
    match store.free_after_kill {
        // No expiry can free the lock within the test's limit.
        FreeAfterKill::AtOnce => {
            killed(&store, "10m");
        }
        FreeAfterKill::Ttl(more) => {
            let took = killed(&store, "2s");
            println!("{}: the next holder ran {took:?} after the kill, with a TTL of 2s", store.name);
            assert!(took < Duration::from_secs(2) + more + START_TIME, "[delay] after {took:?}");
        }
    }
}

on_every!(store, killed_run_frees_its_lock, killed_run);

/// Pauses a `dlock run` for twice its TTL.
fn stopped(store: TestStore) {
    let first = store.start(&["run", "--ttl", "3s", "k", "--", "sh", "-c", &endless_script("first")], "first works");
    let second =
        store.dlock(&["run", "k", "--", "sh", "-c", &short_script("second")]).stderr(Stdio::piped()).spawn().unwrap();
    store.wait_for_waiter("k");
    let pid = Pid::from_child(&first);
    let started = Instant::now();
    store.pause_client(pid);
    store.wait_for("second ends", SOON);
    dlock_fixtures::wait_until("six seconds", SOON, || started.elapsed() >= Duration::from_secs(6));
    let third = store.start(&["run", "k", "--", "sh", "-c", &endless_script("third")], "third works");
    kill_process(pid, Signal::CONT).unwrap();
    let (code, messages) = wait_for_exit(first, SOON);
    assert_eq!(code, Some(76), "{messages}");
    assert_eq!(wait_for_exit(second, SOON).0, Some(0));
    assert_no_overlap(&store.journal(), "first", "second");
    // When the first `dlock run` resumes, it must not disturb the current holder.
    let works = store.journal().matches("third works").count();
    dlock_fixtures::wait_until("the third works on", SOON, || {
        store.journal().matches("third works").count() > works + 3
    });
    kill_process(Pid::from_child(&third), Signal::TERM).unwrap();
    assert_eq!(wait_for_exit(third, SOON).0, Some(143));
}

on_every!(store, stopped_run_loses_its_lock_and_disturbs_no_other_holder, stopped);

on_every!(server, command_ends_before_the_deadline_when_the_server_is_killed, killed_server);

fn killed_server(mut store: TestStore) {
    let script =
        "trap 'echo got TERM >> $J; exit 0' TERM; echo starts >> $J; while :; do echo works >> $J; sleep 0.02; done";
    let started = Instant::now();
    let first = store.start(&["run", "--ttl", "3s", "k", "--", "bash", "-c", script], "works");
    store.kill_server();
    let killed = Instant::now();
    let (code, messages) = wait_for_exit(first, SOON);
    assert_eq!(code, Some(76), "{messages}");
    assert!(store.journal().contains("got TERM"));
    let took = killed.elapsed();
    assert!(started.elapsed() > Duration::from_secs(1));
    assert_command_has_stopped(&store);
    // The deadline is at most one TTL after the server's last answer. `dlock` then tries for up to half a second to
    // release the lock.
    assert!(took < Duration::from_millis(3_500), "[delay] {took:?} after the kill");
}

/// Checks that the command no longer writes to the journal.
fn assert_command_has_stopped(store: &TestStore) {
    let works = store.journal().matches("works").count();
    std::thread::sleep(Duration::from_millis(300));
    assert!(works > 0 && store.journal().matches("works").count() == works);
}

on_every!(server, command_that_ignores_sigterm_is_killed_at_the_deadline, ignores_sigterm);

fn ignores_sigterm(mut store: TestStore) {
    let script = "trap '' TERM; echo starts >> $J; while :; do echo works >> $J; sleep 0.02; done";
    let first = store.start(&["run", "--ttl", "2s", "k", "--", "bash", "-c", script], "works");
    store.kill_server();
    let killed = Instant::now();
    assert_eq!(wait_for_exit(first, SOON).0, Some(76));
    let took = killed.elapsed();
    assert_command_has_stopped(&store);
    assert!(took < Duration::from_millis(3_000), "[delay] {took:?} after the kill, with a TTL of 2s");
}

/// The next holder starts 30 ms after the first holder's deadline, and must find the first command dead.
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn command_is_dead_by_the_deadline_even_if_the_supervisor_is_stopped() {
    let store = TestStore::redis();
    let (link, url) = store.link();
    let script = "trap '' TERM; echo $$ $PPID > $J.pids; echo first starts >> $J; exec sleep 60";
    let first = store.start(&["--url", &url, "run", "--ttl", "3s", "k", "--", "sh", "-c", script], "first starts");
    let pids = std::fs::read_to_string(store.path("journal.pids")).unwrap();
    let (command, supervisor) = pids.trim().split_once(' ').unwrap();
    let check = format!("if read _ _ state _ < /proc/{command}/stat && [ $state = S ]; then echo overlap >> $J; fi");
    let second = store.dlock(&["run", "k", "--", "sh", "-c", &check]).stderr(Stdio::piped()).spawn().unwrap();
    store.wait_for_waiter("k");
    kill_process(Pid::from_raw(supervisor.parse().unwrap()).unwrap(), Signal::STOP).unwrap();
    link.cut();
    assert_eq!(wait_for_exit(second, SOON).0, Some(0));
    assert_eq!(wait_for_exit(first, SOON).0, Some(76));
    assert_eq!(store.journal(), "first starts\n");
}

on_every!(store, breaking_a_lock_ends_its_command, breaking_a_lock_ends_its_command);

fn breaking_a_lock_ends_its_command(store: TestStore) {
    let first = store.start(&["run", "--ttl", "3s", "k", "--", "sh", "-c", &endless_script("first")], "first works");
    assert_eq!(store.output(&["break", "k"]).status.code(), Some(0));
    let (code, messages) = wait_for_exit(first, SOON);
    assert_eq!(code, Some(76), "{messages}");
    assert!(messages.contains("broken or taken"), "{messages}");
}

#[test]
fn command_ends_when_the_supervisor_is_killed() {
    let store = TestStore::local();
    let first = store.start(&["run", "k", "--", "sh", "-c", &endless_script("first")], "first works");
    let children = format!("/proc/{0}/task/{0}/children", first.id());
    // Any thread of `dlock` may have started the supervisor.
    let tasks = std::fs::read_dir(format!("/proc/{}/task", first.id())).unwrap();
    let supervisor = tasks.flatten().find_map(|task| {
        let children = std::fs::read_to_string(task.path().join("children")).ok()?;
        children.split_whitespace().next()?.parse::<i32>().ok()
    });
    let supervisor = supervisor.unwrap_or_else(|| panic!("no child in {children}"));
    kill_process(Pid::from_raw(supervisor).unwrap(), Signal::KILL).unwrap();
    let (code, messages) = wait_for_exit(first, SOON);
    assert_eq!(code, Some(70), "{messages}");
    assert_eq!(store.output(&["run", "k", "--", "sh", "-c", &short_script("second")]).status.code(), Some(0));
    assert_no_overlap(&store.journal(), "first", "second");
}

#[test]
fn command_ends_when_the_supervisor_is_killed_during_the_start() {
    let store = TestStore::local();
    // `read` is built into the shell, so the script waits without starting a process that could outlive the test.
    let script = "kill -9 $PPID; read line; echo survived >> $J";
    for _ in 0..20 {
        let mut command = store.dlock(&["run", "k", "--", "sh", "-c", script]);
        let mut run = command.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let mut input = run.stdin.take().unwrap();
        assert_eq!(wait_for_exit(run, SOON).0, Some(70));
        // Processes that other tests are starting may hold a copy of the pipe for a moment. Write no newline, so that a
        // surviving script keeps waiting in `read`.
        dlock_fixtures::wait_until("no process reads the command's input", SOON, || input.write_all(b"x").is_err());
    }
    assert_eq!(store.journal(), "");
}

#[test]
fn launcher_does_not_run_the_command_if_the_supervisor_is_killed_first() {
    let store = TestStore::local();
    let (supervisor, socket) = UnixStream::pair().unwrap();
    let mut command = store.dlock(&["__launcher", "--", "sh", "-c", "echo runs >> $J"]);
    let launcher = command.stdin(OwnedFd::from(socket)).spawn().unwrap();
    drop(supervisor);
    assert_eq!(wait_for_exit(launcher, SOON).0, Some(70));
    assert_eq!(store.journal(), "");
}

/// Several processes repeatedly add one to the number in a file. If two of them hold the lock at the same time, the sum
/// is too small.
fn count(store: &TestStore, processes: usize, rounds: usize) {
    std::fs::write(store.path("sum"), "0").unwrap();
    let script = "n=$(cat $S); echo $((n + 1)) > $S";
    // On a busy machine, a lease with the default TTL can end before its renewal. ZooKeeper allows only 40 s.
    let ttl = if store.name == "zk" { "40s" } else { "5m" };
    let arguments = ["run", "--ttl", ttl, "k", "--", "sh", "-c", script];
    std::thread::scope(|scope| {
        for _ in 0..processes {
            scope.spawn(|| {
                for _ in 0..rounds {
                    let run = store.dlock(&arguments).env("S", store.path("sum")).status();
                    assert!(run.unwrap().success());
                }
            });
        }
    });
    let sum = std::fs::read_to_string(store.path("sum")).unwrap();
    assert_eq!(sum.trim().parse::<usize>().unwrap(), processes * rounds);
}

on_every!(store, eight_processes_never_overlap, |store: TestStore| count(
    &store.patient(),
    8,
    if dlock_fixtures::is_full() { 25 } else { 5 }
));
