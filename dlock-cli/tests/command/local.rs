//! Tests `dlock run` with a lock file, for example in containers, on a full disk, and after the supervisor is killed.

use crate::common::{SOON, TestStore, assert_no_overlap, endless_script, short_script, stderr, wait_for_exit};
use dlock_fixtures::wait_until;
use rusqlite::Connection;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const DLOCK: &str = env!("CARGO_BIN_EXE_dlock");

/// Returns a shell command that runs in its own mount namespace, so that it may mount file systems. `$0` is `dlock`.
fn in_mount_namespace(store: &TestStore, script: &str) -> Command {
    let mut command = store.unshare(&["--mount"]);
    command.args(["sh", "-ec", script, DLOCK]);
    command
}

/// Two containers can share the kernel and the lock file's folder, yet have different boot ids or none at all.
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs namespaces; use `cargo xtask test`")]
fn containers_with_other_boot_ids_exclude_each_other() {
    for hide in [
        "echo 01234567-89ab-cdef-0123-456789abcdef > $B; mount --bind $B /proc/sys/kernel/random/boot_id",
        "mount -t tmpfs tmpfs /proc/sys",
    ] {
        let store = TestStore::local();
        let hold = |script: &str| format!("{script}; exec \"$0\" run k -- sh -c 'echo holds >> $J; read line'");
        let attempt = |script: &str| format!("{script}; exec \"$0\" run --try k -- sh -c 'echo overlap >> $J'");
        for (holder, other) in [(hold(hide), attempt(":")), (hold(":"), attempt(hide))] {
            let before = store.journal().len();
            let mut holder = in_mount_namespace(&store, &holder);
            let mut holder = holder.env("B", store.path("boot_id")).stdin(Stdio::piped()).spawn().unwrap();
            wait_until("the lock is held", SOON, || store.journal()[before..].contains("holds"));
            let refused = in_mount_namespace(&store, &other).env("B", store.path("boot_id")).output().unwrap();
            assert_eq!(refused.status.code(), Some(75), "{hide}: {}{}", stderr(&refused), store.journal());
            drop(holder.stdin.take());
            holder.wait().unwrap();
        }
        assert!(!store.journal().contains("overlap"));
    }
}

fn children(parent: Pid) -> Vec<Pid> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", parent.as_raw_pid())).unwrap();
    let children = threads.map(|thread| std::fs::read_to_string(thread.unwrap().path().join("children")).unwrap());
    let children: String = children.collect();
    children.split_whitespace().map(|pid| Pid::from_raw(pid.parse().unwrap()).unwrap()).collect()
}

/// Kills `dlock` and its supervisor, as `pkill -9 -f dlock` does. Returns the command's process group.
fn kill_dlock_and_supervisor(mut dlock: std::process::Child) -> Pid {
    let supervisor = children(Pid::from_child(&dlock))[0];
    let command = children(supervisor)[0];
    // Pause `dlock` first, because it terminates the command when the supervisor is killed.
    kill_process(Pid::from_child(&dlock), Signal::STOP).unwrap();
    kill_process(supervisor, Signal::KILL).unwrap();
    dlock.kill().unwrap();
    dlock.wait().unwrap();
    command
}

#[test]
fn command_keeps_the_lock_when_dlock_and_its_supervisor_are_killed() {
    let store = TestStore::local();
    let first = store.start(
        &["run", "--ttl", "2s", "--grace", "100ms", "k", "--", "sh", "-c", &endless_script("first")],
        "first works",
    );
    let second =
        store.dlock(&["run", "k", "--", "sh", "-c", &short_script("second")]).stderr(Stdio::piped()).spawn().unwrap();
    store.wait_for_waiter("k");
    let command = kill_dlock_and_supervisor(first);
    // Wait for much longer than the TTL.
    let started = Instant::now();
    wait_until("five seconds have passed", SOON, || started.elapsed() > Duration::from_secs(5));
    assert_eq!(store.output(&["run", "--try", "k", "--", "true"]).status.code(), Some(75));
    assert_eq!(store.output(&["show", "--quiet", "k"]).status.code(), Some(0));
    kill_process_group(command, Signal::KILL).unwrap();
    store.wait_for("second starts", SOON);
    assert_eq!(wait_for_exit(second, SOON).0, Some(0));
    assert_no_overlap(&store.journal(), "first", "second");
}

