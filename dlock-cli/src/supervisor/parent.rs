//! Starts the supervisor process and communicates with it.

use super::handoff::Handoff;
use super::job::Job;
use super::message::{Instruction, Report};
use super::process::{Process, children};
use super::sessions::Sessions;
use super::terminal::{self, Foreground};
use super::witness::Witness;
use super::{Escaped, Settings, internal_subcommand, reaper};
use crate::exit::{self, Failure, SOFTWARE};
use crate::messages;
use dlocks::Moment;
use dlocks::backend::locked;
use rustix::process::{Pid, Signal, getpid, kill_process};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream as StdStream;
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;
use std::sync::Mutex;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::process::{Child, Command};

/// The supervisors that this process has started, and not yet seen exit.
static SUPERVISORS: Mutex<Vec<Pid>> = Mutex::new(Vec::new());

fn pid_of(process: &Child) -> Option<Pid> {
    Pid::from_raw(i32::try_from(process.id()?).ok()?)
}

/// Where a command writes.
pub(crate) struct Output {
    pub(crate) stdout: Stdio,
    pub(crate) stderr: Stdio,
}

impl Output {
    pub(crate) fn inherited() -> Self {
        Self { stdout: Stdio::inherit(), stderr: Stdio::inherit() }
    }
}

/// A command that runs under a supervisor.
#[derive(Debug)]
pub(crate) struct SupervisedCommand {
    supervisor: Child,
    instructions: OwnedWriteHalf,
    reports: Lines<BufReader<OwnedReadHalf>>,
    has_own_group: bool,
    is_unattended: bool,
    was_signalled_directly: bool,
    /// The children that `dlock` had before it started the supervisor, such as `tee` in `dlock run … > >(tee log)`.
    outsiders: Vec<Pid>,
    command: Option<Pid>,
    witness: Option<Witness>,
    foreground: Option<Foreground>,
    /// The supervisor's last report, kept until the supervisor itself has exited.
    last_report: Option<Report>,
    /// The leaders of the sessions that wrappers have opened for the job.
    sessions: Vec<Pid>,
    /// Whether `dlock` has killed the job itself. It may then have seen sessions that the supervisor has not.
    has_killed: bool,
    /// Whether `dlock` has already warned that the command runs as another user.
    has_reported_other_user: bool,
    /// Whether the supervisor has ended processes that the command left running.
    pub(crate) has_ended_leftovers: bool,
    /// Whether these were background work that has used up its time.
    pub(crate) has_unfinished_work: bool,
    pub(crate) escaped: Escaped,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// The command is ready to start. Call [`SupervisedCommand::proceed`].
    Ready,
    /// The command has exited with this status. The rest of the job may still run.
    Exited(u8),
    /// Whether work is left after the command. Until the first such event, there is.
    WorkLeft(bool),
    /// The processes with these names still run some time after the command has exited.
    Lingering(String),
    /// The whole job has ended, and the command had this status.
    Ended(u8),
    /// The command was not executed. `dlock` exits with this status.
    NotExecuted(u8),
    /// The supervisor terminated the job because the lock was lost or about to be lost.
    Terminated,
}

impl SupervisedCommand {
    /// Starts a supervisor, which ends the job by `deadline`. A variable whose value is `None` is removed from the
    /// environment.
    pub(crate) fn start(
        command: &[OsString],
        environment: &[(&str, Option<String>)],
        deadline: Moment,
        settings: Settings,
        lock_keeper: Option<OwnedFd>,
    ) -> Result<Self, Failure> {
        let stdin = io::stdin().as_fd().try_clone_to_owned()?;
        terminal::undo_ctrl_z()?;
        let handoff = Handoff { deadline, stdin, lock_keeper: lock_keeper.map(File::from) };
        Self::spawn(command, environment, Output::inherited(), handoff, settings, false)
    }

