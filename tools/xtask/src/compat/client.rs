//! [`Client`]: the `dlock` command of one release, and the processes that it starts.

use super::checks::HELD;
use crate::shell::{TaskResult, at, interrupted};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

/// How long a check waits for an event.
const PATIENCE: Duration = Duration::from_secs(90);

pub(super) struct Client {
    /// `old` or `new`. This is also the label of the client's locks.
    pub(super) name: &'static str,
    program: PathBuf,
    pub(super) url: String,
    folder: PathBuf,
}

/// A `dlock run` that holds its lock until it is told to release it, or a replica of a service. Dropping this value
/// kills the process.
pub(super) struct Run {
    child: Child,
    /// The command writes its fencing token and its process id to this file, and a replica writes its runs.
    token_file: tempfile::TempPath,
}

/// Polls until `probe` returns a value.
pub(super) fn wait_for<T>(what: &str, mut probe: impl FnMut() -> TaskResult<Option<T>>) -> TaskResult<T> {
    let end = Instant::now() + PATIENCE;
    while Instant::now() < end && !interrupted() {
        if let Some(value) = probe()? {
            return Ok(value);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Err(format!("did not happen within {PATIENCE:?}: {what}"))
}

impl Client {
    pub(super) fn new(name: &'static str, program: &Path, url: &str, folder: &Path) -> Self {
        Self { name, program: program.to_owned(), url: url.to_owned(), folder: folder.to_owned() }
    }

    /// The same release with another URL.
    pub(super) fn at(&self, url: &str) -> Self {
        Self::new(self.name, &self.program, url, &self.folder)
    }

    /// The URL of a further store, which is a file with this name.
    pub(super) fn local_url(&self, name: &str) -> String {
        format!("local:{}.db", self.folder.join(name).display())
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(arguments).env("DLOCK_URL", &self.url).stdin(Stdio::null());
        command
    }

    pub(super) fn output(&self, arguments: &[&str]) -> TaskResult<Output> {
        self.command(arguments).output().map_err(|error| format!("{}: {error}", self.program.display()))
    }

    /// Runs the command, and fails unless it exits with `code`.
    pub(super) fn expect(&self, code: i32, arguments: &[&str]) -> TaskResult<Output> {
        let output = self.output(arguments)?;
        if output.status.code() == Some(code) {
            return Ok(output);
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        Err(format!("{} `dlock {}` ended with {}, not {code}: {errors}", self.name, arguments.join(" "), output.status))
    }

    /// Fails unless others hold the lock.
    pub(super) fn expect_held(&self, key: &str) -> TaskResult {
        self.expect(HELD, &["run", "--try", key, "--", "true"]).map(drop)
    }

    /// Runs a subcommand that prints one JSON value.
    pub(super) fn json(&self, subcommand: &str, key: &str) -> TaskResult<Value> {
        let output = self.expect(0, &[subcommand, "--json", key])?;
        serde_json::from_slice(&output.stdout)
            .map_err(|error| format!("{} `dlock {subcommand} {key}`: {error}", self.name))
    }

    pub(super) fn new_file(&self) -> TaskResult<tempfile::NamedTempFile> {
        tempfile::NamedTempFile::new_in(&self.folder).map_err(|error| error.to_string())
    }

    /// The path of this release's build of `bin/replica.rs`.
    pub(super) fn replica(&self) -> PathBuf {
        format!("{}-replica", self.program.display()).into()
    }

    /// Starts a replica that spawns a job with this work.
    pub(super) fn spawn_job(&self, key: &str, work: &str) -> TaskResult<Run> {
        let (file, token_file) = self.new_file()?.into_parts();
        let mut command = Command::new(self.replica());
        command.args([key, self.name, work]).env("DLOCK_URL", &self.url).stdin(Stdio::piped()).stdout(file);
        Ok(Run { child: command.spawn().map_err(at(&self.replica()))?, token_file })
    }

    /// Starts a replica of `dlock cron`.
    pub(super) fn cron(&self, crontab: &Path) -> TaskResult<Run> {
        self.spawn(&["cron", &crontab.to_string_lossy()])
    }

    /// Starts the command, and keeps what it prints.
    pub(super) fn spawn(&self, arguments: &[&str]) -> TaskResult<Run> {
        let (file, token_file) = self.new_file()?.into_parts();
        let child = self.command(arguments).stdout(file).stderr(Stdio::null()).spawn();
        Ok(Run { child: child.map_err(at(&self.program))?, token_file })
    }

    pub(super) fn start(&self, key: &str, options: &[&str]) -> TaskResult<Run> {
        let token_file = self.new_file()?.into_temp_path();
        let mut command = self.command(&["run", "--label", self.name]);
        command
            .args(options)
            .args([key, "--", "sh", "-c", r#"echo "$DLOCK_TOKEN $$" > "$0"; read line; exit 0"#])
            .arg(&token_file);
        let child = command.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().map_err(|error| error.to_string())?;
        Ok(Run { child, token_file })
    }

    /// Starts a run, and waits until it holds the lock.
    pub(super) fn hold(&self, key: &str, options: &[&str]) -> TaskResult<Run> {
        let mut run = self.start(key, options)?;
        run.granted()?;
        Ok(run)
    }

    /// Waits until this client sees this many waiters.
    pub(super) fn sees_waiters(&self, key: &str, count: usize) -> TaskResult {
        let are_queued =
            || Ok((self.json("show", key)?["waiters"].as_array().map(Vec::len) == Some(count)).then_some(()));
        wait_for(&format!("{} sees {count} waiters", self.name), are_queued)
    }
}

impl Run {
    /// The fencing token, once the lock is granted.
    pub(super) fn token(&self) -> Option<u64> {
        self.written(0)
    }

    /// What a replica has printed.
    pub(super) fn lines(&self) -> Vec<String> {
        std::fs::read_to_string(&self.token_file).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    fn written(&self, index: usize) -> Option<u64> {
        std::fs::read_to_string(&self.token_file).ok()?.strip_suffix('\n')?.split(' ').nth(index)?.parse().ok()
    }

    /// Whether the command has started, and has not ended.
    pub(super) fn is_working(&self) -> bool {
        let stat = self.written(1).and_then(|pid| std::fs::read_to_string(format!("/proc/{pid}/stat")).ok());
        stat.is_some_and(|stat| !stat.contains(") Z "))
    }

    pub(super) fn granted(&mut self) -> TaskResult<u64> {
        wait_for("a waiter gets the lock", || match self.child.try_wait() {
            Ok(Some(status)) => Err(format!("a waiter ended with {status}")),
            _ => Ok(self.token()),
        })
    }

    /// Waits until the process ends, and fails unless it exits with `code`.
    pub(super) fn ends_with(mut self, code: i32) -> TaskResult {
        self.wait(code)
    }

    fn wait(&mut self, code: i32) -> TaskResult {
        let status = wait_for("a holder ends", || self.child.try_wait().map_err(|error| error.to_string()))?;
        if status.code() == Some(code) { Ok(()) } else { Err(format!("a holder ended with {status}, not {code}")) }
    }

    pub(super) fn release(mut self) -> TaskResult {
        self.stop()
    }

    /// Sends SIGTERM, and waits for a clean end.
    pub(super) fn terminate(&mut self) -> TaskResult {
        kill_process(Pid::from_child(&self.child), Signal::TERM).map_err(|error| error.to_string())?;
        self.wait(0)
    }

    pub(super) fn stop(&mut self) -> TaskResult {
        drop(self.child.stdin.take());
        self.wait(0)
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
