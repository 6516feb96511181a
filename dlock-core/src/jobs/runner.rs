//! [`Runner`]: the task of a spawned job. It calls the job whenever it is due.

use super::book::Book;
use super::start::Begun;
use super::steer::give_order;
use super::timetable;
use super::turn::{Skip, Spawned, Turn};
use crate::client::retry::{Stake, Verdict};
use crate::pieces::background::{Control, Ended, Work};
use crate::time::backoff::jitter;
use crate::types::ledger::{Ledger, Millis, Occasion, time_at};
use crate::types::orders::Orders;
use crate::{Error, ErrorKind, Job, JobGuard, Moment, Result, RunState};
use std::mem::{Discriminant, discriminant};
use std::time::Duration;
use tokio::sync::watch;

/// A job that waits for its time reads the wall clock this often, because an operator may set it.
const LONGEST_SLEEP: Duration = Duration::from_secs(60);
/// A job that is due but does not run reads its orders this often, so that it notices a retry or the end of a pause within a minute.
/// In a short period, it reads them six times, or a retry would come too late.
const LOOK_INTERVAL: Duration = Duration::from_secs(45);
const SHORTEST_LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// A job with an id has no period whose end limits the wait for its lock.
const WAIT_FOR_ID: Duration = Duration::from_secs(3_600);
/// The longest pause after an error of the store that is no outage, such as a wrong password.
const LONGEST_ERROR_PAUSE: Duration = Duration::from_secs(60);
/// A replica whose own run has failed pauses up to this much longer, because the fault may lie with its machine.
const HEAD_START: Duration = Duration::from_secs(1);
/// Each replica starts a random part of this time late. Otherwise, the one with the fastest clock would run all jobs.
const SPREAD: Duration = Duration::from_millis(500);
/// A replica replaces another's plan if that is this old, because a rollout that was given up may have left it.
const PLAN_LIFE: Millis = 24 * 3_600_000;

pub(super) struct Runner {
    job: Job,
    book: Book,
    work: Work,
    control: Control,
    bell: watch::Receiver<()>,
    spawned: Spawned,
    /// When this replica has last compared its schedule with the stored plan.
    announced_at: Option<Millis>,
    /// The run after which this replica is pausing, and the end of that pause.
    pausing: Option<(u64, Moment)>,
    has_just_failed: bool,
    /// The last skip that was reported.
    reported: Option<(Option<Occasion>, Discriminant<Skip>)>,
    /// Why an id is given up.
    given_up: Option<Error>,
}

/// What the task does after a call.
enum Next {
    /// It calls again at this moment, or in the next period if that comes first.
    LookAt(Moment),
    /// It sends nothing before this time of the wall clock.
    DueAt(Millis),
    /// The period or the id is settled.
    Done,
}

impl Runner {
    /// `since` is the time from which the scheduled times are due.
    pub(super) fn new(job: Job, book: Book, work: Work, control: Control, since: Millis) -> Self {
        Self {
            bell: book.store.jobs.listen(&book.name),
            job,
            book,
            work,
            control,
            spawned: Spawned { since, paused_after: 0 },
            announced_at: None,
            pausing: None,
            has_just_failed: false,
            reported: None,
            given_up: None,
        }
    }

    pub(super) async fn serve(mut self) -> Result<()> {
        let ended = self.serve_until_stopped().await;
        self.given_up.map_or(ended, Err)
    }

