//! What the command of `su`, `runuser`, `sudo` or `script` leaves behind is a daemon, unless a signal has ended that
//! command, or a nested `dlock` needs the job's lock.

use crate::common::{Replica, SOON, TestStore, wait_for_exit};
use crate::pty::Terminal;
use crate::wrappers::{Wrapper, four_at_once, open_to_all, pid, public_dlock, read, require};
use dlock_fixtures::wait_until;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::fs;

const WRAPPERS: [Wrapper; 5] = [Wrapper::Su, Wrapper::SuWithPty, Wrapper::Runuser, Wrapper::Sudo, Wrapper::Script];

/// Starts a server that survives the end of its terminal, and writes its id to the file `$1`.
const START: &str = "trap '' HUP; nohup sleep 100 >/dev/null 2>&1 </dev/null & echo $! >$1";

fn with_start_script(store: TestStore) -> TestStore {
    fs::write(store.path("start"), START).unwrap();
    open_to_all(store)
}

/// Runs `job` under the lock. The shell stays until [`finish`], because its exit would hang up the terminal.
fn run(store: &TestStore, options: &str, job: &str, has_terminal: bool) -> Terminal {
    fs::write(store.path("job"), job).unwrap();
    // bash makes the terminal of its input the controlling one.
    let detach = if has_terminal { "" } else { "setsid -w" };
    let script = format!(
        "trap : INT; {detach} sh -c 'echo $$ >dlock.pid; exec $DLOCK run {options} k -- sh job'; echo $? >status
         until [ -e end -o ! -e job ]; do sleep 0.05; done"
    );
    Terminal::run(store, &script)
}

/// Waits until `dlock` has exited. Returns those of the `servers` that still run, and ends them.
fn finish<'a>(store: &TestStore, terminal: Terminal, servers: &[&'a str]) -> Vec<&'a str> {
    wait_until("dlock exits", SOON, || read(store, "status").ends_with('\n'));
    let mut survivors = servers.to_vec();
    survivors.retain(|name| is_running(pid(store, name)));
    for name in &survivors {
        kill_process(pid(store, name), Signal::KILL).unwrap();
    }
    touch(store, "end");
    println!("{}", terminal.finish().1);
    survivors
}

