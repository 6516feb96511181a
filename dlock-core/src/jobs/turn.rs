//! [`Turn`]: one call of a job, and what the recorded runs and the orders mean for it.

use super::attempts::{self, Allowance};
use super::book::Book;
use super::period::{LONGEST_LEAD, Period};
use super::report::Report;
use super::timetable::Slot;
use crate::types::ledger::{Ledger, Millis, Occasion, Run, USUAL_SKEW, millis, millis_at, time_at};
use crate::types::orders::{NewAttempts, Orders};
use crate::{Error, ErrorKind, JobOutcome, JobPause, JobRun, LockInfo, Result, RunState};
use std::time::Duration;

/// One call of a job, with checked settings. It starts the work at most once.
#[derive(Clone)]
pub(super) struct Turn {
    pub(super) book: Book,
    pub(super) report: Report,
    /// The [`Run::attempt`] of each entry that this call writes.
    pub(super) id: u32,
    pub(super) period: Option<Period>,
    /// The period as the store keeps it.
    pub(super) times: Option<String>,
    pub(super) occasion: Option<Occasion>,
    pub(super) label: String,
    pub(super) allowance: Allowance,
    pub(super) is_forced: bool,
    /// The shortest limit that the history may set. `None` if it sets no limit.
    pub(super) max_hold_from_history: Option<Duration>,
    pub(super) spawned: Option<Spawned>,
}

/// What the task of a spawned job knows.
#[derive(Clone, Copy)]
pub(super) struct Spawned {
    /// From this time on, this replica's scheduled times are due. Zero for `once_per`.
    pub(super) since: Millis,
    /// The number of the last run after which this replica has paused, or zero.
    pub(super) paused_after: u64,
}

/// Why a call does not run the work.
pub(super) enum Skip {
    Done(JobRun),
    Elsewhere(LockInfo),
    OutOfAttempts(Error),
    Paused(Error),
    /// Only for a spawned job: a pause that is over has covered this time.
    Covered,
    /// Only for a spawned job: it did not have its schedule at this time.
    NotBefore(Millis),
    /// Only for a spawned job: the run with the number `after` has just failed, or was one interruption too many.
    Wait {
        after: u64,
        time: Duration,
        is_brake: bool,
    },
}

impl Turn {
    /// The beginning and the end of the period.
    pub(super) fn bounds(&self) -> Option<[Millis; 2]> {
        self.occasion.as_ref()?.period().map(|[start, end, _]| [start, end])
    }

    /// Like [`bounds`](Self::bounds), but only for a cron schedule.
    pub(super) fn scheduled_bounds(&self) -> Option<[Millis; 2]> {
        self.bounds().filter(|_| self.period.as_ref().is_some_and(Period::is_schedule))
    }

