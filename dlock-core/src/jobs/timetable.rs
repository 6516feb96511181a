//! Which times of a job are due, done or missed, also after a change of its schedule (rules N4 and N6). It does no I/O.

use super::period::{Period, lead};
use crate::types::ledger::{Ledger, Millis, Run, millis_at, time_at};
use crate::types::orders::{Orders, Plan};
use crate::{JobHistory, LockKey, Result, RunState};
use std::time::SystemTime;

/// A time without a run is missed after the length of its period, but within these bounds.
const PATIENCE: [Millis; 2] = [5_000, 60_000];

/// One period of a job.
#[derive(Clone, Copy)]
pub(super) struct Slot<'a> {
    period: &'a Period,
    pub(super) start: Millis,
    pub(super) end: Millis,
    /// Whether the work is meant to run at `start`, and not at just any time of the period.
    is_punctual: bool,
}

impl<'a> Slot<'a> {
    pub(super) fn new(period: &'a Period, [start, end]: [Millis; 2], is_punctual: bool) -> Self {
        Self { period, start, end, is_punctual }
    }

    fn around(period: &'a Period, time: Millis) -> Result<Self> {
        period.bounds_around(time).map(|bounds| Self::new(period, bounds, true))
    }

    /// Whether a run is for this period, perhaps under another schedule.
    pub(super) fn has(&self, run: &Run) -> bool {
        self.has_in_time(run) || self.is_nearest_to(run)
    }

    /// Whether the run's period contains this one's beginning, and the run has not started before that.
    pub(super) fn has_in_time(&self, run: &Run) -> bool {
        let Some([start, end, _]) = run.period() else { return false };
        let has_started_in_time = run.started.saturating_add(lead(self.end - self.start)) >= self.start;
        [start, end] == [self.start, self.end] || (start..end).contains(&self.start) && has_started_in_time
    }

    /// Whether this is the nearest scheduled time to that of a run under another schedule. A tie goes to the later time, or two
    /// schedules that run side by side would both run.
    fn is_nearest_to(&self, run: &Run) -> bool {
        let Some([start, end, _]) = run.period() else { return false };
        if start > self.start {
            return end >= self.end && self.is_nearer_to_start(start);
        }
        let is_second_half = |before: Self| start > before.start && !before.is_nearer_to_start(start);
        self.is_punctual
            && end > self.start
            && Self::around(self.period, self.start.saturating_sub(1)).is_ok_and(is_second_half)
    }

    fn is_nearer_to_start(&self, time: Millis) -> bool {
        time.saturating_sub(self.start) < self.end.saturating_sub(time)
    }

    fn is_done_in(&self, ledger: &Ledger) -> bool {
        ledger.successes().any(|run| self.has(run) || run.period().is_some_and(|[start, ..]| start >= self.start))
    }
}

/// The plan of a replica that has `period` since `since`. With `once_per`, that is zero: the present period is due.
pub(super) fn plan(period: &Period, since: Millis, ledger: &Ledger, orders: &Orders, now: Millis) -> Result<Plan> {
    let present = Slot::around(period, now)?;
    let unfinished = |run: &Run| run.period().filter(|_| ledger.done_for(run).is_none()).map(|[start, ..]| start);
    // The time at which the earlier schedule would have run next.
    let owed = match (orders.plan.as_ref(), run_since_plan(ledger, orders, now)) {
        (_, Some(run)) => unfinished(run).or(run.period().map(|[_, end, _]| end)),
        (plan, None) => plan.filter(|plan| plan.times.is_some()).map(|plan| plan.first),
    };
    let due = if since <= present.start { Some(present.start) } else { owed };
    let due = due.filter(|due| present.is_nearer_to_start(*due) && !present.is_done_in(ledger));
    let expected = Outlook::of(ledger, orders, now).and_then(|outlook| outlook.expected(orders));
    Ok(Plan {
        since: now,
        after: ledger.last_number(),
        times: Some(period.to_text(now)),
        first: due.map_or(present.end, |due| due.max(present.start)),
        dropped: expected.filter(|time| *time <= now && due.is_none()),
    })
}

/// The run for the latest period, unless a replica has announced a plan since then.
fn run_since_plan<'a>(ledger: &'a Ledger, orders: &Orders, now: Millis) -> Option<&'a Run> {
    ledger.latest_period(now).filter(|run| orders.plan.as_ref().is_none_or(|plan| run.number > plan.after))
}

/// What the store knows of a job's coming times.
struct Outlook {
    /// `None` if no schedule is stored, or if this client can't read it.
    period: Option<Period>,
    /// The first time for which no run has begun.
    next: Millis,
    is_punctual: bool,
}

