//! [`JobCall`]: one call of a job, and its outcomes.

use super::notes::JobNotes;
use super::period::LONGEST_LEAD;
use super::report::Report;
use super::rules::{Counts, Rules, Target};
use super::timetable::{Facts, State, Timetable, Wait};
use crate::job_formats::ledger::{Ledger, Occasion, Run};
use crate::job_formats::orders::Orders;
use crate::job_formats::span::Span;
use crate::time::millis::{Millis, millis_at, time_at};
use crate::{Error, ErrorKind, JobGuard, JobOutcome, JobPause, JobRun, LockInfo, Moment, Result, RunState};
use std::time::Duration;

/// One call of a job, with checked settings. It starts the work at most once.
#[derive(Clone)]
pub(super) struct JobCall {
    pub(super) notes: JobNotes,
    pub(super) report: Report,
    pub(super) rules: Rules,
    pub(super) occasion: Option<Occasion>,
    pub(super) label: String,
    /// The shortest limit that the history may set. `None` if it sets no limit.
    pub(super) max_hold_from_history: Option<Duration>,
}

/// How one try to begin a run has ended.
pub(super) enum Try {
    /// The caller must [start](JobGuard::start) the guard.
    Begun(JobGuard),
    Skipped(Skip),
    Waiting(Wait),
    /// Nothing is decided, for example because the future was not polled, and has given its lock back.
    Again,
}

impl Try {
    /// The client's runtime may have begun the run while the caller was not polled.
    pub(super) fn unless_lost(self) -> Result<Self> {
        if let Self::Begun(guard) = &self {
            guard.check()?;
        }
        Ok(self)
    }
}

/// Why a call does not run the work.
pub(super) enum Skip {
    Done(JobRun),
    Elsewhere(LockInfo),
    OutOfAttempts(Error),
    Paused(Error),
}

impl JobCall {
    pub(super) fn span(&self) -> Option<Span> {
        self.occasion.as_ref()?.span()
    }

    pub(super) fn next_span(&self) -> Option<Span> {
        self.occasion.as_ref()?.next_span()
    }

    pub(super) fn target(&self) -> Target<'_> {
        Target::of(self.occasion.as_ref())
    }

    pub(super) fn now(&self) -> Millis {
        millis_at(self.notes.store.clock.wall())
    }

    /// When the wall clock will show this time, or now if it has passed.
    pub(super) fn moment_at(&self, time: Millis) -> Moment {
        let clock = &self.notes.store.clock;
        // A test may advance its clock at any time. In this order, that only makes the moment earlier.
        clock.now() + time_at(time).duration_since(clock.wall()).unwrap_or_default()
    }

    /// Lets an early caller wait for its period.
    pub(super) async fn wait_for_period(&self) {
        let Some(period) = self.span() else { return };
        let clock = &self.notes.store.clock;
        let left = time_at(period.start).duration_since(clock.wall()).unwrap_or_default();
        if left <= LONGEST_LEAD {
            clock.sleep(left).await;
        }
    }

    /// The timetable for notes that were read without the lock.
    pub(super) fn timetable<'a>(&'a self, ledger: &'a Ledger, orders: &'a Orders) -> Timetable<'a> {
        Timetable { facts: Facts { ledger, orders, now: self.now(), may_be_running: true }, rules: &self.rules }
    }

    /// Whether a run does this call's work, if it succeeds.
    pub(super) fn is_served_by(&self, run: &Run) -> bool {
        self.rules.counts(run, self.target()).is_some()
    }

    /// How the try ends in this state. `None` if the call goes on.
    pub(super) fn end_in(&self, state: &State<'_>) -> Option<Try> {
        match state {
            State::Due(_) | State::Running(_) => None,
            State::Done(run) => Some(Try::Skipped(Skip::Done(self.checked(run)))),
            State::Paused(pause) => Some(Try::Skipped(Skip::Paused(self.paused(pause)))),
            State::OutOfAttempts { used, last } => {
                Some(Try::Skipped(Skip::OutOfAttempts(self.out_of_attempts(*used, last))))
            }
            State::Waiting(wait) => Some(Try::Waiting(*wait)),
        }
    }

    /// The success that makes this call needless. No order changes that.
    pub(super) fn done_in(&self, ledger: &Ledger) -> Option<JobRun> {
        match self.timetable(ledger, &Orders::default()).decide(self.target()) {
            State::Done(run) => Some(self.checked(run)),
            _ => None,
        }
    }

    /// Warns if the success that counts for this call looks wrong.
    fn checked(&self, done: &Run) -> JobRun {
        if let Some(period) = done.span() {
            if !done.is_plausible(self.now()) {
                self.report.skipped_for_the_future(done);
            } else if !self.has_periods_like(period) {
                self.report.skipped_for_another_period(done, period.duration());
            } else if let Some(Counts::AsNearest | Counts::AsSameLocalTime) = self.rules.counts(done, self.target()) {
                self.report.skipped_for_another_schedule(done);
            }
        }
        done.public()
    }

    /// Whether this job's periods have about this length, either now or at that time. Days and months differ by less
    /// than a quarter.
    fn has_periods_like(&self, other: Span) -> bool {
        let is_alike = |own: Span| own.length().abs_diff(other.length()) <= other.length() / 4;
        self.span().is_some_and(is_alike)
            || self.rules.period.as_ref().is_some_and(|period| period.span_at(other.start).is_ok_and(is_alike))
    }

    fn out_of_attempts(&self, used: u32, last: &Run) -> Error {
        let what = if self.span().is_some() { "period" } else { "id" };
        let state = if last.state == RunState::Running { RunState::NeverEnded } else { last.state };
        let why = match used {
            super::attempts::ALL_ATTEMPTS => "a failed run may have done its work".to_owned(),
            _ => format!("{used} used"),
        };
        // An old run has lost its label, and the archive does not know how it has ended.
        let last =
            last.label.as_ref().map(|label| format!("; the last one, by {label:?}: {state}")).unwrap_or_default();
        let message =
            format!("the job has no attempt left for this {what} ({why}{last}); retry or force it to run again");
        self.notes.store.in_context(Error::new(ErrorKind::OutOfAttempts, message), "begin", &self.notes.name)
    }

    fn paused(&self, pause: &JobPause) -> Error {
        let until = pause.until.map(|until| format!(" until {}", super::report::rfc3339(millis_at(until))));
        let reason = pause.reason.as_ref().map(|reason| format!(" because of {reason:?}"));
        let details = until.unwrap_or_default() + &reason.unwrap_or_default();
        let message = format!("the job was paused by {:?}{details}; resume or force it to run", pause.by);
        self.notes.store.in_context(Error::new(ErrorKind::Paused, message), "begin", &self.notes.name)
    }

    /// Reports why the work is left out, and returns what the caller gets.
    pub(super) fn outcome<T>(&self, skip: Skip) -> Result<JobOutcome<T>> {
        self.report.skipped(&skip);
        match skip {
            Skip::Done(run) => Ok(JobOutcome::AlreadyDone(run)),
            Skip::Elsewhere(info) => Ok(JobOutcome::RunningElsewhere(info)),
            Skip::OutOfAttempts(error) | Skip::Paused(error) => Err(error),
        }
    }
}
