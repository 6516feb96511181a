//! Starts the supervisor process and communicates with it.

use super::handoff::Handoff;
use super::job::Job;
use super::message::{Instruction, Report};
use super::process::{Process, children};
use super::terminal::{self, Foreground};
use super::witness::Witness;
use super::{Settings, internal_subcommand, reaper};
use crate::exit::{self, Failure, SOFTWARE};
use crate::messages;
use dlocks::Moment;
use rustix::process::{Pid, Signal, getpid, kill_process};
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream as StdStream;
use std::os::unix::process::ExitStatusExt;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::process::{Child, Command};

/// A command that runs under a supervisor.
#[derive(Debug)]
pub(crate) struct SupervisedCommand {
    supervisor: Child,
    instructions: OwnedWriteHalf,
    reports: Lines<BufReader<OwnedReadHalf>>,
    has_own_group: bool,
    /// The children that `dlock` had before it started the supervisor, such as `tee` in `dlock run … > >(tee log)`.
    outsiders: Vec<Pid>,
    command: Option<Pid>,
    witness: Option<Witness>,
    foreground: Option<Foreground>,
    /// The supervisor's last report, kept until the supervisor itself has exited.
    last_report: Option<Report>,
    /// Whether `dlock` has already warned that the command runs as another user.
    has_reported_other_user: bool,
    /// Whether the supervisor has ended processes that the command left running.
    pub(crate) has_ended_leftovers: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// The command is ready to start. Call [`SupervisedCommand::proceed`].
    Ready,
    /// The command has exited with this status. The rest of the job may still run.
    Exited(u8),
    /// The whole job has ended, and the command had this status.
    Ended(u8),
    /// The command was not executed. `dlock` exits with this status.
    NotExecuted(u8),
    /// The supervisor terminated the job because the lock was lost or about to be lost.
    Terminated,
}

impl SupervisedCommand {
    /// Starts a supervisor, which ends the job by `deadline`. A variable whose value is `None` is removed from the environment.
    pub(crate) fn start(
        command: &[OsString],
        environment: &[(&str, Option<String>)],
        deadline: Moment,
        settings: Settings,
        lock_keeper: Option<OwnedFd>,
    ) -> Result<Self, Failure> {
        let (here, there) = StdStream::pair()?;
        let stdin = io::stdin().as_fd().try_clone_to_owned()?;
        Handoff { deadline, stdin, lock_keeper: lock_keeper.map(File::from) }.send(&here)?;
        here.set_nonblocking(true)?;
        let has_own_group = terminal::needs_own_group();
        terminal::undo_ctrl_z()?;
        // If the supervisor is killed, `dlock` must still find the job.
        reaper::adopt_orphans()?;
        let outsiders = Process::own().map(|_| children(getpid())).unwrap_or_default();
        let mut supervisor = Command::from(internal_subcommand("__supervisor", there)?);
        supervisor.args(settings.arguments()).args(has_own_group.then_some("--own-group")).arg("--").args(command);
        for (name, value) in environment {
            match value {
                Some(value) => supervisor.env(name, value),
                None => supervisor.env_remove(name),
            };
        }
        let supervisor = supervisor
            .spawn()
            .map_err(|error| Failure::new(SOFTWARE, format!("can't start the supervisor process: {error}")))?;
        let (reports, instructions) = UnixStream::from_std(here)?.into_split();
        Ok(Self::new(supervisor, reports, instructions, has_own_group, outsiders))
    }

    fn new(
        supervisor: Child,
        reports: OwnedReadHalf,
        instructions: OwnedWriteHalf,
        has_own_group: bool,
        outsiders: Vec<Pid>,
    ) -> Self {
        Self {
            supervisor,
            instructions,
            reports: BufReader::new(reports).lines(),
            has_own_group,
            outsiders,
            command: None,
            witness: None,
            foreground: None,
            last_report: None,
            has_reported_other_user: false,
            has_ended_leftovers: false,
        }
    }

    /// Lets the command start, after [`Event::Ready`].
    pub(crate) async fn proceed(&mut self) -> io::Result<()> {
        self.witness = Witness::start()?;
        self.outsiders.extend(self.witness.as_ref().map(Witness::pid));
        self.foreground = self.own_group().and_then(Foreground::give_to);
        self.instruct(Instruction::Start).await;
        Ok(())
    }

    fn own_group(&self) -> Option<Pid> {
        self.command.filter(|_| self.has_own_group)
    }

