//! The session that `su`, `runuser`, `sudo` or `script` opens for its command belongs to the job, until that command
//! returns by itself.

use crate::common::{Replica, SOON, TestStore, stderr, wait_for_exit};
use crate::pty::Terminal;
use dlock_fixtures::{needed, wait_until, with_parameters};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use std::fmt::Debug;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;
use std::sync::{Mutex, PoisonError};

#[derive(Clone, Copy, Debug)]
pub(crate) enum Wrapper {
    Su,
    SuWithPty,
    Runuser,
    /// `sudo` opens a session only at a terminal, and with the setting `use_pty`, which Debian has.
    Sudo,
    Script,
}

impl Wrapper {
    /// The shell's words that run `command`, which has no single quote.
    pub(crate) fn around(self, command: &str) -> String {
        if !matches!(self, Self::Script) && !rustix::process::geteuid().is_root() {
            dlock_fixtures::lacks("root");
        }
        let (program, arguments) = match self {
            Self::Su => ("su", format!("-s /bin/sh nobody -c '{command}'")),
            Self::SuWithPty => ("su", format!("-P -s /bin/sh nobody -c '{command}'")),
            Self::Runuser => ("runuser", format!("-s /bin/sh nobody -c '{command}'")),
            Self::Sudo => ("sudo", format!("-n -E -u nobody sh -c '{command}'")),
            Self::Script => ("script", format!("-qec '{command}' /dev/null")),
        };
        format!("{} {arguments}", needed(program))
    }
}

/// Lets every user write in the store's folder.
pub(crate) fn open_to_all(store: TestStore) -> TestStore {
    fs::set_permissions(store.folder.path(), PermissionsExt::from_mode(0o777)).unwrap();
    store
}

pub(crate) fn read(store: &TestStore, name: &str) -> String {
    fs::read_to_string(store.path(name)).unwrap_or_default()
}

pub(crate) fn pid(store: &TestStore, name: &str) -> Pid {
    wait_until(name, SOON, || read(store, name).ends_with('\n'));
    Pid::from_raw(read(store, name).trim().parse().unwrap()).unwrap()
}

/// A daemon, and three workers that survive the end of their terminal. One is an orphan, and one ignores SIGTERM.
const WORK: &str = r#"
trap '' HUP
work='echo $$ >>workers; exec sleep 100'
(sh -c "$work" &)
sh -c "trap '' TERM; $work" &
setsid sh -c 'echo $$ >daemon; exec sleep 100' >/dev/null 2>&1 </dev/null &
echo $$ >>workers
while [ -e work ]; do sleep 0.05; done
"#;

const CHECK: &str = "for p in $(cat workers); do read _ _ state _ </proc/$p/stat && [ $state != Z ] && echo $p runs; \
                     done 2>&-; echo checked";

fn wait_for_workers(store: &TestStore) -> Pid {
    wait_until("three workers run", SOON, || read(store, "workers").lines().count() == 3);
    pid(store, "daemon")
}

#[derive(Clone, Copy, Debug)]
enum End {
    ToDlock(Signal),
    SupervisorKilled,
    /// The wrapper is killed, so only the supervisor knows its session. Then the supervisor is killed.
    WrapperAndSupervisorKilled,
    /// `dlock` is suspended until its lease has run out.
    Suspended,
    SupervisorSuspended,
    Broken,
    StoreCutOff,
    MaxHold,
}

