//! `dlock` warns about work that it leaves behind after the command of `su`, but not about daemons. With `runuser -u`,
//! such work stays under the lock.

use crate::common::{Replica, SOON, TestStore};
use crate::leftovers::{LOOK, is_running, until};
use crate::wrappers::{Wrapper, four_at_once, open_to_all, pid, read, require};
use dlock_fixtures::{needed, wait_until};
use rustix::process::{Signal, kill_process};
use std::fs::{self, File};
use std::time::Duration;

const WARNING: &str = "running without the lock";
const NO_WAIT: &[&str] = &["--linger", "0s"];

/// One of two workers fails, so the script exits without waiting for the other.
const IMPORT: &str = "set -e; false & first=$!; tail -f /dev/null & echo $! >left; wait $first; wait";

/// A job that runs `work` in bash as another user. The work starts once the supervisor has seen the session.
pub(crate) fn under_su(store: &TestStore, work: &str) -> String {
    fs::write(store.path("work"), format!("echo >began; {}\n{work}", until("seen"))).unwrap();
    format!("({}; {LOOK}; echo >seen) & {}", until("began"), Wrapper::Su.around("bash work"))
}

fn under_runuser(store: &TestStore, work: &str) -> String {
    fs::write(store.path("work"), work).unwrap();
    format!("{} -u nobody -- sh -c 'bash work'", needed("runuser"))
}

/// Returns the exit status and the messages. A pipe would stay open for as long as a leftover process runs.
fn run(store: &TestStore, options: &[&str], job: &str) -> (Option<i32>, String) {
    fs::write(store.path("job"), job).unwrap();
    let log = File::create(store.path("log")).unwrap();
    let mut dlock = store.detached(&[&["run"], options, &["k", "--", "sh", "job"]].concat());
    dlock.env("DLOCK", env!("CARGO_BIN_EXE_dlock")).current_dir(store.folder.path());
    (dlock.stdout(log.try_clone().unwrap()).stderr(log).status().unwrap().code(), read(store, "log"))
}

#[track_caller]
pub(crate) fn kill_survivor(store: &TestStore) {
    let left = pid(store, "left");
    assert!(is_running(left));
    kill_process(left, Signal::KILL).unwrap();
}

