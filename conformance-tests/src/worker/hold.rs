//! [`HoldingProcess`]: another process that holds a lock, and can be paused.

use super::{ORDER, command};
use crate::Harness;
use crate::context::PATIENCE;
use dlock_core::{Clock, Error, ErrorKind, Locks, Moment};
use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Another process that holds a lock until this value is dropped.
pub(crate) struct HoldingProcess {
    process: Child,
    output: BufReader<ChildStdout>,
    /// How far the other process's wall clock lags behind ours.
    pub(crate) clock_behind: Duration,
}

/// What the process observed after it was paused.
pub(crate) struct AfterPause {
    /// The result of the first `is_valid` after the pause: `valid` or `invalid`.
    pub(crate) first_look: String,
    /// The result of the release: `Released`, or the kind of the error.
    pub(crate) release: String,
}

impl HoldingProcess {
    /// Starts the process, and returns when it holds the lock.
    pub(crate) fn start(environment: &[(String, String)], key: &str, ttl: Duration) -> Self {
        let order = format!("hold|{key}|{}", ttl.as_millis());
        let mut process = command(environment, &order).stdout(Stdio::piped()).spawn().expect("another process");
        let output = BufReader::new(process.stdout.take().expect("its output"));
        let mut holder = Self { process, output, clock_behind: Duration::ZERO };
        let clock = holder.line().strip_prefix("held ").and_then(|seconds| seconds.parse().ok());
        let clock = Duration::from_secs(clock.expect("the other process got the lock"));
        holder.clock_behind = unix_time().saturating_sub(clock);
        holder
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.output.read_line(&mut line).expect("its output");
        line.trim().to_owned()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).expect("the process runs");
    }

    /// Stops the process, but not in the middle of a write to a locked file: that would be an outage of a store in that
    /// file, for all clients. File locks that the process keeps all the time, for example to show that it is alive,
    /// don't count.
    pub(crate) fn pause(&self) -> Moment {
        const TRIES: usize = 20;
        const STEP: Duration = Duration::from_millis(7);
        let mut lasting = self.write_locks();
        for _ in 0..TRIES {
            if lasting == 0 {
                break;
            }
            std::thread::sleep(STEP);
            lasting = lasting.min(self.write_locks());
        }
        self.stop();
        for _ in (0..TRIES).take_while(|_| self.write_locks() > lasting) {
            self.resume();
            std::thread::sleep(STEP);
            self.stop();
        }
        Clock::system().now()
    }

    /// Returns when all threads have stopped.
    fn stop(&self) {
        self.signal(Signal::STOP);
        let states = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        retry_on_intr(|| waitid(WaitId::Pid(Pid::from_child(&self.process)), states)).expect("the process stops");
    }

    /// How many exclusive file locks the process has. Only Linux shows them.
    fn write_locks(&self) -> usize {
        let descriptors = std::fs::read_dir(format!("/proc/{}/fdinfo", self.process.id())).into_iter().flatten();
        descriptors
            .flatten()
            .filter_map(|entry| std::fs::read_to_string(entry.path()).ok())
            .map(|info| info.lines().filter(|line| line.starts_with("lock:") && line.contains(" WRITE ")).count())
            .sum()
    }

    pub(crate) fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Waits until the process has noticed the pause and exited.
    pub(crate) fn after_pause(mut self) -> AfterPause {
        let first_look = self.line();
        let release = self.line();
        let end = self.process.wait().expect("its end");
        assert!(end.success(), "the other process failed after {first_look:?} and {release:?}");
        AfterPause { first_look, release }
    }
}

impl Drop for HoldingProcess {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn unix_time() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

/// How often the holder yields to let the single-threaded runtime renew the lock.
const TURN: Duration = Duration::from_millis(20);

/// Holds the lock until this process notices that it was paused for longer than the TTL.
pub(super) async fn hold(harness: &Arc<dyn Harness>, key: &str, ttl: u32) -> dlock_core::Result<()> {
    let ttl = Duration::from_millis(ttl.into());
    let locks = Locks::builder(harness.client().await?).op_timeout(PATIENCE).build()?;
    let guard = locks.lock(key).ttl(ttl).acquire().await?;
    let clock = locks.clock();
    let end = clock.now() + PATIENCE;
    // Read the clock before printing, because the parent process may pause this process immediately afterwards.
    let mut last = clock.now();
    let mut turn = clock.now();
    print(&format!("held {}", unix_time().as_secs()));
    let is_valid = loop {
        // Read the clock before calling `is_valid`. Otherwise, if the process is paused between the two calls, a stale
        // result would look recent.
        let now = clock.now();
        let is_valid = guard.is_valid();
        if now.since(last) > ttl {
            break is_valid;
        }
        if now > end {
            return Err(Error::new(ErrorKind::Unexpected, format!("{ORDER}: this process was not paused")));
        }
        if now.since(turn) > TURN {
            clock.sleep(Duration::from_millis(1)).await;
            turn = clock.now();
        }
        last = now;
    };
    print(if is_valid { "valid" } else { "invalid" });
    match guard.release().await {
        Ok(()) => print("Released"),
        Err(error) => print(&format!("{:?}", error.kind())),
    }
    locks.close().await
}

fn print(line: &str) {
    let mut output = std::io::stdout();
    // Writing fails if the parent process no longer reads the output.
    let _ = writeln!(output, "{line}").and_then(|()| output.flush());
}
