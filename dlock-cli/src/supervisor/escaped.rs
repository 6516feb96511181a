//! [`Escaped`]: warns about the processes that a wrapper's command has left running without the lock.
//!
//! `dlock` can't know whether such a process is a daemon or unfinished work. The guesses here affect only the warning.

use super::job::listed;
use super::process::{Process, children};
use rustix::process::{Pid, Signal, getpid};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a process has to exit, or to show that it is a daemon. In `nohup server &`, the shell may exit before
/// `nohup` has even started.
const SETTLING_TIME: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The sessions that have left a job, and still had processes when the job ended.
#[derive(Debug, Default)]
pub(crate) struct Escaped {
    pub(super) leaders: Vec<Pid>,
}

impl Escaped {
    /// Takes up to [`SETTLING_TIME`], so the release of the lock must not wait for it.
    pub(crate) async fn warning(&self) -> Option<String> {
        if self.leaders.is_empty() {
            return None;
        }
        let end = Instant::now() + SETTLING_TIME;
        loop {
            // Read the clock first. If this process is delayed, an earlier list may name processes that have settled.
            let is_over = Instant::now() >= end;
            let names = listed(&self.workers())?;
            if is_over {
                return Some(format!(
                    "warning: su or a similar wrapper left these processes running without the lock: {names}; if \
                     they are work, `wait` for them or use `/usr/sbin/runuser -u USER -- sh -c 'COMMAND'`; if they \
                     are daemons, start them with `setsid -f`"
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Names the processes that look like unfinished work. `dlock` adopted them when their supervisor exited.
    fn workers(&self) -> Vec<String> {
        let mut names = Vec::new();
        let mut unvisited = living_children(getpid());
        while let Some(process) = unvisited.pop() {
            let children = living_children(process.pid);
            // In `cd /app && nohup server &`, a subshell stays only to wait for the daemon.
            let has_only_daemons = !children.is_empty() && children.iter().all(|child| self.is_detached(child));
            // Servers handle SIGHUP. So do filters such as `xz` and `sort`, but only to clean up before they exit.
            let is_server = || process.handles(Signal::HUP) && !process.is_filter();
            // Killing the watchdog `(sleep 45; kill $$) &` leaves its `sleep`, after which nothing happens. A `sleep`
            // that still has its parent is a pause in that parent's work.
            let is_idle = process.name == "sleep" && process.is_child_of(getpid()) && children.is_empty();
            if !self.is_detached(&process) && !has_only_daemons && !is_idle && !is_server() {
                names.push(process.to_string());
            }
            unvisited.extend(children);
        }
        names
    }

    /// Whether the process is in none of the sessions, as after `setsid`, or runs under `nohup`.
    fn is_detached(&self, process: &Process) -> bool {
        process.ignores(Signal::HUP) || self.leaders.iter().all(|leader| leader.as_raw_pid() != process.session)
    }
}

fn living_children(parent: Pid) -> Vec<Process> {
    children(parent).into_iter().filter_map(Process::read).filter(|child| !child.is_zombie).collect()
}
