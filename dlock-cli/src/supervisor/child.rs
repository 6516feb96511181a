//! The supervisor process itself.

use super::handoff::Handoff;
use super::is_empty;
use super::launcher::Launcher;
use super::message::{Instruction, Report};
use crate::cli::SupervisorArgs;
use crate::exit::{self, SIGNAL, SOFTWARE};
use crate::signals::Signals;
use dlocks::{Clock, Moment};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, kill_process_group, wait};
use std::io;
use std::process::ExitCode;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::net::unix::OwnedReadHalf;
use tokio::signal::unix::{SignalKind, signal};

/// How often the supervisor checks whether the process group is empty. The supervisor must poll, because it only gets exit
/// notifications for its own children.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs the command, and terminates it when the lock is lost.
pub(crate) fn supervise(args: &SupervisorArgs) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.and_then(|runtime| runtime.block_on(Supervisor::run(args))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => exit::fail(exit::Failure::new(SOFTWARE, format!("the supervisor process failed: {error}"))),
    }
}

struct Supervisor {
    clock: Clock,
    grace: Duration,
    group: Pid,
    /// The exit status of the command, once it has exited.
    status: Option<u64>,
    /// The latest time at which the supervisor sends SIGKILL.
    deadline: Moment,
    /// When to send SIGKILL to a command that has already received SIGTERM.
    kill_at: Option<Moment>,
    /// Whether the command was terminated because the lock was lost or about to be lost.
    is_terminated: bool,
    /// Whether the supervisor has already warned that the command runs as another user.
    has_reported_other_user: bool,
}

impl Supervisor {
    async fn run(args: &SupervisorArgs) -> io::Result<()> {
        let (handoff, socket) = Handoff::receive()?;
        // These handlers keep signals such as SIGTERM from terminating the supervisor.
        let _handlers = Signals::new()?;
        let mut children = signal(SignalKind::child())?;
        // On Linux and Android, the supervisor adopts and reaps the group's orphaned processes. Elsewhere, the operating system reaps them.
        #[cfg(any(target_os = "linux", target_os = "android"))]
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        socket.set_nonblocking(true)?;
        let (mut instructions, mut reports) = UnixStream::from_std(socket)?.into_split();

        let clock = Clock::system();
        let grace = Duration::from_millis(args.grace);
        if clock.now() >= handoff.deadline - grace {
            // Too little time is left to start the command, for example because the machine was suspended.
            Report::Terminated.write(&mut reports).await;
            return Ok(());
        }
        let launcher = Launcher::start(&args.command)?;
        // Report the process group before the command runs, so that `dlock` can kill the command if this process is killed.
        Report::Starting(launcher.group.as_raw_pid().unsigned_abs().into()).write(&mut reports).await;
        launcher.run_command(&handoff)?;
        let mut supervisor = Self {
            clock,
            grace,
            group: launcher.group,
            status: None,
            deadline: handoff.deadline,
            kill_at: None,
            is_terminated: false,
            has_reported_other_user: false,
        };
        let report = match supervisor.watch(&mut instructions, &mut children).await? {
            Report::Ended(status) if launcher.has_failed() => Report::NotExecuted(status),
            report => report,
        };
        // Unlock the file explicitly. If the command has started a daemon, the daemon may still have the file open. The file
        // would then stay locked after this process closes it.
        let _ = handoff.lock_keeper.map(|file| file.unlock());
        report.write(&mut reports).await;
        Ok(())
    }

    /// Supervises the command until its process group is empty.
    async fn watch(
        &mut self,
        instructions: &mut OwnedReadHalf,
        children: &mut tokio::signal::unix::Signal,
    ) -> io::Result<Report> {
        let mut is_connected = true;
        loop {
            self.reap()?;
            if is_empty(self.group) {
                let status = self.status.unwrap_or(u64::from(SOFTWARE));
                return Ok(if self.is_terminated { Report::Terminated } else { Report::Ended(status) });
            }
            if self.status.is_some() {
                // Terminate the processes that the command has left behind, because they must not continue without the lock.
                self.end();
            }
            let now = self.clock.now();
            if now >= self.kill_at.unwrap_or(Moment::MAX).min(self.deadline) {
                self.is_terminated |= self.status.is_none();
                self.kill_at.get_or_insert(now);
                self.signal_group(Signal::KILL);
            } else if now >= self.deadline - self.grace {
                self.terminate();
            }
            tokio::select! {
                instruction = Instruction::read(instructions), if is_connected => match instruction {
                    Some(Instruction::Deadline(at)) => self.deadline = self.deadline.max(Moment::from_nanos(at)),
                    Some(Instruction::Signal(number)) => {
                        if let Some(signal) = i32::try_from(number).ok().and_then(Signal::from_named_raw) {
                            self.signal_group(signal);
                            if Signals::is_terminating(signal.as_raw()) {
                                // A suspended process handles the signal only after SIGCONT.
                                self.signal_group(Signal::CONT);
                            }
                        }
                    }
                    Some(Instruction::End) => self.terminate(),
                    None => {
                        is_connected = false;
                        self.terminate();
                    }
                },
                _ = children.recv() => {}
                () = self.clock.sleep_until(self.next_check()) => {}
            }
        }
    }

    fn next_check(&self) -> Moment {
        match self.kill_at {
            Some(_) => self.clock.now() + POLL_INTERVAL,
            None => self.deadline - self.grace,
        }
    }

    /// Terminates the command because the lock is lost or about to be lost.
    fn terminate(&mut self) {
        self.is_terminated |= self.status.is_none();
        self.end();
    }

    /// Sends SIGTERM once. SIGKILL follows after the grace period.
    fn end(&mut self) {
        if self.kill_at.is_none() {
            self.kill_at = Some(self.clock.now() + self.grace);
            self.signal_group(Signal::TERM);
            // A suspended process handles SIGTERM only after SIGCONT.
            self.signal_group(Signal::CONT);
        }
    }

    fn signal_group(&mut self, signal: Signal) {
        // Errors other than `PERM` mean that the process group is already empty.
        if kill_process_group(self.group, signal) == Err(Errno::PERM) && !self.has_reported_other_user {
            self.has_reported_other_user = true;
            exit::print_message(
                "the command runs as another user, so dlock can't signal or end it; run dlock itself as that user",
            );
        }
    }

    /// Reaps all child processes that have exited.
    fn reap(&mut self) -> io::Result<()> {
        loop {
            match wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
                Ok(Some((pid, status))) => self.reaped(pid, status),
                Ok(None) | Err(Errno::CHILD) => return Ok(()),
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn reaped(&mut self, pid: Pid, status: WaitStatus) {
        if status.stopping_signal() == Some(Signal::TSTP.as_raw()) {
            // The user pressed Ctrl-Z. A suspended command would hold the lock without doing any work.
            self.signal_group(Signal::CONT);
        }
        if pid == self.group {
            let ended = status.exit_status().or(status.terminating_signal().map(|number| i32::from(SIGNAL) + number));
            self.status = ended.and_then(|code| u64::try_from(code).ok()).or(self.status);
        }
    }
}
