//! The supervisor process itself.

mod leftovers;

use super::Settings;
use super::handoff::Handoff;
use super::job::{Job, Member, is_terminating, names};
use super::launcher::Launcher;
use super::membership::{Purpose, Question, Questions};
use super::message::{Instruction, Report};
use super::process::{Process, first_exit};
use super::sessions::Role;
use super::witness::SeenWitness;
use crate::exit::{self, SIGNAL, SOFTWARE};
use crate::messages;
use crate::signals::Signals;
use dlocks::{Clock, Moment};
use leftovers::Exit;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, getpid, setpgid, setsid, wait};
use std::ffi::OsString;
use std::io;
use std::process::ExitCode;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::signal::unix::{SignalKind, signal};

/// The shortest and the longest pause between two checks whether the job has ended. The supervisor must poll, because
/// nothing notifies it when a process leaves the session.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(250));
/// The shortest and the longest pause between two looks for the sessions of wrappers, while the command runs.
const LOOK_INTERVALS: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(250));
/// The pause while a wrapper is about to start its command, which may exit after a millisecond.
const FORK_INTERVAL: Duration = Duration::from_micros(100);
/// A wrapper that has not forked in this time is waiting for something, such as a password.
const TIME_TO_FORK: Duration = Duration::from_secs(1);
/// The looks at a job with thousands of threads take at most this part of the time.
const LOOK_SHARE: u32 = 50;
/// Two events that are at most this far apart are taken to be caused by the same signal.
const SAME_SIGNAL: Duration = Duration::from_millis(500);

/// Runs the command, and terminates it when the lock is lost.
pub(super) fn supervise(settings: Settings, own_group: bool, command: &[OsString]) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.and_then(|runtime| runtime.block_on(Supervisor::run(settings, own_group, command))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => exit::fail(exit::Failure::new(SOFTWARE, format!("the supervisor process failed: {error}"))),
    }
}

struct Supervisor {
    clock: Clock,
    settings: Settings,
    job: Job,
    command: Pid,
    callers_group: i32,
    /// The lease's deadline.
    deadline: Moment,
    exit: Option<Exit>,
    /// When the job got SIGTERM because the lock was lost or about to be lost.
    terminated_at: Option<Moment>,
    /// The last termination signal that `dlock` has passed on.
    last_signal: Option<Signal>,
    /// Reports that are not sent yet. The supervisor never prints, because a blocked standard error must not delay
    /// SIGKILL.
    reports: Vec<Report>,
    /// The sessions that `dlock` knows.
    reported_sessions: Vec<Pid>,
    started_at: Moment,
    /// Since when a wrapper is about to start its command.
    forking_since: Option<Moment>,
    next_look: Moment,
}

impl Supervisor {
    async fn run(settings: Settings, own_group: bool, command: &[OsString]) -> io::Result<()> {
        // These handlers also keep signals such as SIGTERM from terminating the supervisor.
        let mut signals = Signals::new()?;
        let (handoff, socket) = Handoff::receive()?;
        super::reaper::adopt_orphans()?;
        socket.set_nonblocking(true)?;
        let (mut instructions, mut reports) = UnixStream::from_std(socket)?.into_split();

        let clock = Clock::system();
        if clock.now() >= handoff.deadline - settings.grace {
            // Too little time is left to start the command, for example because the machine was suspended.
            Report::Terminated.write(&mut reports).await;
            return Ok(());
        }
        // The launcher can only inherit the caller's process group, because that group may have no id in this PID
        // namespace.
        let callers_group = Process::own().map_or(0, |own| own.group);
        let launcher = Launcher::start(command, own_group)?;
        let job = Job::new(getpid(), Some(launcher.pid), own_group.then_some(launcher.pid), Vec::new());
        if own_group {
            setpgid(None, None)?;
        } else {
            // A parent in another group of the same session would change whether the caller's group counts as orphaned.
            // The kernel would then send SIGHUP to the caller when the command exits while `dlock` is
            // suspended.
            setsid()?;
        }
        let mut supervisor = Self {
            started_at: clock.now(),
            clock,
            settings,
            job,
            command: launcher.pid,
            callers_group,
            deadline: handoff.deadline,
            exit: None,
            terminated_at: None,
            last_signal: None,
            reports: vec![Report::Starting(launcher.pid)],
            reported_sessions: Vec::new(),
            forking_since: None,
            next_look: Moment::MAX,
        };
        let start = || launcher.run_command(&handoff);
        let report = match supervisor.watch(&mut instructions, &mut reports, &mut signals, start).await? {
            Report::Ended(status) if launcher.has_failed() => Report::NotExecuted(status),
            report => report,
        };
        // Unlock the file explicitly. If the command has started a daemon, the daemon may still have the file open. The
        // file would then stay locked after this process closes it.
        let _ = handoff.lock_keeper.map(|file| file.unlock());
        supervisor.reports.push(Report::Escaped(supervisor.job.sessions.escaped()));
        for report in supervisor.reports.iter().chain([&report]) {
            report.write(&mut reports).await;
        }
        Ok(())
    }