#[test]
fn break_takes_the_lock_from_an_orphaned_command() {
    let store = TestStore::local();
    let first = store.start(
        &["run", "--ttl", "2s", "--grace", "100ms", "k", "--", "sh", "-c", &endless_script("first")],
        "first works",
    );
    let command = kill_dlock_and_supervisor(first);
    let started = Instant::now();
    wait_until("the TTL has passed", SOON, || started.elapsed() > Duration::from_secs(3));
    assert_eq!(store.output(&["break", "k"]).status.code(), Some(0));
    assert_eq!(store.output(&["run", "--try", "k", "--", "true"]).status.code(), Some(0));
    kill_process_group(command, Signal::KILL).unwrap();
}

#[test]
fn messages_say_that_a_daemon_keeps_the_lock_of_a_killed_command() {
    let store = TestStore::local();
    let script = "setsid sh -c 'echo $$ >>$J; echo daemon >>$J; exec sleep 200' & exec sleep 200";
    let first = store.start(&["run", "--ttl", "10m", "k", "--", "sh", "-c", script], "daemon");
    let printed = |arguments: &[&str]| {
        let output = store.output(arguments);
        String::from_utf8_lossy(&output.stdout).into_owned() + &stderr(&output)
    };
    assert!(printed(&["show", "k"]).contains("lease ends in"));
    kill_process(kill_dlock_and_supervisor(first), Signal::KILL).unwrap();
    let texts = [
        &["show", "k"][..],
        &["ls"],
        &["run", "--try", "k", "--", "true"],
        &["run", "--wait", "1s", "k", "--", "true"],
        &["acquire", "--try", "k", "--for", "1m"],
    ]
    .map(printed);
    let daemon = store.journal().lines().next().unwrap().parse().unwrap();
    kill_process(Pid::from_raw(daemon).unwrap(), Signal::KILL).unwrap();
    for text in texts {
        assert!(text.contains("a process of the command still has the file open"), "{text}");
        assert!(!text.contains("lease ends in"), "{text}");
    }
    assert!(store.output(&["run", "--wait", "30s", "k", "--", "true"]).status.success());
}