    /// Like [`Self::start`], for one of several commands. It has no input, and neither the terminal nor a signal to the
    /// caller's process group reaches it.
    pub(crate) fn start_unattended(
        command: &[OsString],
        environment: &[(&str, Option<OsString>)],
        output: Output,
        deadline: Moment,
        settings: Settings,
        lock_keeper: Option<OwnedFd>,
    ) -> Result<Self, Failure> {
        let handoff =
            Handoff { deadline, stdin: File::open("/dev/null")?.into(), lock_keeper: lock_keeper.map(File::from) };
        Self::spawn(command, environment, output, handoff, settings, true)
    }

    fn spawn(
        command: &[OsString],
        environment: &[(&str, Option<impl AsRef<OsStr>>)],
        output: Output,
        handoff: Handoff,
        settings: Settings,
        is_unattended: bool,
    ) -> Result<Self, Failure> {
        let (here, there) = StdStream::pair()?;
        handoff.send(&here)?;
        here.set_nonblocking(true)?;
        let has_own_group = is_unattended || terminal::needs_own_group();
        // If the supervisor is killed, `dlock` must still find the job.
        reaper::adopt_orphans()?;
        let outsiders = Process::own().map(|_| children(getpid())).unwrap_or_default();
        let mut supervisor = Command::from(internal_subcommand("__supervisor", there)?);
        supervisor.args(settings.arguments()).args(has_own_group.then_some("--own-group")).arg("--").args(command);
        supervisor.stdout(output.stdout).stderr(output.stderr);
        if is_unattended {
            supervisor.process_group(0);
        }
        for (name, value) in environment {
            match value {
                Some(value) => supervisor.env(name, value),
                None => supervisor.env_remove(name),
            };
        }
        let (reports, instructions) = UnixStream::from_std(here)?.into_split();
        let mut all = locked(&SUPERVISORS);
        let supervisor = supervisor
            .spawn()
            .map_err(|error| Failure::new(SOFTWARE, format!("can't start the supervisor process: {error}")))?;
        all.extend(pid_of(&supervisor));
        let mut command = Self::new(supervisor, reports, instructions, has_own_group, outsiders);
        command.is_unattended = is_unattended;
        Ok(command)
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
            is_unattended: false,
            was_signalled_directly: false,
            outsiders,
            command: None,
            witness: None,
            foreground: None,
            last_report: None,
            sessions: Vec::new(),
            has_killed: false,
            has_reported_other_user: false,
            has_ended_leftovers: false,
            has_unfinished_work: false,
            escaped: Escaped::default(),
        }
    }

    /// Lets the command start, after [`Event::Ready`].
    pub(super) async fn proceed(&mut self) -> io::Result<()> {
        if !self.is_unattended {
            self.witness = Witness::start()?;
            if let Some(witness) = self.witness.as_ref().map(Witness::pid) {
                self.outsiders.push(witness);
                self.instruct(Instruction::Witness(witness)).await;
            }
            self.foreground = self.own_group().and_then(Foreground::give_to);
        }
        self.instruct(Instruction::Start).await;
        Ok(())
    }

    /// Whether a termination signal has reached an unattended command's supervisor. The job has then got one too.
    pub(crate) fn was_signalled_directly(&self) -> bool {
        self.was_signalled_directly
    }

    /// Gives the terminal back to the caller, so that Ctrl-C reaches `dlock` after the job has ended.
    pub(super) fn leave_foreground(&mut self) {
        self.foreground = None;
    }

    fn own_group(&self) -> Option<Pid> {
        if self.has_own_group { self.command } else { None }
    }

    pub(super) async fn set_deadline(&mut self, at: Moment) {
        self.instruct(Instruction::Deadline(at.as_nanos())).await;
    }

    /// Passes on a signal that `dlock` has received `count` times. Returns whether the signal was sent to the whole
    /// process group. Such a signal counts once, because `timeout` signals first its child and then the group.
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
    pub(super) async fn end(&mut self) {
        self.instruct(Instruction::End).await;
    }

    /// Kills the job directly, and resumes the supervisor if it was suspended.
    pub(super) fn kill(&mut self) {
        if let Some(supervisor) = pid_of(&self.supervisor) {
            self.has_killed = true;
            self.kill_below(supervisor, Vec::new());
            let _ = kill_process(supervisor, Signal::CONT);
        }
    }

    fn kill_below(&mut self, root: Pid, outsiders: Vec<Pid>) -> Job {
        let mut job = Job::new(root, self.command, self.own_group(), outsiders);
        job.sessions = Sessions::kept(&self.sessions);
        job.kill();
        self.sessions = job.sessions.leaders();
        job
    }

    async fn instruct(&mut self, instruction: Instruction) {
        // Ignore errors, because `next_event` notices if the supervisor has exited. The timeout keeps `dlock` from
        // hanging if the supervisor is suspended.
        let _ =
            tokio::time::timeout(Duration::from_millis(100), self.instructions.write_all(&instruction.encode())).await;
    }

    /// Waits for the next event, and prints the supervisor's messages. If the supervisor was killed, this method kills
    /// the job.
    ///
    /// # Cancel safety
    /// Cancel-safe. Once the supervisor's final report has been read, it is kept for the next call even if this future
    /// is dropped.
    pub(super) async fn next_event(&mut self) -> io::Result<Event> {
        while self.last_report.is_none() {
            match Report::read(&mut self.reports).await {
                Some(Report::Starting(command)) => {
                    self.command = Some(command);
                    return Ok(Event::Ready);
                }
                Some(Report::Sessions(leaders)) if self.has_killed => self.sessions.extend(leaders),
                Some(Report::Sessions(leaders)) => self.sessions = leaders,
                Some(Report::Escaped(escaped)) => self.escaped = escaped,
                Some(Report::Notice(text)) => messages::queue(&text),
                Some(Report::EndingLeftovers) => self.has_ended_leftovers = true,
                Some(Report::WorkUnfinished) => self.has_unfinished_work = true,
                Some(Report::Signalled) if self.is_unattended => {
                    self.was_signalled_directly = true;
                    // The sender may have chosen its targets by their program, and so have left out the command.
                    let _ = self.instructions.try_write(&Instruction::Signal(Signal::TERM).encode());
                }
                Some(Report::Signalled) => {}
                Some(Report::Exited(status)) => return Ok(Event::Exited(status)),
                Some(Report::WorkLeft(is_left)) => return Ok(Event::WorkLeft(is_left)),
                Some(Report::Lingering(names)) => return Ok(Event::Lingering(names)),
                Some(report) => self.last_report = Some(report),
                None => break,
            }
        }
        // Waiting fails if `reap_orphans` has reaped the supervisor first.
        let pid = pid_of(&self.supervisor);
        let signal = self.supervisor.wait().await.ok().and_then(|status| status.signal());
        locked(&SUPERVISORS).retain(|other| Some(*other) != pid);
        if self.has_killed && !self.sessions.is_empty() {
            self.kill_adopted_job().await;
        }
        match (&self.last_report, self.command, signal) {
            (Some(Report::Ended(status)), ..) => Ok(Event::Ended(*status)),
            (Some(Report::NotExecuted(status)), ..) => Ok(Event::NotExecuted(*status)),
            (Some(_), ..) => Ok(Event::Terminated),
            // A signal to the caller's group, such as Ctrl-C, has hit the supervisor before it had installed its
            // handlers.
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
        while let Some(mut job) = self.kill_adopted_members() {
            if let Some(refusals) = job.take_refusals()
                && !std::mem::replace(&mut self.has_reported_other_user, true)
            {
                messages::queue(&format!(
                    "the supervisor process is gone, so dlock waits for the command's processes; {refusals}"
                ));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns the job, unless it has ended. The jobs of other supervisors go on, and none can start meanwhile.
    fn kill_adopted_members(&mut self) -> Option<Job> {
        let others = locked(&SUPERVISORS);
        let mut job = self.kill_below(getpid(), [&self.outsiders[..], &others[..]].concat());
        job.members().iter().filter_map(|member| Some(member.process()?.pid)).for_each(reaper::reap);
        (!job.members().is_empty()).then_some(job)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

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
