//! [`Timetable`]: decides what is due, what comes next, and what is missed. It does no I/O.

use super::attempts;
use super::plan;
use super::rules::{Replica, Rules, Target};
use crate::job_formats::ledger::{Ledger, Run};
use crate::job_formats::orders::Orders;
use crate::job_formats::span::Span;
use crate::time::millis::Millis;
use crate::{JobPause, RunState};
use std::time::Duration;

/// A time without a run is missed after the length of its period, but within these bounds.
const SHORTEST_PATIENCE: Millis = 5_000;
const LONGEST_PATIENCE: Millis = 60_000;

/// What the store says about a job at one time.
#[derive(Clone, Copy)]
pub(super) struct Facts<'a> {
    pub(super) ledger: &'a Ledger,
    pub(super) orders: &'a Orders,
    pub(super) now: Millis,
    /// Whether a run without an end may still hold the lock. Otherwise, it has crashed.
    pub(super) may_be_running: bool,
}

/// The facts, as a caller with these rules reads them.
#[derive(Clone, Copy)]
pub(super) struct Timetable<'a> {
    pub(super) facts: Facts<'a>,
    pub(super) rules: &'a Rules,
}

/// Whether the work may start now, or why not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum State<'a> {
    /// The work may start within this span.
    Due(Span),
    /// This run may still do the work, so the caller stands by.
    Running(&'a Run),
    Done(&'a Run),
    Paused(JobPause),
    OutOfAttempts {
        used: u32,
        last: &'a Run,
    },
    Waiting(Wait),
}

/// The reasons that only a spawned job has for not starting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// The job did not have this schedule at the scheduled time, or was forgotten since.
    NotBefore(Millis),
    /// A pause has covered the scheduled time, or the run was broken during a pause.
    Covered,
    /// No run has started within [`Replica::late`].
    TooLate,
    /// The run with the number `after` has just failed, or was one interruption too many.
    Backoff { after: u64, time: Duration, is_brake: bool },
}

/// A scheduled time that needs a run.
#[derive(Clone, Copy)]
pub(super) struct DueTime {
    pub(super) period: Span,
    /// The period's start, or the time of the earlier schedule that this period makes up for.
    pub(super) at: Millis,
}

