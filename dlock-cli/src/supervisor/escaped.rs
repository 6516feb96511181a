//! [`Escaped`]: the processes that a wrapper's command has left running, which are no longer part of the job.
//!
//! `dlock` can't know whether such a process is a daemon or unfinished work, so it never signals one. The guesses here
//! decide only whether it keeps the lock for some time, and whether it warns.

use super::helpers;
use super::job::listed;
use super::open_files::{FileId, is_filter, outputs, was_started_by_nohup};
use super::process::{Process, children};
use rustix::process::{Pid, Signal, getpid};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a process has to exit, or to show that it is a daemon. In `nohup server &`, the shell may exit before
/// `nohup` has even started.
const SETTLING_TIME: Duration = Duration::from_millis(300);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The sessions that have left a job, and still had processes when the job ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Escaped {
    pub(super) leaders: Vec<Pid>,
    /// Where the command and its wrappers write.
    pub(super) outputs: Vec<FileId>,
}

impl Escaped {
    /// Takes up to [`SETTLING_TIME`], so the release of the lock must not wait for it.
    pub(crate) async fn warning(&self) -> Option<String> {
        let end = Instant::now() + SETTLING_TIME;
        loop {
            // Read the clock first. If this process is delayed, an earlier list may name processes that have settled.
            let is_over = Instant::now() >= end;
            let names = names(&self.workers())?;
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

    /// Names the workers for which the lock stays held. Node.js and gunicorn undo `nohup`, so only their redirected
    /// output shows that they are daemons.
    pub(super) fn awaited(&self) -> Option<String> {
        let mut workers = self.workers();
        workers.retain(|worker| self.shares_output(worker));
        names(&workers)
    }

    fn shares_output(&self, process: &Process) -> bool {
        outputs(process.pid).iter().any(|output| self.outputs.contains(output))
    }

    /// The processes that look like unfinished work. `dlock` adopted them when their supervisor exited.
    fn workers(&self) -> Vec<Process> {
        let mut workers = Vec::new();
        let mut daemons = Vec::new();
        let mut unvisited = if self.leaders.is_empty() { Vec::new() } else { living_children(getpid()) };
        while let Some(process) = unvisited.pop() {
            let children = living_children(process.pid);
            // In `cd /app && nohup server &`, a subshell stays only to wait for the daemon.
            let has_only_daemons = || !children.is_empty() && children.iter().all(|child| self.is_detached(child));
            // Servers handle SIGHUP. So do filters such as `xz` and `sort`, but only to clean up before they exit.
            let is_server = || process.handles(Signal::HUP) && !is_filter(process.pid);
            if !self.is_detached(&process) && !has_only_daemons() && !process.is_idle_orphan() && !is_server() {
                workers.push(process);
            } else if !self.has_session_of(&process) {
                daemons.push(process);
            }
            unvisited.extend(children);
        }
        let helpers = helpers::find(&Vec::from_iter(&workers), &Vec::from_iter(&daemons), helpers::Command::Returned);
        workers.retain(|worker| !helpers.contains(&worker.pid));
        workers
    }

    /// Whether the process is in none of the sessions, as after `setsid`, or runs under `nohup`.
    fn is_detached(&self, process: &Process) -> bool {
        process.ignores(Signal::HUP)
            || !self.has_session_of(process)
            || (was_started_by_nohup(process.pid) && !self.shares_output(process))
    }

    fn has_session_of(&self, process: &Process) -> bool {
        self.leaders.iter().any(|leader| leader.as_raw_pid() == process.session)
    }
}

fn names(processes: &[Process]) -> Option<String> {
    listed(&processes.iter().map(Process::to_string).collect::<Vec<_>>())
}

fn living_children(parent: Pid) -> Vec<Process> {
    children(parent).into_iter().filter_map(Process::read).filter(|child| !child.is_zombie).collect()
}
