//! [`Hold`]: runs the command while the lock is held.

use super::plan::Plan;
use crate::cli::StoreArgs;
use crate::environment::Holding;
use crate::exit::{self, Failure, LOST};
use crate::signals::Signals;
use crate::supervisor::{Escaped, Leases, Leash, Settings, Step, SupervisedCommand, Termination, why_lost};
use crate::{environment, messages, text};
use dlocks::{JobGuard, LockGuard, Locks, LostCause, Moment};
use std::fmt::Display;
use std::time::Duration;

/// How long `dlock` holds back a signal, to see whether the sender also signals the whole process group.
const SIGNAL_DELAY: Duration = Duration::from_millis(50);

/// The locks under which a command may run.
pub(super) struct Taken {
    pub(super) locks: Locks,
    /// The locks that this process keeps. Empty if the jobs around it hold them all.
    pub(super) guards: Vec<LockGuard>,
    /// The keys and locks of the command, in the user's order.
    pub(super) named: Vec<(String, Holding)>,
    pub(super) outer: Vec<Holding>,
    pub(super) job: Option<JobGuard>,
    pub(super) settings: Settings,
    pub(super) max_hold: Option<Duration>,
    /// When the locks were granted.
    pub(super) started: Moment,
}

impl Taken {
    pub(super) fn name(&self) -> String {
        text::locks(self.named.iter().map(|(key, _)| key.as_str()))
    }

    pub(super) fn leases(&self) -> Leases {
        Leases {
            clock: self.locks.clock().clone(),
            held: self.guards.iter().map(LockGuard::held).collect(),
            limit: self.max_hold.map_or(Moment::MAX, |limit| self.started + limit),
        }
    }

    /// The key of the lock that is lost first.
    pub(super) fn first_to_end(&self) -> &str {
        self.first_guard_to_end().map_or(&self.named[0].0, |guard| guard.name())
    }

    fn first_guard_to_end(&self) -> Option<&LockGuard> {
        self.guards.iter().min_by_key(|guard| guard.valid_until())
    }

    /// Reports the loss of the lock that ends first.
    fn lost(&self, cause: LostCause) -> Failure {
        match self.first_guard_to_end() {
            Some(guard) => lost(guard.name(), why_lost(&self.locks, guard.key(), cause)),
            None => lost(self.first_to_end(), cause),
        }
    }
}

pub(super) struct Hold<'a> {
    pub(super) taken: &'a Taken,
    pub(super) store: &'a StoreArgs,
    pub(super) plan: &'a Plan,
    pub(super) may_have_started: bool,
    /// Whether the command itself has exited with 0, so that only its background work may be unfinished.
    pub(super) has_command_succeeded: bool,
    /// Whether work was left before the first termination signal.
    pub(super) has_work: bool,
    pub(super) escaped: &'a mut Escaped,
}

pub(super) struct Outcome {
    pub(super) status: u8,
    pub(super) has_started: bool,
    /// `None` unless `dlock` has received a termination signal.
    pub(super) interrupted: Option<Interrupted>,
    pub(super) leftovers: Leftovers,
}

/// What a termination signal has interrupted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Interrupted {
    /// The command had not succeeded.
    Command,
    /// The background work of a command that had succeeded.
    Work,
    /// The command had succeeded, and no work was left.
    Nothing,
}

/// What has become of the processes that the command left running.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Leftovers {
    Finished,
    /// The supervisor has ended them, which does not change the result.
    Ended,
    /// The supervisor has ended the work of a command that had succeeded, so the run has failed.
    UnfinishedWork,
}

/// A signal that is not passed on yet.
struct HeldBack {
    number: i32,
    count: usize,
    until: Moment,
}

