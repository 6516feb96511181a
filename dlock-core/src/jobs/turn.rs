//! [`Turn`]: one call of a job, and what the recorded runs mean for it.

use super::book::Book;
use super::period::{LONGEST_LEAD, Period, lead};
use super::report::Report;
use crate::types::ledger::{Ledger, Millis, Occasion, Run, USUAL_SKEW, millis, millis_at, time_at};
use crate::{Error, ErrorKind, JobOutcome, JobRun, LockInfo, Result, RunState};
use std::sync::Arc;
use std::time::Duration;

/// The pauses of a spawned job after its failures are 10 s, 1 min, 6 min and so on, unless its period is short.
const FIRST_PAUSE: Duration = Duration::from_secs(10);
const PAUSE_FACTOR: u32 = 6;
const LONGEST_PAUSE: Duration = Duration::from_secs(3_600);

/// One call of a job, with checked settings. It starts the work at most once.
#[derive(Clone)]
pub(super) struct Turn {
    pub(super) book: Book,
    pub(super) report: Report,
    /// The [`Run::attempt`] of each entry that this call writes.
    pub(super) id: u32,
    pub(super) period: Option<Period>,
    pub(super) occasion: Option<Occasion>,
    pub(super) label: Arc<str>,
    pub(super) attempts: Option<u32>,
    pub(super) is_forced: bool,
    pub(super) has_max_hold_from_history: bool,
    /// Only for a spawned job: the number of the last failed run after which this replica has paused, or zero.
    pub(super) paused_after: Option<u64>,
}

/// Why a call does not run the work.
pub(super) enum Skip {
    Done(JobRun),
    Elsewhere(LockInfo),
    OutOfAttempts(Error),
    /// Only for a spawned job: the run with the number `after` has just failed.
    Pause {
        after: u64,
        time: Duration,
    },
}

impl Turn {
    /// The beginning and the end of the period.
    pub(super) fn bounds(&self) -> Option<[Millis; 2]> {
        self.occasion.as_ref()?.period().map(|[start, end, _]| [start, end])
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
        let (Some([start, end]), Some([other_start, other_end, _])) = (self.bounds(), run.period()) else {
            return self.occasion.is_some() && run.occasion == self.occasion;
        };
        // A machine that still has `day` starts at the scheduled time too, but records the period from midnight (rule N4).
        let has_started_on_schedule = self.period.as_ref().is_some_and(Period::is_schedule)
            && (other_start..other_end).contains(&start)
            && run.started.saturating_add(lead(end - start)) >= start;
        [start, end] == [other_start, other_end] || has_started_on_schedule
    }

    /// The success that makes this call needless. Warns if that success looks wrong.
    pub(super) fn done_in(&self, ledger: &Ledger) -> Option<JobRun> {
        let occasion = self.occasion.as_ref().filter(|_| !self.is_forced)?;
        let done = ledger.done(occasion).or_else(|| ledger.successes().find(|run| self.is_for(run)))?;
        if let Some([start, end, _]) = done.period() {
            if start > self.now().saturating_add(millis(USUAL_SKEW)) {
                self.report.skipped_for_the_future(done);
            } else if !self.has_periods_like(start, end) {
                self.report.skipped_for_another_period(done, Duration::from_millis(end.saturating_sub(start)));
            }
        }
        Some(done.public())
    }

    /// Whether this job's periods have about this length, either now or at that time. Days and months differ by less than a quarter.
    fn has_periods_like(&self, start: Millis, end: Millis) -> bool {
        let length = end.saturating_sub(start);
        let is_alike = |occasion: Option<&Occasion>| {
            occasion
                .and_then(Occasion::period)
                .is_some_and(|[start, end, _]| length.abs_diff(end - start) <= length / 4)
        };
        is_alike(self.occasion.as_ref())
            || is_alike(self.period.as_ref().and_then(|period| period.around(start).ok()).as_ref())
    }

    /// The runs that have used an attempt, newest first. An earlier entry of this call has not started the work.
    fn tried<'a>(&self, ledger: &'a Ledger) -> impl Iterator<Item = &'a Run> {
        ledger.runs().iter().filter(|run| self.is_for(run) && run.has_started() && run.attempt != self.id)
    }

    /// How many attempts are used (rule N5).
    pub(super) fn used(&self, ledger: &Ledger) -> u32 {
        let counts = self.tried(ledger).zip(0..).map(|(run, newer)| run.count.unwrap_or(1).saturating_add(newer));
        counts.max().unwrap_or(0)
    }

    /// Decides whether the work must be left out. Without the lock, a run that has no end may still succeed.
    pub(super) fn skip(&self, ledger: &Ledger, has_lock: bool) -> Option<Skip> {
        if let Some(done) = self.done_in(ledger) {
            return Some(Skip::Done(done));
        }
        let last = self.tried(ledger).next().filter(|_| !self.is_forced)?;
        let used = self.used(ledger);
        if self.attempts.is_some_and(|limit| used >= limit) {
            let is_certain = has_lock || self.tried(ledger).all(|run| run.state != RunState::Running);
            return is_certain.then(|| Skip::OutOfAttempts(self.out_of_attempts(used, last)));
        }
        // All replicas pause, or a short fault of the work would use up the attempts at once.
        self.paused_after.filter(|after| *after != last.number && last.state == RunState::Failed)?;
        let ended = last.started.saturating_add(last.duration.unwrap_or_default());
        let time = self.pause_after(used).checked_sub(Duration::from_millis(self.now().saturating_sub(ended)))?;
        Some(Skip::Pause { after: last.number, time })
    }

    pub(super) fn pause_after(&self, failures: u32) -> Duration {
        let length = self.bounds().map_or(Duration::MAX, |[start, end]| Duration::from_millis(end - start));
        let factor = PAUSE_FACTOR.saturating_pow(failures.saturating_sub(1));
        FIRST_PAUSE.min(length / 30).saturating_mul(factor).min(LONGEST_PAUSE).min(length / 4)
    }

    fn out_of_attempts(&self, used: u32, last: &Run) -> Error {
        let what = if self.period.is_some() { "period" } else { "id" };
        let state = if last.state == RunState::Running { RunState::NeverEnded } else { last.state };
        let message = format!(
            "the job has no attempt left for this {what} ({used} used; the last one, by {:?}: {state}); force it to run again",
            last.label.as_deref().unwrap_or_default()
        );
        self.book.store.in_context(Error::new(ErrorKind::OutOfAttempts, message), "begin", &self.book.name)
    }

    /// Reports why the work is left out, and returns what the caller gets.
    pub(super) fn outcome<T>(&self, skip: Skip) -> Result<JobOutcome<T>> {
        self.report.skipped(&skip);
        match skip {
            Skip::Done(run) => Ok(JobOutcome::AlreadyDone(run)),
            Skip::Elsewhere(info) => Ok(JobOutcome::RunningElsewhere(info)),
            Skip::OutOfAttempts(error) => Err(error),
            Skip::Pause { .. } => Err(Error::new(ErrorKind::Unavailable, "the job pauses after a failure")),
        }
    }
}
