//! Starts the supervisor process and communicates with it.

use super::handoff::Handoff;
use super::message::{Instruction, Report};
use super::{hidden_subcommand, is_empty};
use crate::exit::{Failure, SOFTWARE, print_message};
use dlocks::Moment;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream as StdStream;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::process::{Child, Command};

/// A command that runs under a supervisor.
#[derive(Debug)]
pub(crate) struct SupervisedCommand {
    supervisor: Child,
    instructions: OwnedWriteHalf,
    reports: OwnedReadHalf,
    group: Option<Pid>,
    /// The supervisor's last report, kept until the supervisor itself has exited.
    last_report: Option<Report>,
    /// Whether `dlock` has already warned that the command runs as another user.
    has_reported_other_user: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// The command is about to start in this process group.
    Starting(Pid),
    /// The command ended with this exit status, and its process group is empty.
    Ended(u8),
    /// The command could not be executed. `dlock` exits with this status.
    NotExecuted(u8),
    /// The supervisor terminated the command because the lock was lost or about to be lost.
    Terminated,
}

impl SupervisedCommand {
    /// Starts the command under a supervisor. The supervisor terminates the command at `deadline`.
    pub(crate) fn start(
        command: &[OsString],
        environment: &[(&str, String)],
        deadline: Moment,
        grace: Duration,
        lock_keeper: Option<OwnedFd>,
    ) -> Result<Self, Failure> {
        let (here, there) = StdStream::pair()?;
        let stdin = io::stdin().as_fd().try_clone_to_owned()?;
        Handoff { deadline, stdin, lock_keeper: lock_keeper.map(File::from) }.send(&here)?;
        here.set_nonblocking(true)?;
        let supervisor = Command::from(hidden_subcommand("__supervisor", there)?)
            .arg(grace.as_millis().to_string())
            .arg("--")
            .args(command)
            .envs(environment.iter().map(|(name, value)| (name, value)))
            .spawn()
            .map_err(|error| Failure::new(SOFTWARE, format!("can't start the supervisor process: {error}")))?;
        let (reports, instructions) = UnixStream::from_std(here)?.into_split();
        Ok(Self { supervisor, instructions, reports, group: None, last_report: None, has_reported_other_user: false })
    }

    pub(crate) async fn set_deadline(&mut self, at: u64) {
        self.instruct(Instruction::Deadline(at)).await;
    }

    /// Sends a signal to the command's process group.
    pub(crate) async fn signal(&mut self, signal: i32) {
        if let Ok(number) = u64::try_from(signal) {
            self.instruct(Instruction::Signal(number)).await;
        }
    }

    /// Makes the supervisor send SIGTERM to the command now, and SIGKILL after the grace period.
    pub(crate) async fn end(&mut self) {
        self.instruct(Instruction::End).await;
    }

    /// Kills the command directly, and resumes the supervisor if it was suspended.
    pub(crate) fn kill(&self) {
        if let Some(group) = self.group {
            let _ = kill_process_group(group, Signal::KILL);
        }
        if let Some(supervisor) = self.supervisor.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)) {
            let _ = kill_process(supervisor, Signal::CONT);
        }
    }

    async fn instruct(&mut self, instruction: Instruction) {
        // Ignore errors, because `next_event` notices if the supervisor has exited. The timeout keeps `dlock` from hanging if the
        // supervisor is suspended.
        let _ =
            tokio::time::timeout(Duration::from_millis(100), self.instructions.write_all(&instruction.encode())).await;
    }

    /// Waits for the next event. If the supervisor was killed, this method kills the command.
    ///
    /// # Cancel safety
    /// Cancel-safe. A message is only nine bytes long, so it never arrives in parts. Once the supervisor's final report has been read,
    /// it is kept for the next call even if this future is dropped.
    pub(crate) async fn next_event(&mut self) -> io::Result<Event> {
        if self.last_report.is_none() {
            self.last_report = match Report::read(&mut self.reports).await {
                Some(Report::Starting(group)) => {
                    self.group = i32::try_from(group).ok().and_then(Pid::from_raw);
                    let starting = self.group.map(Event::Starting);
                    return starting.ok_or_else(|| {
                        io::Error::other("the supervisor process did not report the command's process group")
                    });
                }
                report => report,
            };
        }
        self.supervisor.wait().await?;
        match self.last_report {
            Some(Report::Ended(status)) => Ok(Event::Ended(u8::try_from(status).unwrap_or(u8::MAX))),
            Some(Report::NotExecuted(status)) => Ok(Event::NotExecuted(u8::try_from(status).unwrap_or(u8::MAX))),
            Some(Report::Terminated) => Ok(Event::Terminated),
            Some(Report::Starting(_)) | None => {
                let Some(group) = self.group else {
                    return Err(io::Error::other("the supervisor process ended before it started the command"));
                };
                while !is_empty(group) {
                    if kill_process_group(group, Signal::KILL) == Err(Errno::PERM) && !self.has_reported_other_user {
                        self.has_reported_other_user = true;
                        print_message(
                            "the supervisor process was killed, and the command still runs as another user; waiting until it ends",
                        );
                    }
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                Err(io::Error::other("the supervisor process was killed, so the command was killed too"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::process::Stdio;

    #[tokio::test]
    async fn last_report_survives_a_dropped_wait() {
        let (here, there) = StdStream::pair().unwrap();
        here.set_nonblocking(true).unwrap();
        there.set_nonblocking(true).unwrap();
        let mut supervisor = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let stdin = supervisor.stdin.take();
        let (reports, instructions) = UnixStream::from_std(here).unwrap().into_split();
        let mut command = SupervisedCommand {
            supervisor,
            instructions,
            reports,
            group: None,
            last_report: None,
            has_reported_other_user: false,
        };
        let mut there = UnixStream::from_std(there).unwrap();
        Report::Terminated.write(&mut there).await;
        drop(there);
        command.reports.readable().await.unwrap();
        assert!(command.next_event().now_or_never().is_none(), "the supervisor has not ended yet");
        drop(stdin);
        assert_eq!(command.next_event().await.unwrap(), Event::Terminated);
    }
}