    fn slot(&self) -> Option<Slot<'_>> {
        let period = self.period.as_ref()?;
        Some(Slot::new(period, self.bounds()?, period.is_schedule() || self.spawned.is_some()))
    }

    pub(super) fn now(&self) -> Millis {
        millis_at(self.book.store.clock.wall())
    }

    /// Lets an early caller wait for its period.
    pub(super) async fn wait_for_period(&self) {
        let Some([start, _]) = self.bounds() else { return };
        let clock = &self.book.store.clock;
        let left = time_at(start).duration_since(clock.wall()).unwrap_or_default();
        if left <= LONGEST_LEAD {
            clock.sleep(left).await;
        }
    }

    /// Whether a run is for this call's period or id.
    pub(super) fn is_for(&self, run: &Run) -> bool {
        self.slot().map_or(self.occasion.is_some() && run.occasion == self.occasion, |slot| slot.has(run))
    }

    /// The success that makes this call needless.
    pub(super) fn success_in<'a>(&self, ledger: &'a Ledger) -> Option<&'a Run> {
        let occasion = self.occasion.as_ref().filter(|_| !self.is_forced)?;
        ledger.done(occasion).or_else(|| ledger.successes().find(|run| self.is_for(run)))
    }

    /// Like [`success_in`](Self::success_in), but warns if that success looks wrong.
    pub(super) fn done_in(&self, ledger: &Ledger) -> Option<JobRun> {
        let done = self.success_in(ledger)?;
        if let Some(([start, end, _], slot)) = done.period().zip(self.slot()) {
            if start > self.now().saturating_add(millis(USUAL_SKEW)) {
                self.report.skipped_for_the_future(done);
            } else if !self.has_periods_like(start, end) {
                self.report.skipped_for_another_period(done, Duration::from_millis(end.saturating_sub(start)));
            } else if start < slot.start && !slot.has_in_time(done) {
                self.report.skipped_for_another_schedule(done);
            }
        }
        Some(done.public())
    }

    /// Whether this job's periods have about this length, either now or at that time. Days and months differ by less than a quarter.
    fn has_periods_like(&self, start: Millis, end: Millis) -> bool {
        let length = end.saturating_sub(start);
        let is_alike = |[start, end]: [Millis; 2]| length.abs_diff(end - start) <= length / 4;
        self.bounds().is_some_and(is_alike)
            || self.period.as_ref().is_some_and(|period| period.bounds_around(start).is_ok_and(is_alike))
    }

    fn new_attempts(&self, orders: &Orders) -> Option<NewAttempts> {
        orders.new_attempts(self.occasion.as_ref().and_then(Occasion::id))
    }

    /// The runs that have started the work since the last retry, newest first. An earlier entry of this call has not started it.
    pub(super) fn tried<'a>(&self, ledger: &'a Ledger, orders: &Orders) -> Vec<&'a Run> {
        let after = self.new_attempts(orders).map_or(0, |retry| retry.after);
        let has_tried = |run: &&Run| run.number > after && run.has_started() && run.attempt != self.id;
        ledger.runs().iter().filter(has_tried).filter(|run| self.is_for(run)).collect()
    }

    /// Decides whether the work must be left out. Without the lock, a run that has no end may still succeed.
    pub(super) fn skip(&self, ledger: &Ledger, orders: &Orders, has_lock: bool) -> Option<Skip> {
        if let Some(done) = self.done_in(ledger) {
            return Some(Skip::Done(done));
        }
        if self.is_forced {
            return None;
        }
        if let Some(pause) = orders.pause_at(self.now()) {
            return Some(Skip::Paused(self.paused(&pause)));
        }
        let tried = self.tried(ledger, orders);
        // A period that is never due stays so after its end, which may have come since this call began.
        let is_never_due = |due: Millis| self.bounds().is_some_and(|[_, end]| due >= end);
        if let Some(due) = self.due_from(ledger, orders).filter(|due| self.now() < *due || is_never_due(*due)) {
            return Some(Skip::NotBefore(due));
        }
        if self.spawned.is_some() && self.was_paused(tried.first().copied(), orders) {
            return Some(Skip::Covered);
        }
        let last = *tried.first()?;
        let used = self.allowance.used(&tried);
        if self.allowance.is_used_up_by(used) {
            let is_certain = has_lock || tried.iter().all(|run| run.state != RunState::Running);
            return is_certain.then(|| Skip::OutOfAttempts(self.out_of_attempts(used, last)));
        }
        self.spawned.filter(|spawned| spawned.paused_after != last.number)?;
        let is_brake = self.allowance.excuses_interruptions() && !last.is_failure();
        let until = if is_brake {
            let brake =
                attempts::brake(attempts::tally(&tried)).filter(|_| has_lock || last.state != RunState::Running);
            last.started.saturating_add(millis(brake?))
        } else {
            // All replicas pause, or a short fault of the work would use up the attempts at once.
            (last.state == RunState::Failed).then(|| self.end_of_pause(last, used))?
        };
        // The clock of the run's machine may be ahead.
        let time = Duration::from_millis(until.checked_sub(self.now().max(last.ended()))?);
        Some(Skip::Wait { after: last.number, time, is_brake })
    }

    /// If the period had begun before this replica had its schedule, the time from which the work is due (rule N6).
    fn due_from(&self, ledger: &Ledger, orders: &Orders) -> Option<Millis> {
        let [start, end] = self.bounds()?;
        self.spawned.filter(|spawned| spawned.since > start)?;
        if ledger.runs().iter().any(|run| run.has_started() && self.is_for(run)) {
            return None;
        }
        Some(orders.plan.as_ref().filter(|plan| plan.times == self.times).map_or(end, |plan| plan.first.min(end)))
    }

    /// Whether a pause has covered the scheduled time or the failure of the `last` run, and nobody has asked for a retry since.
    fn was_paused(&self, last: Option<&Run>, orders: &Orders) -> bool {
        let Some([start, _]) = self.bounds() else { return false };
        let retried_at = self.new_attempts(orders).map(|retry| retry.at);
        let failed_at = last.filter(|run| run.state == RunState::Failed).map(Run::ended);
        orders.pauses().any(|[since, until]| {
            let is_covered = (since..until).contains(&start) && retried_at.is_none_or(|at| at < start);
            is_covered || failed_at.is_some_and(|at| (since..until).contains(&at))
        })
    }

    fn end_of_pause(&self, failed: &Run, failures: u32) -> Millis {
        let [start, end] = self.bounds().unwrap_or([0, Millis::MAX]);
        let length = Duration::from_millis(end - start);
        let usual = failed.ended().saturating_add(millis(attempts::pause_after(failures, length)));
        let is_last = self.allowance == Allowance::OF_SCHEDULE && self.allowance.is_used_up_by(failures + 1);
        if is_last { usual.max(start + millis(attempts::TROUBLE.min(length / 20 * 19))) } else { usual }
    }

    fn out_of_attempts(&self, used: u32, last: &Run) -> Error {
        let what = if self.period.is_some() { "period" } else { "id" };
        let state = if last.state == RunState::Running { RunState::NeverEnded } else { last.state };
        let message = format!(
            "the job has no attempt left for this {what} ({used} used; the last one, by {:?}: {state}); retry or force it to run again",
            last.label.as_deref().unwrap_or_default()
        );
        self.book.store.in_context(Error::new(ErrorKind::OutOfAttempts, message), "begin", &self.book.name)
    }

    fn paused(&self, pause: &JobPause) -> Error {
        let until = pause.until.map(|until| format!(" until {}", super::report::rfc3339(millis_at(until))));
        let reason = pause.reason.as_ref().map(|reason| format!(" because of {reason:?}"));
        let details = until.unwrap_or_default() + &reason.unwrap_or_default();
        let message = format!("the job was paused by {:?}{details}; resume or force it to run", pause.by);
        self.book.store.in_context(Error::new(ErrorKind::Paused, message), "begin", &self.book.name)
    }

    /// Reports why the work is left out, and returns what the caller gets.
    pub(super) fn outcome<T>(&self, skip: Skip) -> Result<JobOutcome<T>> {
        self.report.skipped(&skip);
        match skip {
            Skip::Done(run) => Ok(JobOutcome::AlreadyDone(run)),
            Skip::Elsewhere(info) => Ok(JobOutcome::RunningElsewhere(info)),
            Skip::OutOfAttempts(error) | Skip::Paused(error) => Err(error),
            Skip::Covered | Skip::NotBefore(_) | Skip::Wait { .. } => {
                Err(Error::new(ErrorKind::Unavailable, "the job is not due"))
            }
        }
    }
}