impl Hold<'_> {
    /// Runs the command under a supervisor, and waits until the whole job has ended.
    pub(super) async fn run_command(&mut self, signals: &mut Signals) -> Result<Outcome, Failure> {
        let taken = self.taken;
        let leases = taken.leases();
        let deadline = tokio::select! {
            biased;
            deadline = leases.first_deadline(taken.settings) => deadline.map_err(|cause| taken.lost(cause))?,
            number = signals.terminated() => {
                let status = exit::of_signal(number);
                let interrupted = Some(Interrupted::Command);
                return Ok(Outcome { status, has_started: false, interrupted, leftovers: Leftovers::Finished });
            }
        };
        let mut variables = environment::for_command(self.store, &taken.named, &taken.outer).to_vec();
        variables.extend(taken.job.as_ref().map(environment::of_job));
        let lock_keeper = taken.locks.backend().liveness_fd();
        let command = SupervisedCommand::start(&self.plan.command, &variables, deadline, taken.settings, lock_keeper)?;
        self.may_have_started = true;
        let mut leash = Leash::new(command, leases, taken.settings, deadline);
        let termination = self.pass_signals_on(&mut leash, signals).await?;
        *self.escaped = leash.command.escaped.clone();
        let (status, has_started) = match termination {
            Termination::Finished(status) => (status, true),
            Termination::NotExecuted(status) => (status, false),
            Termination::TimedOut => return Err(self.failure(Some(LostCause::MaxHold), leash.valid_until())),
            Termination::Lost(cause) => return Err(self.failure(cause, leash.valid_until())),
        };
        let leftovers = if leash.command.has_unfinished_work {
            Leftovers::UnfinishedWork
        } else if leash.command.has_ended_leftovers {
            Leftovers::Ended
        } else {
            Leftovers::Finished
        };
        let has_work = self.has_work && self.plan.linger.expects_work();
        let interrupted = match (signals.was_told_to_end(), self.has_command_succeeded, has_work) {
            (false, ..) => None,
            (true, false, _) => Some(Interrupted::Command),
            (true, true, true) => Some(Interrupted::Work),
            (true, true, false) => Some(Interrupted::Nothing),
        };
        self.wait_for_escaped(&mut leash, status, signals).await?;
        Ok(Outcome { status, has_started, interrupted, leftovers })
    }

    /// A signal ends only this wait. It interrupts nothing, because these workers get no signal.
    async fn wait_for_escaped(&self, leash: &mut Leash, status: u8, signals: &mut Signals) -> Result<(), Failure> {
        let linger = self.taken.settings.linger.after(status == 0 && !signals.was_told_to_end());
        tokio::select! {
            biased;
            waited = leash.wait_for_escaped(linger, messages::queue) => waited.map_err(|cause| self.taken.lost(cause)),
            _ = signals.terminated() => Ok(()),
        }
    }

    /// Returns when the whole job has ended.
    async fn pass_signals_on(&mut self, leash: &mut Leash, signals: &mut Signals) -> Result<Termination, Failure> {
        let clock = self.taken.locks.clock();
        let mut held_back = Vec::new();
        loop {
            let step = leash.next(self.next_signal(&mut held_back, signals)).await?;
            match step {
                Step::Caller(HeldBack { number, count, .. }) => {
                    if leash.command.signal(number, count).await {
                        signals.group_received(number);
                    }
                }
                Step::Exited(status) => {
                    self.has_command_succeeded = status == 0 && !signals.was_told_to_end() && !leash.is_ending();
                    signals.command_exited(status);
                    if self.plan.verbose {
                        let ran = text::duration(clock.now().since(self.taken.started));
                        messages::queue(&format!("the command exited with status {status} after {ran}"));
                    }
                }
                // A signal to the whole process group may itself have ended the work.
                Step::WorkLeft(_) if signals.was_told_to_end() => {}
                Step::WorkLeft(is_left) => self.has_work = is_left,
                Step::Lingering(names) if self.plan.verbose => messages::queue(&format!(
                    "keeping the lock for what the command left running: {names}; --linger limits this time"
                )),
                // Cron would mail any output. If these processes take long, the supervisor names them.
                Step::Lingering(_) => {}
                Step::Ended(termination) => return Ok(termination),
            }
        }
    }

    /// Waits until a signal has been held back long enough. Cancel-safe.
    async fn next_signal(&self, held_back: &mut Vec<HeldBack>, signals: &mut Signals) -> HeldBack {
        let clock = self.taken.locks.clock();
        loop {
            tokio::select! {
                biased;
                () = clock.sleep_until(held_back.first().map_or(Moment::MAX, |first| first.until)) => {
                    return held_back.remove(0)
                }
                number = signals.next() => match held_back.iter_mut().find(|earlier| earlier.number == number) {
                    Some(earlier) => earlier.count += 1,
                    None => held_back.push(HeldBack { number, count: 1, until: clock.now() + SIGNAL_DELAY }),
                },
            }
        }
    }

    /// Explains why the job was ended. The cause is `None` if the job has ended before the lease did.
    fn failure(&self, cause: Option<LostCause>, valid_until: Moment) -> Failure {
        let is_limit = |limit: &Duration| match cause {
            Some(cause) => cause == LostCause::MaxHold,
            None => valid_until + self.taken.settings.time_to_end() >= self.taken.started + *limit,
        };
        let Some(limit) = self.taken.max_hold.filter(is_limit) else {
            if cause == Some(LostCause::Revoked) && self.plan.has_ticket() {
                return Failure::new(
                    LOST,
                    format!(
                        "{} was lost: its ticket was released, adopted or broken, or the store lost its data",
                        self.taken.name()
                    ),
                );
            }
            return self.taken.lost(cause.unwrap_or(LostCause::Expired));
        };
        let option = if self.plan.max_hold == Some(limit) { "--max-hold" } else { "--max-hold-from-history" };
        let message = format!(
            "the command was ended at the max_hold limit of {}: {option} is {}, and SIGTERM comes {} earlier (--grace)",
            self.taken.name(),
            text::duration(limit),
            text::duration(self.taken.settings.grace)
        );
        Failure::new(LOST, message)
    }
}

pub(super) fn lost(key: &str, cause: impl Display) -> Failure {
    Failure::new(LOST, format!("the lock {key:?} was lost: {cause}"))
}