/// Whether a leftover process has written the file `settled` soon after its parent has written `left`. `dlock` gives it
/// 300 ms, and rightly warns about a process that a busy machine has delayed for longer.
fn has_settled_in_time(store: &TestStore) -> bool {
    wait_until("the process has settled", SOON, || store.path("settled").exists());
    let written = |name| fs::metadata(store.path(name)).unwrap().modified().unwrap();
    written("settled") < written("left") + Duration::from_millis(150)
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn worker_of_a_failed_script_is_reported_once_after_the_release() {
    let store = &open_to_all(TestStore::local());
    let (status, log) = run(store, &["--verbose", "--linger", "0s"], &under_su(store, IMPORT));
    kill_survivor(store);
    assert_eq!((status, log.matches(WARNING).count()), (Some(1), 1), "{log}");
    let (_, after_release) = log.split_once("dlock: released the lock").unwrap();
    for part in [&format!("\"tail\" (pid {})", pid(store, "left")), "`wait`", "`setsid -f`", "runuser -u USER --"] {
        assert!(after_release.contains(part), "{part}: {log}");
    }
}

/// Starts and kills a watchdog, whose `sleep` stays.
fn watchdog() -> String {
    let has_started = "until grep -qs '^sleep$' /proc/$(cat left)/comm; do sleep 0.05; done";
    format!("(sleep 100 & echo $! >left; wait; kill $$) & dog=$!; {}; {has_started}; kill $dog", until("left"))
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn sleep_of_a_killed_watchdog_gets_no_warning() {
    let store = &open_to_all(TestStore::local());
    let result = run(store, &[], &under_su(store, &format!("{}; wait $dog 2>/dev/null; true", watchdog())));
    kill_survivor(store);
    assert_eq!(result, (Some(0), String::new()));
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn work_beside_a_watchdog_is_reported_alone() {
    let store = &open_to_all(TestStore::local());
    let (_, log) =
        run(store, NO_WAIT, &under_su(store, &format!("tail -f /dev/null & echo $! >worker; {}", watchdog())));
    kill_survivor(store);
    kill_process(pid(store, "worker"), Signal::KILL).unwrap();
    assert!(log.contains(&format!("{WARNING}: \"tail\" (pid {});", pid(store, "worker"))), "{log}");
}

/// The second script handles SIGHUP, so only its `sleep` shows that it is no server.
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn work_that_sleeps_first_is_reported() {
    for start in ["", "trap : HUP; "] {
        let store = &open_to_all(TestStore::local());
        let work = format!("({start}sleep 100 & echo $! >left; wait; echo works) & {}", until("left"));
        let (_, log) = run(store, NO_WAIT, &under_su(store, &work));
        kill_survivor(store);
        assert!(log.contains(WARNING) && log.contains(&format!("(pid {})", pid(store, "left"))), "{log}");
    }
}

/// `env` resets the signal, as Node.js and gunicorn's workers do.
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn server_that_resets_sighup_gets_the_warning_until_it_follows_the_advice() {
    for (start, warnings) in [("nohup", 1), ("setsid -f", 0)] {
        let store = &open_to_all(TestStore::local());
        let server = "env --default-signal=HUP sh -c 'echo $$ >left; exec tail -f /dev/null'";
        let (_, log) = run(store, NO_WAIT, &under_su(store, &format!("{start} {server} & {}", until("left"))));
        kill_survivor(store);
        assert_eq!(log.matches(WARNING).count(), warnings, "{start}: {log}");
    }
}

/// Like `xz`, `sort` handles SIGHUP. It can't finish, because nothing reads its output.
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn unfinished_filter_is_reported_although_it_handles_sighup() {
    let store = &open_to_all(TestStore::local());
    let work = "mkfifo full; seq 300000 | tee >(echo $BASHPID >left; exec sort 3<>full >&3) >/dev/null";
    let (status, log) = run(store, NO_WAIT, &under_su(store, work));
    let is_visible = fs::read_link(format!("/proc/{}/fd/0", pid(store, "left"))).is_ok();
    kill_survivor(store);
    if !is_visible {
        dlock_fixtures::lacks("the capability CAP_SYS_PTRACE");
    }
    assert_eq!(status, Some(0), "{log}");
    assert!(log.contains(&format!("{WARNING}: \"sort\" (pid {});", pid(store, "left"))), "{log}");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn runuser_keeps_workers_and_filters_under_the_lock() {
    require(&[Wrapper::Runuser]);
    let store = &open_to_all(TestStore::local());
    let (status, log) = run(store, &["--linger", "100ms"], &under_runuser(store, IMPORT));
    assert!(status == Some(1) && !is_running(pid(store, "left")) && !log.contains(WARNING), "{log}");

    let job = under_runuser(store, "echo all | tee >(sleep 0.5; cat >dump) >/dev/null");
    assert_eq!(run(store, &[], &job), (Some(0), String::new()));
    assert_eq!(read(store, "dump"), "all\n");

    fs::remove_file(store.path("left")).unwrap();
    let job = under_runuser(store, "setsid -f sh -c 'echo $$ >left; exec tail -f /dev/null'");
    assert_eq!(run(store, &[], &job), (Some(0), String::new()));
    kill_survivor(store);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn server_under_nohup_survives_without_a_warning_in_twenty_runs() {
    let start = r#"nohup sh -c ": >settled; exec tail -f /dev/null" & echo $! >left"#;
    let job = format!("exec {}", Wrapper::Su.around(start));
    for _ in 0..20 {
        wait_until("nohup starts in time", SOON, || {
            let store = &open_to_all(TestStore::local());
            let (status, log) = run(store, &[], &job);
            let is_in_time = has_settled_in_time(store);
            kill_survivor(store);
            assert_eq!(status, Some(0), "{log}");
            assert!(log.is_empty() || !is_in_time, "{log}");
            is_in_time
        });
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn other_daemons_get_no_warning() {
    require(&[Wrapper::Su]);
    let starts = [
        "setsid -f sh -c 'echo $$ >left; exec tail -f /dev/null'",
        "cd . && nohup sh -c 'echo $$ >left; exec tail -f /dev/null' &",
        "mkfifo idle; sh -c 'trap : HUP; echo $$ >left; read line <idle' &",
    ];
    four_at_once(starts, |start| {
        let store = &open_to_all(TestStore::local());
        let result = run(store, &[], &under_su(store, &format!("{start}\n{}", until("left"))));
        kill_survivor(store);
        assert_eq!(result, (Some(0), String::new()));
    });
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn process_that_ends_within_a_moment_gets_no_warning() {
    wait_until("the process ends in time", SOON, || {
        let store = &open_to_all(TestStore::local());
        let (status, log) = run(store, &[], &under_su(store, "(sleep 0.05; : >settled) & echo $! >left"));
        let is_in_time = has_settled_in_time(store);
        assert_eq!(status, Some(0), "{log}");
        assert!(log.is_empty() || !is_in_time, "{log}");
        is_in_time
    });
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn cron_warns_once_per_entry() {
    let store = &open_to_all(TestStore::local());
    let step = Wrapper::Su.around("while [ -e only.log ]; do sleep 1; done >/dev/null 2>&1 & sleep 0.3");
    let crontab = ["a", "b"].map(|name| format!("# dlock: name={name}\n* * * * * * * {step}\n")).concat();
    let replica = Replica::start(store, "only", &crontab);
    replica.wait_for("cron/a: warning: su ");
    replica.wait_for("cron/b: warning: su ");
    replica.wait_for_count("cron/a: succeeded", replica.log().matches("cron/a: succeeded").count() + 2);
    let log = replica.stop();
    assert_eq!(log.matches(WARNING).count(), 2, "{log}");
}