/// The daemon inherits the file descriptor that keeps the lock held. The supervisor must release the lock even though
/// the daemon is still running.
#[test]
fn daemon_of_a_command_does_not_keep_the_lock() {
    let store = TestStore::local();
    let daemon =
        "setsid sh -c 'echo $$ > $P; exec sleep 200' & until [ -s $P ]; do sleep 0.01; done; echo first starts >> $J; ";
    for (then, kill) in [("true", false), ("sleep 200", true)] {
        let mut first = store.dlock(&["run", "--ttl", "10m", "k", "--", "sh", "-c", &format!("{daemon}{then}")]);
        let mut first = first.env("P", store.path("pid")).spawn().unwrap();
        store.wait_for("first starts", SOON);
        if kill {
            first.kill().unwrap();
        }
        first.wait().unwrap();
        let second = store.output(&["run", "--wait", "30s", "k", "--", "true"]);
        assert_eq!(second.status.code(), Some(0), "{}", stderr(&second));
        let pid = std::fs::read_to_string(store.path("pid")).unwrap().trim().parse().unwrap();
        kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).expect("the daemon still runs");
        std::fs::remove_file(store.path("pid")).unwrap();
        std::fs::remove_file(store.path("journal")).unwrap();
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs namespaces; use `cargo xtask test`")]
fn command_that_fills_the_disk_keeps_its_lock() {
    let store = TestStore::local();
    let script = "mkdir $D; mount -t tmpfs -o size=1m tmpfs $D
        export DLOCK_URL=local:$D/locks.db
        \"$0\" run --ttl 3s --grace 100ms k -- sh -c 'cat /dev/zero > $D/data; df --output=avail $D; sleep 7; echo \
                  ended'
        echo status $?
        \"$0\" show k";
    let output = in_mount_namespace(&store, script).env("D", store.path("disk")).output().unwrap();
    let text = String::from_utf8(output.stdout.clone()).unwrap();
    let lines: Vec<_> = text.lines().map(str::trim).collect();
    assert!(lines.starts_with(&["Avail", "0", "ended", "status 0"]), "{text}{}", stderr(&output));
    assert!(text.contains("free: the lock has no holder"), "{text}");
}

fn mode(path: &Path) -> u32 {
    std::fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn url_without_a_path_names_the_file_in_the_state_folder() {
    let store = TestStore::local();
    for (variable, file) in [("HOME", ".local/state/dlock/locks.db"), ("XDG_STATE_HOME", "dlock/locks.db")] {
        let run = |url: &str| {
            let mut command = store.dlock(&["run", "--once-for", "1", "k", "-c", "echo ran"]);
            command.env_remove("XDG_STATE_HOME").env(variable, store.folder.path()).env("DLOCK_URL", url);
            let output = command.output().unwrap();
            (stderr(&output), String::from_utf8(output.stdout).unwrap())
        };
        assert_eq!(run("local:"), (String::new(), "ran\n".to_owned()));
        assert!(run(&format!("local:{}", store.path(file).display())).0.contains("already done"));
        assert_eq!(run("local:?prefix=other").1, "ran\n");
    }
}

#[test]
fn default_state_folder_is_private() {
    let store = TestStore::local();
    let run = || {
        let mut command = Command::new(DLOCK);
        command.args(["run", "k", "--", "true"]).env("DLOCK_URL", "local:").env("XDG_STATE_HOME", store.path("state"));
        let output = command.output().unwrap();
        (output.status.code(), stderr(&output))
    };
    let folder = store.path("state/dlock");
    assert_eq!(run().0, Some(0));
    assert_eq!(mode(&folder), 0o700);
    // An earlier version of dlock created the folder with this mode.
    std::fs::set_permissions(&folder, PermissionsExt::from_mode(0o755)).unwrap();
    assert_eq!(run().0, Some(0));
    assert_eq!(mode(&folder), 0o700);
    if rustix::process::geteuid().is_root() {
        std::os::unix::fs::chown(&folder, Some(65534), None).unwrap();
        let (code, text) = run();
        assert_eq!(code, Some(78), "{text}");
        assert!(text.contains("belongs to user 65534") && text.contains("write local:/path"), "{text}");
    }
}

/// Any user who can read a SQLite file can lock it and block all other users.
#[test]
fn new_lock_files_are_only_readable_for_users_who_may_write_them() {
    let store = TestStore::local();
    for (umask, file, folder) in
        [("022", 0o600, 0o700), ("002", 0o660, 0o770), ("000", 0o666, 0o777), ("077", 0o600, 0o700)]
    {
        let script = format!("umask {umask}; exec \"$0\" --url local:$F run k -- true");
        let path = store.path(umask);
        let output = store.command("sh").args(["-c", &script, DLOCK]).env("F", &path).output().unwrap();
        assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
        assert_eq!(mode(&path), file, "umask {umask}");
        assert_eq!(mode(&store.path(&format!("{umask}-alive"))), folder, "umask {umask}");
    }
}

#[test]
fn error_names_the_process_that_keeps_the_file_locked() {
    let store = TestStore::local();
    assert_eq!(store.output(&["run", "k", "--", "true"]).status.code(), Some(0));
    let owner = Connection::open(store.path("locks.db")).unwrap();
    owner.execute_batch("BEGIN IMMEDIATE").unwrap();
    let refused = store.output(&["run", "--try", "k", "--", "true"]);
    assert_eq!(refused.status.code(), Some(69), "{}", stderr(&refused));
    let text = stderr(&refused);
    let file = store.path("locks.db");
    assert!(text.contains(&format!("process {} (", std::process::id())), "{text}");
    assert!(text.contains(file.to_str().unwrap()), "{text}");
    owner.execute_batch("ROLLBACK").unwrap();
    assert_eq!(store.output(&["run", "--try", "k", "--", "true"]).status.code(), Some(0));
}

/// A time namespace gives a process any uptime, and so stands in for another boot.
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs namespaces; use `cargo xtask test`")]
fn parked_locks_end_at_their_time_whatever_the_uptime() {
    let store = TestStore::local();
    let with_uptime = |offset: &str, arguments: &[&str]| {
        let mut command = store.unshare(&["--time", "--fork", "--boottime", offset]);
        command.arg(DLOCK).args(arguments).output().unwrap().status.code()
    };
    let job = |key, least| ["run", "--try", "--at-least", least, "--exit-early", key, "--", "true"];
    for (key, time) in [("long", "10m"), ("short", "1s")] {
        assert_eq!(with_uptime("100000", &job(key, time)), Some(0));
        assert_eq!(with_uptime("100000", &["acquire", &format!("{key}-ticket"), "--for", time]), Some(0));
    }
    std::thread::sleep(std::time::Duration::from_millis(1_500));
    let try_once = |offset, key| with_uptime(offset, &["run", "--try", key, "--", "true"]);
    for offset in ["0", "99998", "200000"] {
        assert_eq!(["long", "long-ticket"].map(|key| try_once(offset, key)), [Some(75); 2], "{offset}");
    }
    assert_eq!(["short", "short-ticket"].map(|key| try_once("99998", key)), [Some(0); 2]);
}