fn no_worker_runs_beside_the_next_holder(wrapper: Wrapper, end: End, has_terminal: bool) {
    let store = &open_to_all(TestStore::redis());
    fs::write(store.path("work"), WORK).unwrap();
    let job = format!("echo $PPID >supervisor; echo $$ >wrapper; exec {}", wrapper.around("sh work"));
    fs::write(store.path("job"), job).unwrap();
    let (link, url) = store.link();
    let times = match end {
        End::MaxHold | End::SupervisorSuspended => "--ttl 1m --grace 1s --max-hold 8s",
        End::ToDlock(Signal::TERM) | End::SupervisorKilled | End::WrapperAndSupervisorKilled => "--ttl 1m --grace 1s",
        _ => "--ttl 6s",
    };
    let script = format!(
        "$DLOCK run {times} --linger 1s k -- sh job <&0 & echo $! >dlock; sh -c 'until [ -e end ]; do sleep 0.1; done'"
    );
    let mut shell = Terminal::shell(store, &script, has_terminal);
    shell.env("DLOCK_URL", url);
    let terminal = Terminal::start(shell);
    let daemon = wait_for_workers(store);
    // After `break`, the next holder starts at once, so it must not ask before the first has noticed.
    if matches!(end, End::Broken) {
        assert!(store.output(&["break", "k"]).status.success());
        terminal.wait_for("was lost");
    }
    let mut next = store.dlock(&["run", "--wait", "60s", "k", "--", "sh", "-c", CHECK]);
    let next = next.current_dir(store.folder.path()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // These holds end by themselves, perhaps before the next holder has to wait.
    if !matches!(end, End::Broken | End::MaxHold | End::SupervisorSuspended) {
        store.wait_for_waiter("k");
    }
    let dlock = pid(store, "dlock");
    let supervisor = pid(store, "supervisor");
    match end {
        End::ToDlock(signal) => kill_process(dlock, signal).unwrap(),
        End::SupervisorKilled => kill_process(supervisor, Signal::KILL).unwrap(),
        End::WrapperAndSupervisorKilled => {
            kill_process(pid(store, "wrapper"), Signal::KILL).unwrap();
            // `sudo` itself kills its command's group two seconds later, so a late supervisor has nothing to signal.
            wait_until("SIGTERM, or the end of the job", SOON, || {
                terminal.shown.lock().unwrap().contains("sent SIGTERM") || test_kill_process(supervisor).is_err()
            });
            // The job may have ended by now.
            let _ = kill_process(supervisor, Signal::KILL);
        }
        End::Suspended => store.pause_client(dlock),
        End::SupervisorSuspended => dlock_fixtures::pause_process(supervisor),
        End::StoreCutOff => link.cut(),
        End::Broken | End::MaxHold => {}
    }
    let next = next.wait_with_output().unwrap();
    if matches!(end, End::Suspended) {
        kill_process(dlock, Signal::CONT).unwrap();
    }
    let daemon_has_survived = kill_process(daemon, Signal::KILL).is_ok();
    fs::write(store.path("end"), "").unwrap();
    let shown = terminal.shown.lock().unwrap().clone();
    let seen = String::from_utf8_lossy(&next.stdout);
    assert_eq!(seen, "checked\n", "{wrapper:?} {end:?}, terminal: {has_terminal}\n{shown}\n{}", stderr(&next));
    assert!(daemon_has_survived, "{wrapper:?} {end:?}, terminal: {has_terminal}");
    terminal.finish();
}

/// Each case starts a dozen processes, and more cases at once would starve their servers. So tests take turns, too.
pub(crate) fn four_at_once<C: Copy + Debug + Send>(cases: impl IntoIterator<Item = C>, check: impl Fn(C) + Sync) {
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let cases = Mutex::new(Vec::from_iter(cases).into_iter());
    let next = || cases.lock().unwrap().next();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                while let Some(case) = next() {
                    let thread = std::thread::Builder::new().name(format!("{case:?}"));
                    let check = &check;
                    thread.spawn_scoped(scope, move || check(case)).unwrap().join().unwrap();
                }
            });
        }
    });
}

/// A missing program or right must be reported by the test's own thread.
pub(crate) fn require(wrappers: &[Wrapper]) {
    for wrapper in wrappers {
        wrapper.around("");
    }
}

