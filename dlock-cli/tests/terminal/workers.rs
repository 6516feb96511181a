//! The lock stays held for a worker that the command of `su` leaves behind, but not for a daemon. Neither is killed.

use crate::common::{Replica, SOON, TestStore, wait_for_exit};
use crate::escaped::{kill_survivor, under_su};
use crate::leftovers::{is_running, until};
use crate::wrappers::{Wrapper, four_at_once, open_to_all, pid, read};
use dlock_fixtures::{needed, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::process::{Child, Command};

const KEEPS: &str = "which su or a similar wrapper has left behind";
const WARNING: &str = "running without the lock";

fn worker() -> String {
    format!("({}; echo >finished) & echo $! >left", until("go"))
}

fn dlock(store: &TestStore, options: &[&str]) -> Command {
    store.detached(&[&["run", "--once-for", "1"], options, &["k", "--", "sh", "job"]].concat())
}

fn start(store: &TestStore, mut dlock: Command, job: &str) -> Child {
    fs::write(store.path("job"), job).unwrap();
    let log = File::create(store.path("messages")).unwrap();
    dlock.env("DLOCK", env!("CARGO_BIN_EXE_dlock")).current_dir(store.folder.path());
    dlock.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap()
}

fn wait_until_it_waits(store: &TestStore) {
    wait_until("dlock names the worker", SOON, || read(store, "messages").contains(KEEPS));
}

fn is_done(store: &TestStore) -> bool {
    store.output(&["run", "--once-for", "1", "k", "--", "false"]).status.success()
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn worker_keeps_the_lock_until_it_ends() {
    // Docker drops the capability with which root sees the files of other users' processes.
    four_at_once([("", false), (" >>own.log 2>&1", false), ("", true)], |(redirection, is_as_in_docker)| {
        let store = &open_to_all(TestStore::local());
        let mut command = dlock(store, &[]);
        if is_as_in_docker {
            let mut limited = store.command(&needed("setpriv"));
            limited.arg("--bounding-set=-sys_ptrace").arg(command.get_program()).args(command.get_args());
            command = limited;
        }
        let run = start(store, command, &(under_su(store, &worker()) + redirection));
        wait_until_it_waits(store);
        assert_eq!(store.output(&["run", "--try", "k", "--", "true"]).status.code(), Some(75));
        fs::write(store.path("go"), "now").unwrap();
        assert_eq!(wait_for_exit(run, SOON).0, Some(0));
        assert!(store.path("finished").exists() && is_done(store));
        assert!(!read(store, "messages").contains(WARNING));
    });
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn worker_survives_each_end_of_the_wait_and_the_status_stays() {
    let cases: [(&str, &[&str], i32); 5] = [
        ("hour", &[], 0),
        ("signal", &[], 0),
        ("failure", &[], 3),
        ("linger", &["--linger", "1s"], 0),
        ("limit", &["--max-hold", "15s"], 0),
    ];
    four_at_once(cases, |(end, options, status)| {
        let store = &open_to_all(TestStore::local());
        let mut command = dlock(store, options);
        command.envs((end == "hour").then_some(("DLOCK_TEST_HOUR", "2")));
        let run = start(store, command, &under_su(store, &format!("{}; exit {status}", worker())));
        if end == "signal" {
            wait_until_it_waits(store);
            kill_process(Pid::from_child(&run), Signal::TERM).unwrap();
        }
        assert_eq!(wait_for_exit(run, SOON).0, Some(status), "{}", read(store, "messages"));
        kill_survivor(store);
        assert!(read(store, "messages").contains(WARNING));
        assert_eq!(is_done(store), status == 0);
    });
}

/// `env` resets SIGHUP, as Node.js and gunicorn do. `nohup` would have done its work by then.
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn server_with_redirected_output_does_not_keep_the_lock() {
    let server = "env --default-signal=HUP tail -f /dev/null";
    let starts = [
        format!("nohup {server} >log 2>&1 &"),
        format!("cd . && nohup {server} >log 2>&1 &"),
        format!("{server} >/dev/null 2>&1 &"),
    ];
    four_at_once(&starts, |start_line| {
        let store = &open_to_all(TestStore::local());
        let run = start(store, dlock(store, &[]), &under_su(store, &format!("{start_line}\necho $! >left")));
        assert_eq!(wait_for_exit(run, SOON).0, Some(0));
        let left = pid(store, "left");
        for child in crate::common::children(left) {
            kill_process(child, Signal::KILL).unwrap();
        }
        let _ = kill_process(left, Signal::KILL);
        assert!(is_done(store));
    });
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn run_of_a_crontab_waits_for_its_worker_for_at_most_an_hour() {
    four_at_once([("3600", true), ("3", false)], |(hour, finishes)| {
        let store = &open_to_all(TestStore::local());
        fs::write(store.path("job"), "").unwrap();
        let step = Wrapper::Su.around(&format!("{}; sleep 1", worker()));
        let mut dlock = store.detached(&[]);
        dlock.env("DLOCK_TEST_HOUR", hour);
        let replica = Replica::start_as(dlock, store, "only", &format!("# dlock: name=a\n@reboot {step}\n"));
        if finishes {
            replica.wait_for(KEEPS);
            assert!(!replica.log().contains("succeeded"));
            fs::write(store.path("go"), "now").unwrap();
        }
        replica.wait_for("succeeded");
        replica.stop();
        assert_eq!((store.path("finished").exists(), is_running(pid(store, "left"))), (finishes, !finishes));
    });
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn recipe_of_the_manual_keeps_the_url_from_the_other_user() {
    let store = &open_to_all(TestStore::local());
    let manual = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/command.md")).unwrap();
    let recipe = manual.lines().find(|line| line.starts_with("dlock ") && line.contains("runuser")).unwrap();
    fs::write(store.path("url"), &store.url).unwrap();
    let recipe = recipe.replacen("dlock", env!("CARGO_BIN_EXE_dlock"), 1).replace("/etc/dlock.url", "url");
    let recipe = recipe.replace("/usr/sbin/runuser -u app", &format!("{} -u nobody", needed("runuser")));
    let mut shell = store.command("sh");
    shell.args(["-c", &recipe.replace("./import", "env")]).env_remove("DLOCK_URL").current_dir(store.folder.path());
    let environment = String::from_utf8(shell.output().unwrap().stdout).unwrap();
    assert!(environment.contains("DLOCK_TOKEN=") && !environment.contains("locks.db"), "{environment}");
}