    /// Supervises the job until it has ended.
    async fn watch(
        &mut self,
        instructions: &mut OwnedReadHalf,
        reports: &mut OwnedWriteHalf,
        signals: &mut Signals,
        start: impl Fn() -> io::Result<()>,
    ) -> io::Result<Report> {
        let mut children = signal(SignalKind::child())?;
        let questions = Questions::listen(Purpose::Know);
        let claims = Questions::listen(Purpose::UseLock);
        let mut is_connected = true;
        let mut own_signal = None;
        let mut has_reported_signal = false;
        loop {
            self.reap()?;
            if signals.was_told_to_end() && !std::mem::replace(&mut has_reported_signal, true) {
                self.job.sessions.keep_all();
                self.reports.push(Report::Signalled);
            }
            let last_report = self.check();
            self.report_news(is_connected);
            if let Some(report) = last_report {
                return Ok(report);
            }
            for report in self.reports.drain(..) {
                report.write_if_possible(reports).await;
            }
            tokio::select! {
                biased;
                number = signals.next() => own_signal = Some((number, self.clock.now())),
                instruction = Instruction::read(instructions), if is_connected => match instruction {
                    Some(Instruction::Witness(witness)) => self.job.witness = Some(SeenWitness::new(witness)),
                    Some(Instruction::Start) if self.terminated_at.is_none() => {
                        start()?;
                        self.started_at = self.clock.now();
                        self.next_look = self.started_at;
                    }
                    Some(Instruction::Start) => {}
                    Some(Instruction::Deadline(at)) => self.deadline = self.deadline.max(Moment::from_nanos(at)),
                    Some(Instruction::Signal(signal)) => self.forward(signal),
                    // No signal to the caller's group reaches this process. So the sender has chosen its targets by
                    // their program, as `kill $(pidof dlock)` does, and has hit the witness too.
                    Some(Instruction::GroupSignal(signal))
                        if own_signal
                            .is_some_and(|(own, at)| own == signal.as_raw() && self.clock.now() < at + SAME_SIGNAL) =>
                    {
                        self.forward(signal);
                    }
                    Some(Instruction::GroupSignal(signal)) => self.mirror(signal),
                    Some(Instruction::End) => self.terminate(),
                    None => {
                        is_connected = false;
                        self.terminate();
                    }
                },
                _ = children.recv() => {}
                question = questions.next() => question.into_iter().for_each(|question| self.answer(question)),
                claim = claims.next() => claim.into_iter().for_each(|claim| self.answer(claim)),
                () = self.clock.sleep_until(self.next_check()) => {}
                // A later look could not tell whether a command has returned before a signal, or because of it.
                () = first_exit(self.job.sessions.keepers()) => self.next_look = self.clock.now(),
            }
        }
    }

    fn report_news(&mut self, is_connected: bool) {
        match self.job.take_refusals() {
            Some(text) if is_connected => self.notice(text),
            // `dlock` is gone. A thread of its own prints this message.
            Some(text) => messages::queue(&text),
            None => {}
        }
        let sessions = self.job.sessions.leaders();
        if sessions != self.reported_sessions {
            self.reports.push(Report::Sessions(sessions.clone()));
            self.reported_sessions = sessions;
        }
    }

    fn answer(&mut self, question: Question) {
        let members = self.job.members();
        let Some(asker) = members.iter().filter_map(Member::process).find(|process| process.pid == question.from)
        else {
            return;
        };
        if question.purpose == Purpose::UseLock {
            self.job.sessions.add_keeper(asker.session, asker, Role::Nested);
        }
        question.confirm();
    }

    /// Lets the job remember the sessions of its wrappers before these exit. Most wrappers start with the command, so
    /// the pauses grow with its age.
    fn look_for_sessions(&mut self, now: Moment) {
        let is_forking = self.job.members_and_helpers().iter().any(|member| member.is_about_to_fork);
        self.forking_since = if is_forking { self.forking_since.or(Some(now)) } else { None };
        let (shortest, longest) = LOOK_INTERVALS;
        let looked = self.clock.now();
        let pause = match self.forking_since {
            Some(since) if now < since + TIME_TO_FORK => FORK_INTERVAL,
            _ => (now.since(self.started_at) / 10).clamp(shortest, longest.max(looked.since(now) * LOOK_SHARE)),
        };
        self.next_look = looked + pause;
    }

