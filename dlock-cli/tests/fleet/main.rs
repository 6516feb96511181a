//! Many `dlock` processes share a job, or a set of resources.
#![cfg(all(unix, feature = "local", feature = "redis"))]
#![allow(clippy::unwrap_used)]

#[path = "../common/mod.rs"]
mod common;
mod crontab;
mod migration;
#[cfg(feature = "zk")]
mod moved_job;
mod periods;
mod resources;
mod rollout;
mod spawned;

use common::TestStore;
use serde_json::Value;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Long enough for a restart of the server, and for the expiry of a killed holder, on a busy machine.
const PATIENCE: Duration = Duration::from_secs(90);

/// A `dlock` process. Dropping this value kills it, as a crash would.
struct Instance(Child);

impl Instance {
    /// Starts the process. Its standard input stays open, so a script can wait with `read`.
    fn start(command: &mut Command) -> Self {
        Self(command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap())
    }

    /// Lets the script's `read` return.
    fn close_input(&mut self) {
        self.0.stdin.take();
    }

    /// Waits for the end of the process, and returns its exit code and its standard error.
    fn end(mut self) -> (Option<i32>, String) {
        dlock_fixtures::wait_until("dlock ends", PATIENCE, || self.0.try_wait().unwrap().is_some());
        (self.0.wait().unwrap().code(), std::io::read_to_string(self.0.stderr.take().unwrap()).unwrap())
    }

    #[track_caller]
    fn ends_with(self, expected: i32) {
        let (code, message) = self.end();
        assert_eq!(code, Some(expected), "{message}");
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the standard output of a command that must succeed.
fn printed(store: &TestStore, arguments: &[&str]) -> String {
    let output = store.output(arguments);
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the runs that `dlock jobs` shows for the store's only job, oldest first.
fn runs(store: &TestStore) -> Vec<Value> {
    let job: Value = serde_json::from_str(&printed(store, &["jobs", "--json"])).unwrap();
    job["runs"].as_array().unwrap().iter().rev().cloned().collect()
}

fn states<'a>(runs: impl IntoIterator<Item = &'a Value>) -> Vec<&'a str> {
    runs.into_iter().map(|run| run["state"].as_str().unwrap()).collect()
}