    async fn serve_until_stopped(&mut self) -> Result<()> {
        let store = self.book.store.clone();
        let mut retry = store.retry(Stake::Duty, Moment::MAX).slowing_to(LONGEST_ERROR_PAUSE);
        // The period at whose end the lock was last seen held by others.
        let mut blocked_in = None;
        while !self.control.is_stopping() {
            let turn = self.turn()?;
            let Some(begun) = Box::pin(self.begin(&turn)).await else { break };
            let was_blocked_in = blocked_in.take();
            let next = match begun {
                Ok(Some(begun)) => {
                    retry.answered();
                    match begun {
                        Ok(guard) => Box::pin(self.run(guard, &turn)).await,
                        Err(skip) => self.after_skip(skip, &turn),
                    }
                }
                Ok(None) => continue,
                Err(error) if error.kind() == ErrorKind::TimedOut => {
                    blocked_in = turn.bounds();
                    if was_blocked_in.is_some() && was_blocked_in != blocked_in {
                        turn.report.blocked(None);
                    }
                    continue;
                }
                Err(error) => match retry.judge(error) {
                    Verdict::Again(error) => {
                        turn.report.trying_again(&error);
                        Next::LookAt(store.clock.now() + retry.pause())
                    }
                    Verdict::TooLate(error) | Verdict::Final(error) => return Err(error),
                },
            };
            let end = turn.bounds().map(|[_, end]| end);
            match next {
                Next::Done if end.is_none() => break,
                Next::Done => self.rest(&turn, end, Moment::MAX).await?,
                Next::DueAt(due) => self.rest(&turn, Some(due), Moment::MAX).await?,
                Next::LookAt(moment) => self.rest(&turn, end, moment).await?,
            }
        }
        Ok(())
    }

    fn turn(&mut self) -> Result<Turn> {
        let clock = &self.book.store.clock;
        if let Some((after, _)) = self.pausing.take_if(|(_, until)| clock.now() >= *until) {
            self.spawned.paused_after = after;
        }
        if self.bell.borrow_and_update().has_changed() {
            self.announced_at = None;
        }
        self.job.spawned_turn(clock.wall(), self.spawned)
    }

    /// `None` if the task must stop.
    async fn begin(&mut self, turn: &Turn) -> Option<Result<Option<Begun>>> {
        if self.announced_at.is_none_or(|at| turn.now().abs_diff(at) >= PLAN_LIFE) {
            if let Err(error) = self.control.unless_stopped(self.announce(turn)).await? {
                return Some(Err(error));
            }
            self.announced_at = Some(turn.now());
        }
        let clock = &self.book.store.clock;
        let now = clock.now();
        let left = turn.bounds().map(|[_, end]| time_at(end).duration_since(clock.wall()).unwrap_or_default());
        let job = self.job.clone().wait();
        self.control.unless_stopped(job.try_start(turn, Some(now + left.unwrap_or(WAIT_FOR_ID)))).await
    }

    /// Tells the store this replica's schedule, unless it knows it (rule N6).
    fn announce(&self, turn: &Turn) -> impl Future<Output = Result<()>> + Send + use<> {
        let is_new = self.announced_at.is_none();
        let since = self.spawned.since;
        let Turn { book, period, times, report, .. } = turn.clone();
        let connect = self.job.locks.0.connect();
        async move {
            let Some(period) = period else { return Ok(()) };
            connect.await?;
            let announce = move |ledger: &Ledger, orders: &mut Orders, now: Millis| {
                let stays = |since: Millis| !is_new && now.saturating_sub(since) < PLAN_LIFE;
                if orders.plan.as_ref().is_some_and(|plan| plan.times == times || stays(plan.since)) {
                    return Ok(false);
                }
                let plan = timetable::plan(&period, since, ledger, orders, now)?;
                plan.dropped.into_iter().for_each(|time| report.dropped(time));
                orders.announce(plan);
                Ok(true)
            };
            let calls = book.store.calls.clone();
            calls.call(async move { give_order(&book, announce).await.map(drop) }).await
        }
    }

    fn after_skip(&mut self, skip: Skip, turn: &Turn) -> Next {
        let now = self.book.store.clock.now();
        let sixth = turn.bounds().map_or(LOOK_INTERVAL, |[start, end]| Duration::from_millis((end - start) / 6));
        let next_look = now + sixth.clamp(SHORTEST_LOOK_INTERVAL, LOOK_INTERVAL);
        let lets_others_try = std::mem::take(&mut self.has_just_failed);
        let kind = Some((turn.occasion.clone(), discriminant(&skip)));
        let is_same_pause =
            matches!(skip, Skip::Wait { after, .. } if self.pausing.is_some_and(|(own, _)| own == after));
        if std::mem::replace(&mut self.reported, kind.clone()) != kind
            || matches!(skip, Skip::Wait { .. }) && !is_same_pause
        {
            turn.report.skipped(&skip);
        }
        self.given_up = None;
        match skip {
            Skip::Done(_) => Next::Done,
            Skip::NotBefore(due) => Next::DueAt(due),
            Skip::Wait { after, time, .. } => {
                let time = if lets_others_try { time + HEAD_START.min(time / 10) } else { time };
                let until = self.pausing.filter(|_| is_same_pause).map_or(now + time, |(_, until)| until);
                self.pausing = Some((after, until));
                Next::LookAt(until.min(next_look))
            }
            Skip::OutOfAttempts(error) => {
                self.given_up = turn.bounds().is_none().then_some(error);
                Next::LookAt(next_look)
            }
            Skip::Paused(_) | Skip::Covered | Skip::Elsewhere(_) => Next::LookAt(next_look),
        }
    }