    /// Sends the signals that are due. Returns the last report if the job has ended.
    fn check(&mut self) -> Option<Report> {
        let now = self.clock.now();
        if let Some(report) = self.last_report(now) {
            return Some(report);
        }
        if now >= self.kill_at() {
            self.terminated_at.get_or_insert(now);
            self.job.kill();
        } else if self.terminated_at.is_some() {
            // A member may have forked while the job was being signalled.
            self.job.with_members(|job, members| job.terminate(&unsignalled(members)));
        } else if now >= self.deadline - self.settings.grace {
            self.terminate();
        } else {
            if now >= self.next_look {
                self.look_for_sessions(now);
            }
            self.name_leftovers(now);
            self.end_leftovers(now);
        }
        None
    }

    /// When the whole job gets SIGKILL, unless the lease is renewed.
    fn kill_at(&self) -> Moment {
        let after_grace = self.terminated_at.map_or(Moment::MAX, |at| at + self.settings.grace);
        after_grace.min(self.deadline - self.settings.margin)
    }

    fn next_check(&self) -> Moment {
        let now = self.clock.now();
        let (shortest, longest) = POLL_INTERVALS;
        let poll = |since| now + (now.since(since) / 10).clamp(shortest, longest);
        match (self.terminated_at, &self.exit) {
            (Some(_), _) if now >= self.kill_at() => poll(self.kill_at()),
            (Some(at), _) => poll(at).min(self.kill_at()),
            (None, exit) => {
                let latest = self.kill_at().min(self.deadline - self.settings.grace).min(self.next_look);
                exit.as_ref().map_or(latest, |exit| poll(exit.at).min(latest))
            }
        }
    }

    /// Sends SIGTERM to the whole job, because the lock is lost or about to be lost.
    fn terminate(&mut self) {
        if self.terminated_at.is_none() {
            self.terminated_at = Some(self.clock.now());
            self.job.with_members(|job, members| {
                if let Some(exit) = &mut self.exit {
                    exit.had_finished = members.is_empty();
                }
                job.terminate(&members);
            });
        }
    }

    /// Passes on a signal that was sent to `dlock` alone.
    fn forward(&mut self, signal: Signal) {
        let takes_the_commands_place = self.exit.is_some() && is_terminating(signal);
        if self.settings.signal_all || takes_the_commands_place {
            let mut receivers = None;
            self.job.with_members(|job, members| {
                job.signal(&members, signal);
                receivers = names(&members);
            });
            if takes_the_commands_place && let Some(names) = receivers {
                self.notice(format!("passed signal {} on to what the command left running: {names}", signal.as_raw()));
            }
        } else if self.exit.is_none() {
            self.job.signal_command(self.command, signal);
        }
        if is_terminating(signal) {
            self.note_termination(signal);
            self.stop_lingering();
        }
    }

    /// Handles a signal that was sent to the caller's process group, such as Ctrl-C.
    fn mirror(&mut self, signal: Signal) {
        self.job.mirror(signal, self.callers_group);
        if is_terminating(signal) {
            self.note_termination(signal);
            // A command in the caller's group may have handled this signal, and exited, before `dlock` has reported it.
            let came_later = self.exit.as_ref().is_some_and(|exit| self.clock.now() > exit.at + SAME_SIGNAL);
            if came_later || self.has_died_of_last_signal() {
                self.stop_lingering();
            }
        }
    }

    fn note_termination(&mut self, signal: Signal) {
        self.last_signal = Some(signal);
        if let Some(exit) = &mut self.exit {
            exit.expects_work = false;
        }
    }

    fn has_died_of_last_signal(&self) -> bool {
        let status = self.exit.as_ref().map(|exit| exit.status);
        self.last_signal.is_some_and(|signal| status == Some(exit::of_signal(signal.as_raw())))
    }

    fn stop_lingering(&mut self) {
        if let Some(exit) = &mut self.exit {
            exit.linger_end = exit.linger_end.min(self.clock.now());
        }
    }

    fn notice(&mut self, text: String) {
        self.reports.push(Report::Notice(text));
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
            let members = self.job.members_and_helpers();
            self.job.signal(&members, Signal::CONT);
        }
        if !status.stopped() {
            self.job.sessions.reaped(pid, status);
        }
        let code = status.exit_status().or(status.terminating_signal().map(|number| i32::from(SIGNAL) + number));
        if pid == self.command
            && self.exit.is_none()
            && let Some(code) = code
        {
            let status = u8::try_from(code).unwrap_or(SOFTWARE);
            self.exit = Some(Exit::new(status, self.clock.now(), self.settings, self.last_signal.is_some()));
            self.reports.push(Report::Exited(status));
            if self.has_died_of_last_signal() {
                self.stop_lingering();
            }
        }
    }
}

/// The members that need a termination signal, because neither they nor their ancestors have received one.
fn unsignalled(mut members: Vec<Member>) -> Vec<Member> {
    members.retain(|member| !member.is_stopping && !member.has_ignored_signal && !member.is_relay);
    members
}
