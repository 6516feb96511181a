//! [`Process`]: what Linux reports about a process in `/proc`.

use rustix::process::{Pid, Signal, getpid};
use std::path::Path;
use std::sync::LazyLock;
use std::{fmt, fs};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) pid: Pid,
    pub(super) name: String,
    pub(super) is_zombie: bool,
    /// The id of the process group. Zero if the group's leader is in another PID namespace.
    pub(super) group: i32,
    /// The id of the session. Zero if the session's leader is in another PID namespace.
    pub(super) session: i32,
    pub(super) has_terminal: bool,
    /// The start time in clock ticks. It tells two processes with the same id apart.
    pub(super) started: u64,
    parent: i32,
    ignored_signals: u64,
    handled_signals: u64,
}

impl Process {
    /// Returns `None` on systems other than Linux, and if `/proc` belongs to another PID namespace.
    pub(super) fn own() -> Option<Self> {
        let text = cfg!(target_os = "linux").then(|| fs::read("/proc/self/stat").ok())??;
        Self::parse(&String::from_utf8_lossy(&text)).filter(|own| own.pid == getpid())
    }

    /// Returns `None` if the process is gone, or if `hidepid` hides it.
    pub(super) fn read(pid: Pid) -> Option<Self> {
        Self::parse(&String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/stat")).ok()?))
    }

    /// Parses the format of proc_pid_stat(5). The name may contain spaces and parentheses.
    fn parse(stat: &str) -> Option<Self> {
        let (pid, rest) = stat.split_once(" (")?;
        let (name, rest) = rest.rsplit_once(") ")?;
        let fields: Vec<_> = rest.split(' ').collect();
        let field = |number: usize| fields.get(number - 3).copied();
        // A process that its parent is just reaping has left its session, so it would pass for a daemon.
        if field(3)? == "X" || field(6)? == "-1" {
            return None;
        }
        Some(Self {
            pid: Pid::from_raw(pid.parse().ok()?)?,
            name: name.to_owned(),
            is_zombie: field(3)? == "Z",
            parent: field(4)?.parse().ok()?,
            group: field(5)?.parse().ok()?,
            session: field(6)?.parse().ok()?,
            has_terminal: field(7)? != "0",
            started: field(22)?.parse().ok()?,
            ignored_signals: field(33)?.parse().ok()?,
            handled_signals: field(34)?.parse().ok()?,
        })
    }

    pub(super) fn parent(&self) -> Option<Self> {
        Self::read(self.parent_id()?)
    }

    pub(super) fn parent_id(&self) -> Option<Pid> {
        Pid::from_raw(self.parent)
    }

    pub(super) fn is_child_of(&self, parent: Pid) -> bool {
        self.parent == parent.as_raw_pid()
    }

    /// The command line, beginning with the program. Empty if the process is exiting.
    pub(super) fn arguments(&self) -> Vec<String> {
        let bytes = fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        String::from_utf8_lossy(&bytes).split_terminator('\0').map(str::to_owned).collect()
    }

    pub(super) fn ignores(&self, signal: Signal) -> bool {
        self.ignored_signals & (1 << (signal.as_raw() - 1)) != 0
    }

    pub(super) fn handles(&self, signal: Signal) -> bool {
        self.handled_signals & (1 << (signal.as_raw() - 1)) != 0
    }

    /// Killing the watchdog `(sleep 45; kill $$) &` leaves its `sleep`, which this process adopts, and after which
    /// nothing happens. A `sleep` that still has its parent is a pause in that parent's work.
    pub(super) fn is_idle_orphan(&self) -> bool {
        self.name == "sleep" && self.is_child_of(getpid()) && children(self.pid).is_empty()
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} (pid {})", self.name, self.pid)
    }
}

/// The children of all threads of a process, including zombies.
pub(super) fn children(parent: Pid) -> Vec<Pid> {
    // A kernel without `CONFIG_PROC_CHILDREN` has no such files.
    static HAS_LISTS: LazyLock<bool> =
        LazyLock::new(|| Path::new(&format!("/proc/self/task/{}/children", getpid())).exists());
    let entries = |folder: &str| fs::read_dir(folder).into_iter().flatten().flatten();
    let parse = |text: &str| Pid::from_raw(text.parse().ok()?);
    if *HAS_LISTS {
        let lists = entries(&format!("/proc/{parent}/task"));
        let lists: String =
            lists.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).collect();
        return lists.split_whitespace().filter_map(parse).collect();
    }
    let all = entries("/proc").filter_map(|entry| Process::read(parse(entry.file_name().to_str()?)?));
    all.filter(|process| process.is_child_of(parent)).map(|process| process.pid).collect()
}

/// Whether `signal` was sent to the process, and still waits to be handled.
pub(super) fn is_pending(pid: Pid, signal: i32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("ShdPnd:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (signal - 1)) != 0)
}

/// Waits until one of these processes has exited. Needs Linux 5.3, and otherwise waits for ever. Cancel-safe.
pub(super) async fn first_exit(processes: Vec<Pid>) {
    if processes.is_empty() {
        return std::future::pending().await;
    }
    futures_util::future::select_all(processes.into_iter().map(|pid| Box::pin(exit_of(pid)))).await;
}

#[cfg(target_os = "linux")]
#[allow(deprecated, reason = "`AsyncFd` is sound with an owned descriptor, and its new constructor is unsafe")]
async fn exit_of(pid: Pid) {
    use rustix::process::{PidfdFlags, pidfd_open};
    use tokio::io::{Interest, unix::AsyncFd};
    let opened = pidfd_open(pid, PidfdFlags::empty());
    if matches!(opened, Err(rustix::io::Errno::SRCH)) {
        return;
    }
    if let Ok(descriptor) = opened
        && let Ok(descriptor) = AsyncFd::with_interest(descriptor, Interest::READABLE)
        && descriptor.readable().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

#[cfg(not(target_os = "linux"))]
async fn exit_of(_: Pid) {
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_with_parentheses_does_not_shift_the_fields() {
        let stat =
            "42 (a) Z (b) S 7 40 30 34816 40 4194304 90 0 0 0 0 0 0 0 20 0 1 0 555 1 1 1 1 1 1 0 0 0 0 6 0 0 0 0 17";
        let process = Process::parse(stat).unwrap();
        assert_eq!(process.name, "a) Z (b");
        assert_eq!((process.parent, process.group, process.session, process.started), (7, 40, 30, 555));
        assert!(process.has_terminal && !process.is_zombie);
        assert!(process.ignores(Signal::INT) && process.ignores(Signal::QUIT) && !process.ignores(Signal::TERM));
    }

    #[test]
    fn process_that_is_being_reaped_is_gone() {
        let rest = "0 -1 4227084 90 0 0 0 0 0 0 0 20 0 0 0 555 0 0 0 0 0 0 0 0 0 0 0 0 0 0 17";
        let parse = |start| Process::parse(&format!("42 (sleep) {start} {rest}"));
        assert!(parse("Z 7 40 30").is_some_and(|process| process.is_zombie));
        for start in ["X 7 40 30", "X 0 -1 -1", "Z 0 -1 -1"] {
            assert_eq!(parse(start), None, "{start}");
        }
    }
}