impl Outlook {
    fn of(ledger: &Ledger, orders: &Orders, now: Millis) -> Option<Self> {
        let by_run = run_since_plan(ledger, orders, now).and_then(|run| {
            let period = run.times.as_deref().and_then(Period::from_text);
            let is_punctual = period.as_ref().is_some_and(Period::is_schedule);
            Some(Self { period, next: run.period()?[1], is_punctual })
        });
        let Some(plan) = orders.active_plan() else { return by_run };
        let period = plan.times.as_deref().and_then(Period::from_text);
        let after_last_run = period.as_ref().zip(ledger.latest_period(now)).and_then(|(period, run)| {
            let next = Slot::around(period, period.bounds_around(run.period()?[0]).ok()?[1]).ok()?;
            Some(if next.has(run) && next.is_done_in(ledger) { next.end } else { next.start })
        });
        // While two schedules run side by side, either replica may be the one that stays.
        let next = plan.first.max(after_last_run.max(by_run.map(|outlook| outlook.next)).unwrap_or_default());
        Some(Self { period, next, is_punctual: true })
    }

    /// The first time at which a run must begin.
    fn expected(&self, orders: &Orders) -> Option<Millis> {
        self.outside_pauses(self.next, orders).filter(|_| self.is_punctual)
    }

    /// The first scheduled time from `time` on that no pause covers.
    fn outside_pauses(&self, mut time: Millis, orders: &Orders) -> Option<Millis> {
        while let Some([_, until]) = orders.pauses().find(|[since, until]| (*since..*until).contains(&time)) {
            time = self.time_after(until - 1).filter(|_| until != Millis::MAX)?;
        }
        Some(time)
    }

    fn time_after(&self, time: Millis) -> Option<Millis> {
        Some(self.period.as_ref()?.bounds_around(time).ok()?[1])
    }

    fn is_missed(&self, time: Millis, now: Millis) -> bool {
        let length = self.time_after(time).map_or(Millis::MAX, |next| next - time);
        now >= time.saturating_add(length.clamp(PATIENCE[0], PATIENCE[1]))
    }

    /// The end of the first period in which a run was due after the last success, if a pause or a longer period has delayed it.
    fn overdue_not_before(&self, ledger: &Ledger, orders: &Orders) -> Option<Millis> {
        let [start, end, _] = ledger.successes().filter_map(Run::period).max()?;
        let due = self.outside_pauses(end, orders)?;
        let is_changed =
            orders.active_plan().is_some() && self.period.as_ref()?.bounds_around(start).ok()? != [start, end];
        self.time_after(if is_changed { self.time_after(due - 1)? } else { due }).filter(|_| is_changed || due != end)
    }
}

/// `is_held` says whether the holder of the newest run still has the lock.
pub(super) fn history(key: LockKey, ledger: &Ledger, orders: &Orders, is_held: bool, wall: SystemTime) -> JobHistory {
    let now = millis_at(wall);
    let mut history = ledger.history(key, is_held, wall);
    history.pause = orders.pause_at(now);
    let outlook = Outlook::of(ledger, orders, now);
    if let Some(outlook) = &outlook {
        let next = Some(outlook.next).filter(|next| *next > now).or_else(|| outlook.time_after(now));
        history.next_at = next.and_then(|next| outlook.outside_pauses(next, orders)).map(time_at);
        let dropped = orders.active_plan().filter(|_| run_since_plan(ledger, orders, now).is_none());
        let missed = outlook.expected(orders).filter(|time| outlook.is_missed(*time, now));
        history.missed_at = dropped.and_then(|plan| plan.dropped).or(missed).map(time_at);
        let delayed = outlook.overdue_not_before(ledger, orders).map(time_at);
        history.overdue_at = history.overdue_at.map(|at| delayed.map_or(at, |delayed| at.max(delayed)));
    }
    let is_removed = outlook.is_none() && orders.plan.is_some() && ledger.latest_period(now).is_some();
    if history.pause.is_some() || is_removed {
        history.missed_at = None;
        history.overdue_at = None;
    }
    history
}

/// Whether a time has come, or an id has been tried, that has no success. With `id`, only that id counts.
pub(super) fn has_open_work(ledger: &Ledger, orders: &Orders, id: Option<&str>, now: Millis) -> bool {
    let is_open = |run: &Run| {
        run.state != RunState::Succeeded
            && run.occasion.is_some()
            && id.is_none_or(|id| run.id() == Some(id))
            && ledger.done_for(run).is_none()
    };
    ledger.runs().iter().any(is_open)
        || id.is_none() && Outlook::of(ledger, orders, now).is_some_and(|outlook| outlook.next <= now)
}
