//! Helpers for tests that start `dlock` as a process. The commands that `dlock` runs append lines to a journal file,
//! which the tests read.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used, reason = "each test file uses its part")]

mod replica;
mod test_store;

#[allow(unused_imports, reason = "each test file uses its part")]
pub use replica::{Replica, children};
#[allow(unused_imports, reason = "each test file uses its part")]
pub(crate) use test_store::on_every;
#[allow(unused_imports, reason = "each test file uses its part")]
pub use test_store::{FreeAfterKill, TestStore};

use dlock_fixtures::wait_until;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

/// The limit of a wait that is not about time. Only a test that hangs reaches it.
pub const SOON: Duration = Duration::from_secs(30);

impl TestStore {
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn dlock(&self, arguments: &[&str]) -> Command {
        let mut command = self.command(env!("CARGO_BIN_EXE_dlock"));
        command.args(arguments);
        command
    }

    /// Returns a command with environment variables set for the store's URL and the journal's path.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env("DLOCK_URL", &self.url).env("J", self.path("journal")).stdin(Stdio::null());
        command
    }

    /// Like [`Self::dlock`], but without the terminal and the ignored signals that the test program may have inherited.
    pub fn detached(&self, arguments: &[&str]) -> Command {
        let mut command = self.command("env");
        command.args(["--default-signal", "setsid", env!("CARGO_BIN_EXE_dlock")]).args(arguments);
        command
    }

    /// Returns an `unshare` command whose further arguments run as root in new namespaces.
    pub fn unshare(&self, namespaces: &[&str]) -> Command {
        let unshare = || {
            let mut command = self.command("unshare");
            command.args((!rustix::process::geteuid().is_root()).then_some("--map-root-user")).args(namespaces);
            command
        };
        if !unshare().arg("true").status().unwrap().success() {
            dlock_fixtures::lacks("the right to create namespaces");
        }
        unshare()
    }

    pub fn output(&self, arguments: &[&str]) -> Output {
        self.dlock(arguments).output().unwrap()
    }

    /// Starts `dlock`, and waits until its command has written `word` to the journal.
    pub fn start(&self, arguments: &[&str], word: &str) -> Child {
        let child = self.detached(arguments).stderr(Stdio::piped()).spawn().unwrap();
        self.wait_for(word, SOON);
        child
    }

    pub fn journal(&self) -> String {
        std::fs::read_to_string(self.path("journal")).unwrap_or_default()
    }

    pub fn wait_for(&self, word: &str, limit: Duration) {
        wait_until(word, limit, || self.journal().contains(word));
    }

    pub fn wait_for_waiter(&self, key: &str) {
        wait_until("a waiter", SOON, || {
            let shown = self.output(&["show", key, "--json"]);
            String::from_utf8_lossy(&shown.stdout).contains("\"waiters\": [\n    {")
        });
    }
}

/// Returns a shell script that runs forever. Its child process keeps writing to the journal.
pub fn endless_script(name: &str) -> String {
    format!("echo {name} starts >> $J; sh -c 'while :; do echo {name} works >> $J; sleep 0.02; done' & wait")
}

pub fn short_script(name: &str) -> String {
    format!("echo {name} starts >> $J; sleep 0.3; echo {name} ends >> $J")
}

/// Checks that the `first` script wrote nothing to the journal after the `second` script had started.
pub fn assert_no_overlap(journal: &str, first: &str, second: &str) {
    let begins = journal.find(&format!("{second} starts")).expect("the second has begun");
    let late = journal[begins..].lines().find(|line| line.starts_with(&format!("{first} ")));
    assert_eq!(late, None, "{first} still ran after {second} had started:\n{journal}");
}

pub fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Waits until a child process ends, and returns its exit code and its standard error.
pub fn wait_for_exit(child: Child, limit: Duration) -> (Option<i32>, String) {
    let mut child = child;
    let started = Instant::now();
    wait_until("the process ends", limit, || child.try_wait().unwrap().is_some());
    let output = child.wait_with_output().unwrap();
    assert!(started.elapsed() <= limit + SOON, "another process has kept the output open");
    (output.status.code(), stderr(&output))
}