pub(crate) fn is_running(process: Pid) -> bool {
    fs::read_to_string(format!("/proc/{process}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

fn touch(store: &TestStore, name: &str) {
    fs::write(store.path(name), "").unwrap();
}

/// A loop of the shell that also ends with the test's folder.
pub(crate) fn until(name: &str) -> String {
    format!("until [ -s {name} -o ! -e job ]; do sleep 0.05; done")
}

/// Lets a nested command ask the supervisor, which then has seen the present processes.
pub(crate) const LOOK: &str = "setsid -w $DLOCK run look -- true";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Then {
    JobExits,
    DlockIsKilled,
    CtrlC,
}

fn servers_survive((wrapper, has_terminal, then): (Wrapper, bool, Then)) {
    let store = &with_start_script(TestStore::local());
    let at_once = wrapper.around("sh start first");
    let late = wrapper.around("sh start second; sleep 0.6");
    let rest = match then {
        Then::JobExits => String::new(),
        Then::DlockIsKilled => "echo $$ >ready; exec sleep 100".to_owned(),
        Then::CtrlC => format!("{LOOK}; echo $$ >ready; exec sleep 100"),
    };
    let mut terminal = run(store, "--linger 1h", &format!("{at_once}; {late}; {rest}"), has_terminal);
    if then != Then::JobExits {
        let job = pid(store, "ready");
        if then == Then::CtrlC {
            terminal.press("\u{3}");
        } else {
            kill_process(pid(store, "dlock.pid"), Signal::KILL).unwrap();
        }
        wait_until("the job ends", SOON, || !is_running(job));
        assert!(store.output(&["run", "--wait", "30s", "k", "--", "true"]).status.success());
    }
    assert_eq!(finish(store, terminal, &["first", "second"]), ["first", "second"]);
    assert!(then != Then::JobExits || read(store, "status") == "0\n");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn server_of_a_start_script_survives_and_dlock_does_not_wait_for_it() {
    require(&WRAPPERS);
    let mut cases = Vec::new();
    for wrapper in WRAPPERS {
        cases.extend([Then::JobExits, Then::DlockIsKilled, Then::CtrlC].map(|then| (wrapper, true, then)));
        if !matches!(wrapper, Wrapper::Sudo) {
            cases.push((wrapper, false, Then::JobExits));
        }
    }
    four_at_once(cases, servers_survive);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn wrapper_that_opens_no_session_leaves_no_daemon() {
    let runuser = format!("{} -u nobody sh start server", dlock_fixtures::needed("runuser"));
    for job in [Wrapper::Sudo.around("sh start server"), runuser] {
        let store = &with_start_script(TestStore::local());
        let terminal = run(store, "--linger 100ms", &job, false);
        assert!(finish(store, terminal, &["server"]).is_empty(), "{job}");
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn wrapper_that_a_command_leaves_behind_is_a_daemon_with_its_own_command() {
    let store = &with_start_script(TestStore::local());
    let inner = Wrapper::Su.around("echo $$ >server; exec sleep 100");
    let work = format!("trap '' HUP; {inner} >/dev/null 2>&1 </dev/null & {}; {LOOK}", until("server"));
    fs::write(store.path("work"), work).unwrap();
    let terminal = run(store, "--linger 1h", &Wrapper::Script.around("sh work"), false);
    assert_eq!(finish(store, terminal, &["server"]), ["server"]);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn line_of_a_crontab_leaves_its_server_behind() {
    let store = &with_start_script(TestStore::local());
    let step = Wrapper::Su.around("test -e server || sh start server; sleep 0.3");
    let replica = Replica::start(store, "only", &format!("# dlock: name=a\n* * * * * * * {step}; echo ran it >>$J\n"));
    store.wait_for_entries("ran", 2);
    replica.stop();
    let server = pid(store, "server");
    assert!(is_running(server));
    kill_process(server, Signal::KILL).unwrap();
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Interruption {
    /// The command handles the signal, and exits with 0.
    TermToDlock,
    /// The same, but the signal reaches the wrapper before `dlock` reports it. A shell hides the wrapper's status.
    IntToGroup,
    /// If the wrapper has a terminal of its own, only the command gets this signal.
    CtrlC,
}

fn worker_ends_with_the_job((wrapper, interruption): (Wrapper, Interruption)) {
    let store = &with_start_script(TestStore::local());
    let handler = if interruption == Interruption::CtrlC { "" } else { "trap 'exit 0' INT TERM;" };
    let work = format!("{handler} sh start worker; {}; echo $$ >ready; {}", until("seen"), until("never"));
    fs::write(store.path("work"), work).unwrap();
    let step = wrapper.around("exec sh work");
    let look = format!("({}; {LOOK}; echo >seen) </dev/null &", until("worker"));
    let job = match interruption {
        Interruption::IntToGroup => format!("({look}); trap : INT; {step}; true"),
        _ => format!("({look}); exec {step}"),
    };
    let mut terminal = run(store, "--linger 100ms", &job, true);
    pid(store, "ready");
    match interruption {
        Interruption::TermToDlock => kill_process(pid(store, "dlock.pid"), Signal::TERM).unwrap(),
        Interruption::IntToGroup => kill_process_group(Pid::from_child(&terminal.child), Signal::INT).unwrap(),
        Interruption::CtrlC => terminal.press("\u{3}"),
    }
    assert!(finish(store, terminal, &["worker"]).is_empty());
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn what_an_interrupted_command_leaves_behind_stays_in_the_job() {
    require(&WRAPPERS);
    let interruptions = [Interruption::TermToDlock, Interruption::IntToGroup, Interruption::CtrlC];
    // In this respect, `runuser` is `su`.
    let wrappers = [Wrapper::Su, Wrapper::Sudo, Wrapper::Script];
    four_at_once(wrappers.into_iter().flat_map(|one| interruptions.map(|how| (one, how))), worker_ends_with_the_job);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn what_a_crashed_command_leaves_behind_stays_in_the_job() {
    let store = &with_start_script(TestStore::local());
    fs::write(store.path("work"), format!("ulimit -c 0; sh start worker; {}; kill -ABRT $$", until("seen"))).unwrap();
    let look = format!("({}; {LOOK}; echo >seen) </dev/null &", until("worker"));
    let job = format!("({look}); exec {}", Wrapper::Su.around("exec sh work"));
    assert!(finish(store, run(store, "--linger 100ms", &job, false), &["worker"]).is_empty());
}

/// As under `ssh -t`, only `dlock` gets the signal. `sudo` notices the hang-up itself, and a shell hides its status.
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn what_a_command_leaves_behind_at_a_hang_up_stays_in_the_job() {
    let store = &with_start_script(TestStore::local());
    let step = Wrapper::Sudo.around(&format!("sh start worker; {}", until("never")));
    let look = format!("({}; {LOOK}; echo $$ >ready) </dev/null &", until("worker"));
    fs::write(store.path("job"), format!("({look}); {step}; true")).unwrap();
    let (terminal, dlock) = Terminal::open(Terminal::shell(store, "exec $DLOCK run --linger 100ms k -- sh job", true));
    pid(store, "ready");
    drop(terminal);
    wait_for_exit(dlock, SOON);
    let worker = pid(store, "worker");
    let has_survived = is_running(worker) && kill_process(worker, Signal::KILL).is_ok();
    assert!(!has_survived);
}

/// The command of `su` goes on without its wrapper, and then returns. That of `script` dies with its terminal.
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn after_a_killed_wrapper_only_a_command_that_returns_leaves_a_daemon() {
    for (wrapper, linger, survivors) in [(Wrapper::Su, "1h", &["server"][..]), (Wrapper::Script, "100ms", &[])] {
        let store = &with_start_script(TestStore::local());
        let step = wrapper.around(&format!("sh start server; {}", until("killed")));
        let go_on = if survivors.is_empty() { "" } else { "echo >killed" };
        let job = format!("{step} & {}; {LOOK}; kill -9 $!; wait; {go_on}", until("server"));
        let terminal = run(store, &format!("--linger {linger}"), &job, false);
        assert_eq!(finish(store, terminal, &["server"]), survivors, "{wrapper:?}");
    }
}

/// The nested command starts while the wrapper's command runs, and outlives it.
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn nested_command_keeps_the_session_only_while_it_uses_the_lock_of_the_job() {
    require(&[Wrapper::Su]);
    let store = &open_to_all(TestStore::redis());
    let dlock = public_dlock(store);
    let check = |key: &str, linger: &str, last_step: &str| {
        let store = &with_start_script(TestStore { url: store.url.clone(), ..TestStore::local() });
        let nested = format!("{dlock} run {key} -- sh -c 'echo $$ >nested; {}'", until("returned"));
        let work = format!("sh start server; {nested} >/dev/null 2>&1 </dev/null & {}", until("nested"));
        fs::write(store.path("work"), work).unwrap();
        let job = format!("{}; {last_step}", Wrapper::Su.around("sh work"));
        let survivors = finish(store, run(store, &format!("--linger {linger}"), &job, false), &["server", "nested"]);
        survivors.join(" ")
    };
    assert_eq!(check("k", "100ms", "true"), "");
    assert_eq!(check("k", "1h", "echo >returned"), "server");
    assert_eq!(check("other", "1h", "true"), "server nested");
}