fn check_all_ends(wrapper: Wrapper) {
    require(&[wrapper]);
    let ends = [
        End::ToDlock(Signal::TERM),
        End::ToDlock(Signal::KILL),
        End::SupervisorKilled,
        End::WrapperAndSupervisorKilled,
        End::Suspended,
        End::SupervisorSuspended,
        End::Broken,
        End::StoreCutOff,
        End::MaxHold,
    ];
    // In the last five, the wrapper only gets the same signals for another reason.
    let ends = if dlock_fixtures::is_full() || matches!(wrapper, Wrapper::Su) { &ends[..] } else { &ends[..4] };
    // One of the two is the usual way to meet this wrapper.
    let is_usual = |has_terminal: &bool| *has_terminal == matches!(wrapper, Wrapper::Sudo);
    let terminals = [true, false].into_iter().filter(|one| is_usual(one) || dlock_fixtures::is_full());
    // The slowest cases start first.
    let cases = terminals.flat_map(|has_terminal| ends.iter().rev().map(move |end| (wrapper, *end, has_terminal)));
    four_at_once(cases, |(wrapper, end, has_terminal)| {
        no_worker_runs_beside_the_next_holder(wrapper, end, has_terminal)
    });
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn nothing_under_su_runs_beside_the_next_holder() {
    check_all_ends(Wrapper::Su);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn nothing_under_runuser_runs_beside_the_next_holder() {
    check_all_ends(Wrapper::Runuser);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn nothing_under_sudo_runs_beside_the_next_holder() {
    check_all_ends(Wrapper::Sudo);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn nothing_under_script_runs_beside_the_next_holder() {
    check_all_ends(Wrapper::Script);
}

/// The first replica is killed during the run, or the run reaches its timeout.
fn line_ends_before_its_next_run(wrapper: Wrapper, is_killed: bool) {
    let store = open_to_all(TestStore::redis());
    let store = &TestStore { url: with_parameters(&store.url, "ttl=6s"), ..store };
    let script = format!("if [ -e workers ]; then {{ {CHECK}; }} >>seen; exit; fi\n{WORK}");
    fs::write(store.path("work"), script).unwrap();
    let options = if is_killed { "" } else { "timeout=4s" };
    let crontab = format!("# dlock: name=a {options}\n* * * * * * * {}\n", wrapper.around("sh work"));
    let first = Replica::start(store, "first", &crontab);
    let daemon = wait_for_workers(store);
    let _second = Replica::start(store, "second", &crontab);
    if is_killed {
        first.signal(Signal::KILL);
    }
    wait_until("the next run", SOON, || read(store, "seen").contains("checked"));
    assert!(kill_process(daemon, Signal::KILL).is_ok(), "{wrapper:?}: the daemon was ended");
    assert!(!read(store, "seen").contains("runs"), "{wrapper:?}, killed: {is_killed}: {}", read(store, "seen"));
}

const WRAPPERS: [Wrapper; 4] = [Wrapper::Su, Wrapper::Runuser, Wrapper::Sudo, Wrapper::Script];

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn line_of_another_user_ends_with_its_replica_and_at_its_timeout() {
    require(&WRAPPERS);
    let cases = [true, false].into_iter().flat_map(|is_killed| WRAPPERS.map(|wrapper| (wrapper, is_killed)));
    four_at_once(cases, |(wrapper, is_killed)| line_ends_before_its_next_run(wrapper, is_killed));
}

/// `su` itself would kill its command two seconds after SIGTERM.
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn command_under_su_gets_one_sigterm_and_its_whole_grace_period() {
    let store = open_to_all(TestStore::local());
    let work = r#"trap "echo TERM >>$J" TERM; echo ready >>$J; sleep 100 & wait; sleep 3; echo stopped >>$J"#;
    let mut run = store.start(&["run", "--grace", "10s", "k", "-c", &Wrapper::Su.around(work)], "ready");
    run.kill().unwrap();
    run.wait().unwrap();
    store.wait_for("stopped", SOON);
    assert_eq!(store.journal(), "ready\nTERM\nstopped\n");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn daemon_that_is_the_child_of_a_wrapper_or_its_parent_leaves_the_job() {
    let daemon = "sh -c 'echo $$ >daemon; exec sleep 100'";
    let su = Wrapper::Su.around("echo $$ >daemon; exec sleep 100");
    for line in [
        format!("{} -u nobody -- setsid {daemon}", needed("runuser")),
        format!("{} -n -u nobody setsid {daemon}", needed("sudo")),
        format!("setsid {su} & wait"),
        "./script".to_owned(),
    ] {
        let store = open_to_all(TestStore::local());
        fs::write(store.path("text"), format!("#!/bin/sh\nsetsid {daemon} & wait\n")).unwrap();
        let job = format!("install text script; echo $PPID >supervisor; {line}");
        let mut run = store.detached(&["run", "k", "--", "sh", "-c", &job]);
        let mut run = run.current_dir(store.folder.path()).stderr(Stdio::null()).spawn().unwrap();
        let daemon = pid(&store, "daemon");
        // After SIGTERM, the wrapper would pass the signal on.
        kill_process(pid(&store, "supervisor"), Signal::KILL).unwrap();
        run.wait().unwrap();
        assert!(kill_process(daemon, Signal::KILL).is_ok(), "{line}");
    }
}

/// Returns the path of a copy of `dlock` that every user can run.
pub(crate) fn public_dlock(store: &TestStore) -> String {
    // If this process wrote the program, the child of another test could inherit the open file.
    let copied = store.command("install").arg(env!("CARGO_BIN_EXE_dlock")).arg(store.path("dlock")).status();
    assert!(copied.unwrap().success());
    store.path("dlock").display().to_string()
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn nested_command_under_a_wrapper_gets_the_lock_of_its_job_and_a_daemon_does_not() {
    let store = open_to_all(TestStore::redis());
    let inner = format!("{} run --try k -- true", public_dlock(&store));
    let work = format!(
        "trap '' HUP; {inner}; echo child $? >>seen; setsid -w {inner}; echo daemon $? >>seen
         (until [ -e gone ]; do sleep 0.05; done; {inner}; echo orphan $? >>seen) >/dev/null 2>&1 &"
    );
    fs::write(store.path("work"), work).unwrap();
    for wrapper in WRAPPERS {
        let step = wrapper.around("sh work");
        let job = format!("rm -f gone seen; {step}; touch gone; until grep -q orphan seen; do sleep 0.05; done");
        fs::write(store.path("job"), job).unwrap();
        let (_, shown) = Terminal::run(&store, "$DLOCK run --linger 1m k -- sh job").finish();
        assert_eq!(read(&store, "seen"), "child 0\ndaemon 75\norphan 75\n", "{wrapper:?}: {shown}");
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs root; use `cargo xtask test`")]
fn process_that_dlock_may_not_signal_is_named_and_keeps_the_lock() {
    let store = open_to_all(TestStore::redis());
    let su = Wrapper::Su.around("echo $$ >worker; while [ -e worker -a ! -e exit ]; do sleep 0.05; done");
    // As root without this capability, dlock can start `su`, but can't signal another user's process.
    let mut run = store.command("setpriv");
    run.args(["--bounding-set=-kill", "setsid", env!("CARGO_BIN_EXE_dlock"), "run", "--signal-all", "k", "-c", &su]);
    let messages = fs::File::create(store.path("messages")).unwrap();
    let run = run.current_dir(store.folder.path()).stderr(messages).spawn().unwrap();
    let worker = pid(&store, "worker");
    kill_process(Pid::from_child(&run), Signal::TERM).unwrap();
    let is_named = |line: &str| line.contains("may not signal") && line.contains(&format!("(pid {worker})"));
    wait_until("the message", SOON, || read(&store, "messages").lines().any(is_named));
    let next = store.output(&["run", "--wait", "3s", "k", "--", "true"]);
    assert_eq!(next.status.code(), Some(75), "{}", stderr(&next));
    fs::write(store.path("exit"), "").unwrap();
    wait_for_exit(run, SOON);
}