    /// How long after the end of this turn's period this replica calls for the next one.
    fn spread(&self, turn: &Turn) -> Duration {
        // A test moves its clock to the scheduled time, and then waits for the run.
        let is_a_test = self.book.store.clock.is_manual();
        #[cfg(test)]
        let is_a_test = is_a_test && !crate::simulation::is_running();
        let next = turn.occasion.as_ref().and_then(Occasion::period).filter(|_| !is_a_test);
        let longest =
            next.map_or(Duration::ZERO, |[_, start, end]| SPREAD.min(Duration::from_millis((end - start) / 5)));
        jitter(longest * 2).saturating_sub(longest)
    }

    /// Waits until the wall clock shows `time`, or is set back to an earlier period. Returns at the moment `latest` in any case, and at
    /// once if this client gives an order.
    async fn rest(&mut self, turn: &Turn, time: Option<Millis>, latest: Moment) -> Result<()> {
        let clock = &self.book.store.clock;
        loop {
            // A test may advance its clock at any time. In this order, that only shortens the sleep.
            let now = clock.now();
            let wall = clock.wall();
            let left = time.map_or(LONGEST_SLEEP, |time| time_at(time).duration_since(wall).unwrap_or_default());
            let is_set_back = turn.bounds().is_some_and(|[start, _]| wall < time_at(start));
            let is_over = left.is_zero() || is_set_back || now >= latest;
            let until = match time.filter(|_| left.is_zero()) {
                Some(time) => now + (time_at(time) + self.spread(turn)).duration_since(wall).unwrap_or_default(),
                None if is_over => now,
                None => latest.min(now + left.min(LONGEST_SLEEP)),
            };
            tokio::select! {
                biased;
                slept = self.control.sleep_until(until) => slept?,
                _ = self.bell.changed() => {
                    self.bell.mark_changed();
                    return Ok(());
                }
            }
            if is_over || self.control.is_stopping() {
                return Ok(());
            }
        }
    }

    /// If the work has succeeded, this replica does not repeat it, even if the record fails.
    async fn run(&mut self, mut guard: JobGuard, turn: &Turn) -> Next {
        let clock = self.job.locks.clock();
        let overdue_at = turn
            .occasion
            .as_ref()
            .and_then(Occasion::period)
            .map_or(Moment::MAX, |[.., at]| clock.now() + Duration::from_millis(at.saturating_sub(turn.now())));
        let held = guard.held();
        held.set_stopping(self.control.stop.clone());
        if held.is_valid() {
            guard.start();
        }
        let ended = {
            let mut work = std::pin::pin!(self.control.work(&mut self.work, held));
            match clock.timeout_at(overdue_at, &mut work).await {
                Some(ended) => ended,
                None => {
                    turn.report.overrun();
                    work.await
                }
            }
        };
        let has_succeeded = matches!(ended, Ended::Returned) && guard.is_valid();
        // A line of a crontab does not learn of a stop, so its failure is its own.
        let was_told = self.control.is_stopping() && !self.job.is_crontab_line;
        let end = match ended {
            Ended::Returned => guard.end(RunState::Succeeded, ""),
            Ended::Failed { log, .. } if was_told => guard.log_error(log).end(RunState::Cancelled, ""),
            Ended::Failed { log, detail } => guard.log_error(log).end(RunState::Failed, &detail),
            Ended::Panicked => guard.end(RunState::Failed, "the body panicked"),
            Ended::Dropped => guard.end(RunState::Cancelled, ""),
        };
        let _logged = end.await;
        self.has_just_failed = !has_succeeded;
        self.reported = None;
        self.given_up = None;
        if has_succeeded { Next::Done } else { Next::LookAt(Moment::MIN) }
    }
}
