//! [`Hold`]: runs the command while the lock is held.

use crate::cli::{RunArgs, StoreArgs};
use crate::environment::Holding;
use crate::exit::{self, Failure, LOST};
use crate::signals::Signals;
use crate::supervisor::{Event, Leash, Settings, SupervisedCommand};
use crate::{environment, messages, text};
use dlocks::{JobGuard, LockGuard, Locks, LostCause, Moment};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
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

    /// The end of `max_hold`. The guard of a ticket does not know it, and neither does an outer job.
    fn limit(&self) -> Moment {
        self.max_hold.map_or(Moment::MAX, |limit| self.started + limit)
    }

    fn valid_until(&self) -> Moment {
        self.guards.iter().map(|guard| guard.valid_until()).fold(self.limit(), Moment::min)
    }

    /// Waits until [`Self::valid_until`] differs from `since`.
    async fn renewed(&self, since: Moment) -> Moment {
        loop {
            let mut each: FuturesUnordered<_> =
                self.guards.iter().map(|guard| guard.renewed(guard.valid_until())).collect();
            let until = self.valid_until();
            if until != since {
                return until;
            }
            if each.next().await.is_none() {
                return std::future::pending().await;
            }
        }
    }

    /// Waits until a lock is lost, and returns its key.
    pub(super) async fn lost(&self) -> (&str, LostCause) {
        let mut each: FuturesUnordered<_> = self.guards.iter().map(|guard| guard.lost()).collect();
        let cause = tokio::select! {
            biased;
            Some(cause) = each.next() => cause,
            () = self.locks.clock().sleep_until(self.limit()) => LostCause::MaxHold,
        };
        (self.first_to_end(), cause)
    }

    fn first_to_end(&self) -> &str {
        self.guards.iter().min_by_key(|guard| guard.valid_until()).map_or(&self.named[0].0, |guard| guard.name())
    }
}

pub(super) struct Hold<'a> {
    pub(super) taken: &'a Taken,
    pub(super) store: &'a StoreArgs,
    pub(super) args: &'a RunArgs,
    pub(super) may_have_started: bool,
}

pub(super) struct Outcome {
    pub(super) status: u8,
    pub(super) has_started: bool,
    /// Whether `dlock` has received a termination signal.
    pub(super) was_told_to_end: bool,
    /// Whether the supervisor has ended processes that the command left running.
    pub(super) has_ended_leftovers: bool,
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
        let held = self.taken;
        let mut valid_until = held.valid_until();
        // If the lease is about to expire, wait for its renewal, so that the supervisor does not terminate the command at once.
        while valid_until.since(self.taken.locks.clock().now()) < self.taken.settings.time_to_start() {
            tokio::select! {
                biased;
                (key, cause) = held.lost() => return Err(lost(key, cause)),
                renewed = held.renewed(valid_until) => valid_until = renewed,
                number = signals.next() => if Signals::is_terminating(number) {
                    let status = exit::of_signal(number);
                    return Ok(Outcome { status, has_started: false, was_told_to_end: true, has_ended_leftovers: false });
                },
            }
        }
        let mut variables = environment::for_command(self.store, &held.named, &held.outer).to_vec();
        variables.extend(held.job.as_ref().map(environment::of_job));
        let lock_keeper = self.taken.locks.backend().liveness_fd();
        let command =
            SupervisedCommand::start(&self.args.command(), &variables, valid_until, self.taken.settings, lock_keeper)?;
        self.may_have_started = true;
        self.watch(command, valid_until, signals).await
    }

    /// How long before the lease's deadline the job gets its first signal.
    fn warning_time(&self) -> Duration {
        self.taken.settings.grace.max(self.taken.settings.margin)
    }

    /// Passes renewals, signals and the loss of the lock on to the supervisor.
    async fn watch(
        &self,
        mut command: SupervisedCommand,
        valid_until: Moment,
        signals: &mut Signals,
    ) -> Result<Outcome, Failure> {
        let clock = self.taken.locks.clock();
        let held = self.taken;
        let mut leash = Leash::new(held.settings, valid_until);
        let mut held_back: Vec<HeldBack> = Vec::new();
        let ended = loop {
            tokio::select! {
                biased;
                event = command.next_event() => match event? {
                    Event::Ready => command.proceed().await?,
                    Event::Exited(status) => {
                        signals.command_exited(status);
                        if self.args.verbose {
                            let ran = text::duration(clock.now().since(self.taken.started));
                            messages::queue(&format!("the command exited with status {status} after {ran}"));
                        }
                    }
                    ended => break ended,
                },
                (_, cause) = held.lost(), if leash.lost_cause.is_none() => leash.end(&mut command, cause, clock.now()).await,
                renewed = held.renewed(leash.valid_until), if leash.is_intact() => leash.extend(&mut command, renewed).await,
                () = clock.sleep_until(leash.kill_at) => leash.kill(&mut command, clock.now()),
                () = clock.sleep_until(held_back.first().map_or(Moment::MAX, |first| first.until)) => {
                    let HeldBack { number, count, .. } = held_back.remove(0);
                    if command.signal(number, count).await {
                        signals.group_received(number);
                    }
                }
                number = signals.next() => {
                    match held_back.iter_mut().find(|earlier| earlier.number == number) {
                        Some(earlier) => earlier.count += 1,
                        None => held_back.push(HeldBack { number, count: 1, until: clock.now() + SIGNAL_DELAY }),
                    }
                }
            }
        };
        let was_told_to_end = signals.was_told_to_end();
        let has_ended_leftovers = command.has_ended_leftovers;
        match (ended, leash.lost_cause.or_else(|| held.guards.iter().find_map(|guard| guard.lost_cause()))) {
            (Event::Ended(status), None) if !leash.has_killed => {
                Ok(Outcome { status, has_started: true, was_told_to_end, has_ended_leftovers })
            }
            (Event::NotExecuted(status), None) => {
                Ok(Outcome { status, has_started: false, was_told_to_end, has_ended_leftovers })
            }
            (_, cause) => Err(self.failure(cause, leash.valid_until)),
        }
    }

    /// Explains why the job was ended. The cause is `None` if the job has ended before the lease did.
    fn failure(&self, cause: Option<LostCause>, valid_until: Moment) -> Failure {
        let is_limit = |limit: &Duration| match cause {
            Some(cause) => cause == LostCause::MaxHold,
            None => valid_until + self.warning_time() >= self.taken.started + *limit,
        };
        let Some(limit) = self.taken.max_hold.filter(is_limit) else {
            if cause == Some(LostCause::Revoked) && self.args.ticket().is_some() {
                return Failure::new(
                    LOST,
                    format!("{} was lost: its ticket was released, adopted or broken", self.taken.name()),
                );
            }
            return lost(self.taken.first_to_end(), cause.unwrap_or(LostCause::Expired));
        };
        let option = if self.args.max_hold == Some(limit) { "--max-hold" } else { "--max-hold-from-history" };
        let message = format!(
            "the command was ended at the max_hold limit of {}: {option} is {}, and SIGTERM comes {} earlier (--grace)",
            self.taken.name(),
            text::duration(limit),
            text::duration(self.taken.settings.grace)
        );
        Failure::new(LOST, message)
    }
}

pub(super) fn lost(key: &str, cause: LostCause) -> Failure {
    Failure::new(LOST, format!("the lock {key:?} was lost: {cause}"))
}
