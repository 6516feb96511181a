//! Decides in which process group the command runs, and keeps the terminal working.
//!
//! At a terminal on Linux, the command stays in the caller's group. Keys then reach the calling script too, and all
//! programs of a pipeline can use the terminal. Without a terminal, the command gets its own group, so that its `kill
//! 0` does not hit the caller.
//!
//! On other systems, a group of its own is the only way to find the command's descendants. That group gets the
//! terminal's [`Foreground`].

use super::process::Process;
use nix::sys::signal::{SigSet, Signal as NixSignal};
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal, getpgrp, kill_current_process_group, kill_process_group};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// The pauses in milliseconds before each SIGCONT after Ctrl-Z. Editors and pagers first restore the terminal, and
/// suspend themselves a moment later.
const RESUME_PAUSES: [u64; 5] = [0, 50, 150, 400, 1400];

/// Whether this process has a controlling terminal, whatever its standard streams are.
pub(crate) fn has_terminal() -> bool {
    Process::own().map_or_else(|| open_terminal().is_some(), |own| own.has_terminal)
}

pub(super) fn needs_own_group() -> bool {
    !Process::own().is_some_and(|own| own.has_terminal)
}

fn open_terminal() -> Option<OwnedFd> {
    rustix::fs::open("/dev/tty", OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()).ok()
}

/// From now on, resumes this process group after Ctrl-Z. A suspended holder would keep the lock without doing any work.
pub(super) fn undo_ctrl_z() -> io::Result<()> {
    if Process::own().is_some_and(|own| own.ignores(Signal::TSTP)) {
        return Ok(());
    }
    let mut presses = signal(SignalKind::from_raw(Signal::TSTP.as_raw()))?;
    tokio::spawn(async move {
        let mut pauses = [].iter();
        loop {
            let pause = pauses.next().copied().map(Duration::from_millis);
            tokio::select! {
                _ = presses.recv() => pauses = RESUME_PAUSES.iter(),
                () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {
                    let _ = kill_current_process_group(Signal::CONT);
                }
            }
        }
    });
    Ok(())
}

/// Keeps the command's own process group in the terminal's foreground until this value is dropped.
#[derive(Debug)]
pub(super) struct Foreground {
    terminal: OwnedFd,
    callers_group: Pid,
}

impl Foreground {
    /// Makes `group` the terminal's foreground process group, if this process is itself in the foreground.
    pub(super) fn give_to(group: Pid) -> Option<Self> {
        let terminal = open_terminal()?;
        let callers_group = tcgetpgrp(&terminal).ok().filter(|foreground| *foreground == getpgrp())?;
        tcsetpgrp(&terminal, group).ok()?;
        Some(Self { terminal, callers_group })
    }
}

impl Drop for Foreground {
    fn drop(&mut self) {
        // A background process that calls `tcsetpgrp` gets SIGTTOU, which would suspend `dlock`.
        let background = SigSet::from(NixSignal::SIGTTOU);
        if background.thread_block().is_ok() {
            let _ = tcsetpgrp(&self.terminal, self.callers_group);
            // Resume programs that were suspended in the background, such as `less` in `dlock run … | less`.
            let _ = kill_process_group(self.callers_group, Signal::CONT);
            let _ = background.thread_unblock();
        }
    }
}
