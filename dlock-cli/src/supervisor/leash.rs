//! [`Leash`]: keeps a supervised command within its leases and its time limit, for `dlock run` and `dlock cron`.

use super::escaped::POLL_INTERVAL;
use super::parent::Event;
use super::{Leases, QUIET_TIME, Settings, SupervisedCommand};
use crate::text;
use dlocks::{LostCause, Moment};
use std::io;
use std::time::Duration;

/// The pause before `dlock` kills the job again. A process may have forked during the last attempt.
const KILL_PAUSE: Duration = Duration::from_millis(10);

/// The longest pause between two looks for the workers that a wrapper has left behind.
const LONGEST_POLL: Duration = Duration::from_millis(250);

/// Passes renewals and the loss of a lock on to the supervisor. The caller passes signals on.
pub(crate) struct Leash {
    pub(crate) command: SupervisedCommand,
    leases: Leases,
    settings: Settings,
    /// The deadline that the supervisor knows.
    valid_until: Moment,
    timeout_at: Moment,
    /// Why and when `dlock` has told the supervisor to end the job.
    stopped: Option<(Stop, Moment)>,
    killed_at: Option<Moment>,
    exited_at: Moment,
}

#[derive(Clone, Copy)]
enum Stop {
    Lost(LostCause),
    TimedOut,
}

/// What [`Leash::next`] has waited for.
pub(crate) enum Step<T> {
    /// The caller's own future has resolved.
    Caller(T),
    /// The command has exited with this status. The rest of the job may still run.
    Exited(u8),
    /// Whether work is left after the command. Until the first such step, there is. A signal may have ended it.
    WorkLeft(bool),
    /// The processes with these names still run some time after the command has exited. A job has this step only once.
    Lingering(String),
    /// No process of the job is left. Helpers and daemons may still run.
    Ended(Termination),
}

#[derive(Clone, Copy)]
pub(crate) enum Termination {
    /// The job has ended under its locks, and the command had this status.
    Finished(u8),
    /// The command was not executed. `dlock run` exits with this status.
    NotExecuted(u8),
    TimedOut,
    /// A lock was lost. Without a cause, the job was ended because its deadline was near.
    Lost(Option<LostCause>),
}

impl Leash {
    /// The command was started with `settings` and the deadline `valid_until`.
    pub(crate) fn new(command: SupervisedCommand, leases: Leases, settings: Settings, valid_until: Moment) -> Self {
        Self {
            command,
            leases,
            settings,
            valid_until,
            timeout_at: Moment::MAX,
            stopped: None,
            killed_at: None,
            exited_at: Moment::MIN,
        }
    }

    /// After this time, the job gets SIGTERM, and SIGKILL after the grace period. It keeps its locks until it has
    /// ended.
    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        self.timeout_at = self.leases.clock.now() + timeout;
    }

    pub(crate) fn valid_until(&self) -> Moment {
        self.valid_until
    }

    /// Whether the job may have got SIGTERM because of its locks or its time limit.
    pub(crate) fn is_ending(&self) -> bool {
        self.stopped.is_some() || self.leases.clock.now() + self.settings.time_to_end() >= self.valid_until
    }

    /// Supervises the job until its next step, or until the cancel-safe future `caller` resolves.
    ///
    /// # Cancel safety
    /// Not cancel-safe: the supervisor might miss an instruction.
    pub(crate) async fn next<T: Send>(&mut self, caller: impl Future<Output = T> + Send) -> io::Result<Step<T>> {
        let clock = self.leases.clock.clone();
        let mut caller = std::pin::pin!(caller);
        loop {
            let kill_at = self.kill_at();
            let may_run = self.stopped.is_none() && self.killed_at.is_none();
            tokio::select! {
                biased;
                event = self.command.next_event() => match event? {
                    Event::Ready => self.command.proceed().await?,
                    Event::Exited(status) => {
                        self.exited_at = clock.now();
                        return Ok(Step::Exited(status));
                    }
                    Event::WorkLeft(is_left) => return Ok(Step::WorkLeft(is_left)),
                    Event::Lingering(names) => return Ok(Step::Lingering(names)),
                    last => return Ok(Step::Ended(self.termination(&last))),
                },
                cause = self.leases.lost(), if self.stopped.is_none() => self.stop(Stop::Lost(cause)).await,
                renewed = self.leases.renewed(self.valid_until), if may_run => {
                    self.valid_until = renewed;
                    self.command.set_deadline(renewed).await;
                }
                () = clock.sleep_until(kill_at) => {
                    self.command.kill();
                    self.killed_at = Some(clock.now());
                }
                () = clock.sleep_until(self.timeout_at), if may_run => self.stop(Stop::TimedOut).await,
                output = &mut caller => return Ok(Step::Caller(output)),
            }
        }
    }

    /// After the job has ended, waits for the workers that a wrapper has left behind, until `linger` after the
    /// command's exit. A time limit ends only this wait, because they may be daemons. `say` gets at most one message.
    /// Cancel-safe.
    pub(crate) async fn wait_for_escaped(
        &mut self,
        linger: Duration,
        say: impl Fn(&str) + Send,
    ) -> Result<(), LostCause> {
        self.command.leave_foreground();
        let clock = &self.leases.clock;
        let end = (self.exited_at + linger).min(self.timeout_at).min(self.leases.limit - self.settings.time_to_end());
        let started = clock.now();
        let mut workers = self.command.escaped.awaited();
        let mut has_named_them = false;
        while let Some(names) = &workers
            && clock.now() < end
        {
            let waited = clock.now().since(started);
            if waited >= QUIET_TIME && !std::mem::replace(&mut has_named_them, true) {
                say(&format!(
                    "keeping the lock for up to {} while these processes run, which su or a similar wrapper has left \
                     behind: {names}; start a daemon with `setsid -f`",
                    text::rounded(end.since(self.exited_at))
                ));
            }
            let next_look = clock.now() + (waited / 10).clamp(POLL_INTERVAL, LONGEST_POLL);
            tokio::select! {
                biased;
                cause = self.leases.lost() => return Err(cause),
                () = clock.sleep_until(next_look.min(end)) => {}
            }
            // One look can miss a process whose parent is just exiting.
            workers = self.command.escaped.awaited().or_else(|| self.command.escaped.awaited());
        }
        Ok(())
    }

    /// When `dlock` kills the job directly, because the supervisor may be suspended.
    fn kill_at(&self) -> Moment {
        let before_deadline = self.valid_until - self.settings.margin;
        match (self.killed_at, self.stopped) {
            (Some(at), _) => at + KILL_PAUSE,
            (None, Some((_, at))) => before_deadline.min(at + self.settings.grace),
            (None, None) => before_deadline,
        }
    }

    async fn stop(&mut self, why: Stop) {
        self.stopped = Some((why, self.leases.clock.now()));
        self.command.end().await;
    }

    fn termination(&self, last: &Event) -> Termination {
        let why = self.stopped.map(|(why, _)| why);
        match (last, why, self.leases.lost_cause()) {
            (_, Some(Stop::Lost(cause)), _) | (_, _, Some(cause)) => Termination::Lost(Some(cause)),
            (Event::Ended(status), ..) if self.killed_at.is_none() => Termination::Finished(*status),
            (_, Some(Stop::TimedOut), _) => Termination::TimedOut,
            (Event::NotExecuted(status), ..) => Termination::NotExecuted(*status),
            _ => Termination::Lost(None),
        }
    }
}