    pub(crate) async fn set_deadline(&mut self, at: Moment) {
        self.instruct(Instruction::Deadline(at.as_nanos())).await;
    }

    /// Passes on a signal that `dlock` has received `count` times. Returns whether the signal was sent to the whole process group. Such
    /// a signal counts once, because `timeout` signals first its child and then the group.
    pub(crate) async fn signal(&mut self, number: i32, count: usize) -> bool {
        let Some(signal) = Signal::from_named_raw(number) else { return false };
        if self.witness.as_mut().is_some_and(|witness| witness.take(number)) {
            self.instruct(Instruction::GroupSignal(signal)).await;
            return true;
        }
        for _ in 0..count {
            self.instruct(Instruction::Signal(signal)).await;
        }
        false
    }

    /// Makes the supervisor send SIGTERM to the job now, and SIGKILL after the grace period.
    pub(crate) async fn end(&mut self) {
        self.instruct(Instruction::End).await;
    }

    /// Kills the job directly, and resumes the supervisor if it was suspended.
    pub(crate) fn kill(&self) {
        if let Some(supervisor) = self.supervisor.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)) {
            Job::new(supervisor, self.own_group(), Vec::new()).kill();
            let _ = kill_process(supervisor, Signal::CONT);
        }
    }

    async fn instruct(&mut self, instruction: Instruction) {
        // Ignore errors, because `next_event` notices if the supervisor has exited. The timeout keeps `dlock` from hanging if the
        // supervisor is suspended.
        let _ =
            tokio::time::timeout(Duration::from_millis(100), self.instructions.write_all(&instruction.encode())).await;
    }

    /// Waits for the next event, and prints the supervisor's messages. If the supervisor was killed, this method kills the job.
    ///
    /// # Cancel safety
    /// Cancel-safe. Once the supervisor's final report has been read, it is kept for the next call even if this future is dropped.
    pub(crate) async fn next_event(&mut self) -> io::Result<Event> {
        while self.last_report.is_none() {
            match Report::read(&mut self.reports).await {
                Some(Report::Starting(command)) => {
                    self.command = Some(command);
                    return Ok(Event::Ready);
                }
                Some(Report::Notice(text)) => messages::queue(&text),
                Some(Report::EndingLeftovers) => self.has_ended_leftovers = true,
                Some(Report::Exited(status)) => return Ok(Event::Exited(status)),
                Some(report) => self.last_report = Some(report),
                None => break,
            }
        }
        // Waiting fails if `reap_orphans` has reaped the supervisor first.
        let signal = self.supervisor.wait().await.ok().and_then(|status| status.signal());
        match (&self.last_report, self.command, signal) {
            (Some(Report::Ended(status)), ..) => Ok(Event::Ended(*status)),
            (Some(Report::NotExecuted(status)), ..) => Ok(Event::NotExecuted(*status)),
            (Some(_), ..) => Ok(Event::Terminated),
            // A signal to the caller's group, such as Ctrl-C, has hit the supervisor before it had installed its handlers.
            (None, None, Some(signal)) if signal != Signal::KILL.as_raw() => {
                Ok(Event::NotExecuted(exit::of_signal(signal)))
            }
            (None, None, _) => Err(io::Error::other("the supervisor process ended before it started the command")),
            (None, Some(_), _) => {
                self.kill_adopted_job().await;
                Err(io::Error::other("the supervisor process was killed, so the command was killed too"))
            }
        }
    }

    async fn kill_adopted_job(&mut self) {
        let mut job = Job::new(getpid(), self.own_group(), self.outsiders.clone());
        loop {
            job.kill();
            job.members().iter().filter_map(|member| Some(member.process()?.pid)).for_each(reaper::reap);
            if job.members().is_empty() {
                return;
            }
            if job.has_other_user && !std::mem::replace(&mut self.has_reported_other_user, true) {
                messages::queue(
                    "the supervisor process was killed, and the command still runs as another user; waiting until it ends",
                );
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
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
        let mut command = SupervisedCommand::new(supervisor, reports, instructions, true, Vec::new());
        let mut there = UnixStream::from_std(there).unwrap();
        Report::Terminated.write(&mut there).await;
        drop(there);
        command.reports.get_ref().get_ref().readable().await.unwrap();
        assert!(command.next_event().now_or_never().is_none(), "the supervisor has not ended yet");
        drop(stdin);
        assert_eq!(command.next_event().await.unwrap(), Event::Terminated);
    }
}