impl<'a> Timetable<'a> {
    /// Decides whether the work for `target` is due. Callers, `retry` and the status go by this answer. For the other
    /// times, [`first_unpaused`](Self::first_unpaused) applies the same `success`, `due_from`, `covering_pause` and
    /// `attempts`.
    pub(super) fn decide(&self, target: Target<'_>) -> State<'a> {
        if self.rules.is_forced {
            return State::Due(target.span());
        }
        match (self.decide_as_if_resumed(target), self.facts.orders.pause_at(self.facts.now)) {
            (State::Done(run), _) => State::Done(run),
            (_, Some(pause)) => State::Paused(pause),
            (state, None) => state,
        }
    }

    /// The rest of [`decide`](Self::decide). The first rule that applies gives the answer.
    pub(super) fn decide_as_if_resumed(&self, target: Target<'_>) -> State<'a> {
        if let Some(success) = self.success(target) {
            return State::Done(success);
        }
        let window = match self.start_window(target) {
            Ok(window) => window,
            Err(wait) => return State::Waiting(wait),
        };
        let attempts = self.attempts(target);
        let Some(&last) = attempts.first() else { return State::Due(window) };
        if self.was_broken_in_pause(last) {
            return State::Waiting(Wait::Covered);
        }
        if last.state == RunState::Running && self.facts.may_be_running {
            return State::Running(last);
        }
        let used = self.rules.allowance.used(&attempts);
        if self.rules.allowance.is_used_up_by(used) {
            return State::OutOfAttempts { used, last };
        }
        match self.backoff(&attempts, target.span()) {
            Some(backoff) => State::Waiting(backoff),
            None => State::Due(window),
        }
    }

    /// The success that has done the work (rules N3 and N4).
    pub(super) fn success(&self, target: Target<'_>) -> Option<&'a Run> {
        let successes = || self.facts.ledger.successes();
        let exact = successes().find(|run| target.has(run));
        exact.or_else(|| successes().find(|run| self.rules.counts(run, target).is_some()))
    }

    /// The attempts since the last retry, newest first.
    pub(super) fn attempts(&self, target: Target<'_>) -> Vec<&'a Run> {
        self.attempts_after(self.facts.orders.new_attempts(target.id()).map_or(0, |retry| retry.after), target)
    }

    /// The attempts after the run with this number.
    fn attempts_after(&self, after: u64, target: Target<'_>) -> Vec<&'a Run> {
        let mut runs = self.facts.ledger.runs_with_archived();
        runs.retain(|run| run.number > after && self.rules.is_attempt(run, target));
        runs
    }

    /// When the work may start (rule N6). Only a spawned job has limits, because any other caller was started on
    /// purpose.
    fn start_window(&self, target: Target<'_>) -> Result<Span, Wait> {
        let Facts { ledger, now, .. } = self.facts;
        let whole = target.span();
        let Some(replica) = &self.rules.replica else { return Ok(whole) };
        if self.is_retried(target) {
            return Ok(whole);
        }
        let has_begun = self.begun_run(target).is_some();
        if !has_begun && replica.seen.is_forgotten_in(ledger) {
            return Err(Wait::NotBefore(whole.end));
        }
        let Target::Time(period) = target else { return Ok(whole) };
        let at = match self.due_from(period, replica) {
            at if at < period.end && at <= now => at,
            _ if has_begun => period.start,
            at => return Err(Wait::NotBefore(at.min(period.end))),
        };
        if self.covering_pause(at).is_some() {
            return Err(Wait::Covered);
        }
        match replica.late {
            _ if has_begun => Ok(period),
            Some(late) if now - at >= late => Err(Wait::TooLate),
            Some(late) => Ok(Span { start: at, end: period.end.min(at.saturating_add(late)) }),
            None => Ok(Span { start: at, end: period.end }),
        }
    }

    /// From when a period is due. That is its end or later if it never is.
    fn due_from(&self, period: Span, replica: &Replica) -> Millis {
        let orders = self.facts.orders;
        // Only a paused time of the earlier schedule holds `once_per` back.
        if replica.since <= period.start || replica.starts_at_once && orders.pauses().next().is_none() {
            return period.start;
        }
        match orders.active_plan() {
            Some(plan) if plan.times == self.rules.times => plan.first.max(period.start),
            _ => plan::taking_over(self, period).first,
        }
    }

    fn begun_run(&self, target: Target<'_>) -> Option<&'a Run> {
        self.facts.ledger.runs().iter().find(|run| run.has_started() && target.has(run))
    }

    /// Whether an operator has asked for a retry since the scheduled time, which no run for another time has used.
    fn is_retried(&self, target: Target<'_>) -> bool {
        let Facts { ledger, orders, .. } = self.facts;
        let Some(retry) = orders.new_attempts(target.id()) else { return false };
        let has_used_it = |run: &Run| run.number > retry.after && run.has_started() && run.span().is_some();
        let first_user = ledger.runs().iter().rfind(|run| has_used_it(run));
        retry.at >= target.span().start
            && retry.after >= ledger.last_forgotten()
            && first_user.is_none_or(|run| target.has(run))
    }

    fn covering_pause(&self, time: Millis) -> Option<Span> {
        self.facts.orders.pauses().find(|pause| pause.contains(time))
    }

    /// Whether an operator has stopped this run of a spawned job with `pause` and `break`. For a run that has recorded
    /// no end, `resume` or a paused replica has marked its start as paused.
    fn was_broken_in_pause(&self, run: &Run) -> bool {
        if self.rules.replica.is_none() || run.span().is_none() {
            return false;
        }
        let is_paused = |time| self.covering_pause(time).is_some();
        match run.state {
            RunState::Running => is_paused(run.started),
            _ => run.has_lost_its_lock() && (is_paused(run.started) || is_paused(run.ended())),
        }
    }

    /// All replicas wait after a failure, or a short fault of the work would use up the attempts at once.
    fn backoff(&self, attempts: &[&Run], period: Span) -> Option<Wait> {
        let last = attempts.first()?;
        if self.rules.replica?.waited_after == Some(last.number) {
            return None;
        }
        let allowance = self.rules.allowance;
        let is_brake = allowance.excuses_interruptions() && !last.is_failure();
        let until = if is_brake {
            attempts::end_of_brake(last, attempts::tally(attempts))?
        } else if last.state == RunState::Failed {
            allowance.end_of_backoff(last, allowance.used(attempts), period)
        } else {
            return None;
        };
        // The clock of the run's machine may be ahead.
        let time = Duration::from_millis(until.checked_sub(self.facts.now.max(last.ended()))?);
        Some(Wait::Backoff { after: last.number, time, is_brake })
    }

    /// The next time at which a run will start.
    pub(super) fn next_at(&self) -> Option<Millis> {
        let from = self.after_last_run().max(self.facts.now + 1);
        Some(self.first_unpaused(from, Self::settling_run)?.at)
    }

    /// Like [`next_at`](Self::next_at), but a pause may cover that time.
    pub(super) fn next_as_if_resumed(&self) -> Option<Millis> {
        let from = self.after_last_run().max(self.facts.now + 1);
        Some(self.first_due(from, Self::settling_run)?.at)
    }

    /// The first time since the last run at which a run should have started.
    pub(super) fn missed_at(&self) -> Option<Millis> {
        self.missed_since(0)
    }

    /// Like [`missed_at`](Self::missed_at), but only for the times from `since` on.
    pub(super) fn missed_since(&self, since: Millis) -> Option<Millis> {
        let due = self.first_unpaused(self.after_last_run().max(since), Self::settling_run)?;
        let patience = due.period.length().clamp(SHORTEST_PATIENCE, LONGEST_PATIENCE);
        if self.facts.now >= due.at.saturating_add(patience) { Some(due.at) } else { None }
    }

    /// The end of the first period from this time on that needs a success.
    pub(super) fn overdue_at(&self, from: Millis) -> Option<Millis> {
        let period = self.first_unpaused(from, Self::success)?.period;
        if period.has_end() { Some(period.end) } else { None }
    }

    fn after_last_run(&self) -> Millis {
        self.facts.ledger.latest_period(self.facts.now).and_then(Run::span).map_or(0, |period| period.start + 1)
    }

    /// The run because of which a time needs no first start.
    fn settling_run(&self, target: Target<'_>) -> Option<&'a Run> {
        if let Some(run) = self.begun_run(target).or_else(|| self.success(target)) {
            return Some(run);
        }
        let attempts = match self.facts.orders.new_attempts(target.id()) {
            Some(retry) if retry.at < target.span().end => self.attempts_after(retry.after, target),
            // A later retry does not turn a time that was given up into a missed one.
            _ => self.attempts_after(0, target),
        };
        let allowance = self.rules.allowance;
        if allowance.is_used_up_by(allowance.used(&attempts)) { attempts.first().copied() } else { None }
    }

    /// Like [`first_due`](Self::first_due), but leaves out the times that a pause covers.
    fn first_unpaused(&self, mut from: Millis, settled_by: SettledBy<'a>) -> Option<DueTime> {
        loop {
            let due = self.first_due(from, settled_by)?;
            match self.covering_pause(due.at) {
                Some(pause) => from = pause.end.max(due.period.end),
                None => return Some(due),
            }
        }
    }

    /// The first time from `from` on that is due, and that no run has settled.
    fn first_due(&self, from: Millis, settled_by: SettledBy<'a>) -> Option<DueTime> {
        let replica = self.rules.replica.unwrap_or_default();
        let mut time = match self.facts.orders.active_plan() {
            Some(plan) if from == 0 => plan.first,
            _ => from,
        };
        while time != Millis::MAX {
            let period = self.rules.period.as_ref()?.span_at(time).ok()?;
            let at = self.due_from(period, &replica);
            // A period may last a millisecond, so each step leaves out all periods for which the same reason holds.
            let reason_ends = if at < from || at >= period.end {
                at
            } else if let Some(run) = settled_by(self, Target::Time(period))
                && run.is_plausible(self.facts.now)
            {
                run.started.min(run.span()?.end)
            } else {
                return Some(DueTime { period, at });
            };
            time = period.end.max(reason_ends).max(time + 1);
        }
        None
    }
}

type SettledBy<'a> = fn(&Timetable<'a>, Target<'_>) -> Option<&'a Run>;

#[cfg(test)]
#[cfg(feature = "calendar")]
mod tests;
