//! [`Outlook`]: asks the timetable for a client that knows a job's schedule only from the store. It does no I/O.

use super::attempts::Allowance;
use super::crontab::is_line_key;
use super::period::Period;
use super::rules::{Replica, Rules, Target};
use super::timetable::{Facts, State, Timetable, Wait};
use crate::job_formats::job_run::{JobState, JobStatus};
use crate::job_formats::ledger::Run;
use crate::job_formats::orders::Plan;
use crate::job_formats::span::Span;
use crate::time::millis::{Millis, time_at};
use crate::{JobHistory, LockKey, RunState};

/// The store knows up to two schedules of a job: that of its plan, and that of its last run. If they differ, the
/// replicas of either may have left. So the newer one is in force until it misses a time, and a time is missed only if
/// both have missed one.
pub(super) struct Outlook<'a> {
    facts: Facts<'a>,
    in_force: Rules,
    other: Option<Rules>,
}

impl<'a> Outlook<'a> {
    /// `None` if the job has no period, or is retired.
    pub(super) fn of(facts: Facts<'a>, allowance: Allowance) -> Option<Self> {
        let only = |in_force| Some(Self { facts, in_force, other: None });
        let Some(plan) = facts.orders.active_plan() else {
            return only(rules_of_run(facts.run_since_plan()?, allowance));
        };
        let of_plan = rules_of_plan(plan, facts, allowance);
        let of_run = match facts.ledger.latest_period(facts.now) {
            Some(run) if !has_schedule(run, &of_plan) => rules_of_run(run, allowance),
            _ => return only(of_plan),
        };
        // A replica had the plan's schedule at `plan.since`, so only a later time shows that it has left.
        let has_missed = |rules, since| Timetable { facts, rules }.missed_since(since).is_some();
        if !has_missed(&of_run, 0) && (facts.run_since_plan().is_some() || has_missed(&of_plan, plan.since)) {
            Some(Self { facts, in_force: of_run, other: Some(of_plan) })
        } else {
            Some(Self { facts, in_force: of_plan, other: Some(of_run) })
        }
    }

    /// For a client that does not know the job's attempts either. The store has no limit, so this assumes that explicit
    /// ones are used up.
    pub(super) fn for_operator(facts: Facts<'a>) -> Option<Self> {
        // A success does not record how its attempts were counted.
        let allowance =
            match facts.ledger.runs().iter().find(|run| run.has_started() && run.state != RunState::Succeeded) {
                Some(Run { count: Some(used), .. }) => Allowance::Starts(*used),
                _ if facts.orders.active_plan().is_none() => Allowance::Unlimited,
                _ if is_line_key(&facts.orders.job) => Allowance::OF_CRONTAB,
                _ => Allowance::OF_SCHEDULE,
            };
        Self::of(facts, allowance)
    }

    pub(super) fn timetable(&self) -> Timetable<'_> {
        Timetable { facts: self.facts, rules: &self.in_force }
    }

    /// The present period, and its state apart from a pause that is in force.
    pub(super) fn present(&self) -> Option<(Span, State<'_>)> {
        present(self.timetable())
    }

    fn is_spawned(&self) -> bool {
        self.facts.orders.active_plan().is_some()
    }

    pub(super) fn missed_at(&self) -> Option<Millis> {
        // A caller of `day` that is not spawned comes at any time of the day.
        if !self.is_spawned() && !self.in_force.period.as_ref()?.is_schedule() {
            return None;
        }
        let is_other_on_time =
            self.other.as_ref().is_some_and(|rules| Timetable { facts: self.facts, rules }.missed_at().is_none());
        if is_other_on_time { self.dropped() } else { self.dropped().or_else(|| self.timetable().missed_at()) }
    }

    /// The missed time of the earlier schedule. It counts until the next run, unless the period of the last run
    /// contains it.
    fn dropped(&self) -> Option<Millis> {
        let plan = self.facts.orders.active_plan()?;
        let time = plan.dropped?;
        let clears_it = |run: &Run| run.span().is_some_and(|period| run.number > plan.after || period.contains(time));
        let last_run = self.facts.ledger.runs().iter().find(|run| run.has_started() && run.span().is_some());
        if last_run.is_some_and(clears_it) { None } else { Some(time) }
    }

    /// The end of the first period that was due after the last success, under either schedule.
    fn overdue_at(&self) -> Option<Millis> {
        let Facts { ledger, orders, now, .. } = self.facts;
        let last_success = ledger.successes().filter(|run| run.is_plausible(now)).filter_map(Run::span).max();
        let mut from = last_success.map(|period| period.start + 1);
        if let Some(plan) = orders.active_plan()
            && !self.was_failing_at(plan)
        {
            from = from.max(Some(plan.first));
        }
        let from = from?;
        let under = |rules: &Rules| {
            let all_times_due = Rules { replica: Some(Replica::default()), ..rules.clone() };
            Timetable { facts: self.facts, rules: &all_times_due }.overdue_at(from)
        };
        under(&self.in_force).max(self.other.as_ref().and_then(under))
    }

    /// A new plan does not end the alarm of a job that keeps failing.
    fn was_failing_at(&self, plan: &Plan) -> bool {
        let mut earlier = self.facts.ledger.runs().iter().filter(|run| run.number <= plan.after && run.has_started());
        let Some(last) = earlier.next() else { return false };
        last.state != RunState::Succeeded && last.next_span().is_some_and(|next| plan.since < next.end)
    }

    /// Whether the replicas read their orders before their next time. Those of a new job don't, except in a crontab.
    fn is_polled(&self) -> bool {
        let Some(plan) = self.facts.orders.active_plan() else { return false };
        plan.after != 0 || plan.first <= self.facts.now || is_line_key(&self.facts.orders.job)
    }

    /// Whether a retry makes the present time due.
    fn can_retry(&self) -> bool {
        match self.present() {
            None | Some((_, State::Done(_))) => false,
            Some((_, State::Waiting(Wait::NotBefore(_)))) => {
                let other = self.other.as_ref().and_then(|rules| present(Timetable { facts: self.facts, rules }));
                self.is_polled() && !matches!(other, Some((_, State::Done(_))))
            }
            Some(_) => true,
        }
    }

    fn status(&self) -> JobStatus {
        let Some((period, state)) = self.present() else { return JobStatus::default() };
        let state = match state {
            State::Done(_) => JobState::Done,
            State::OutOfAttempts { used, .. } => JobState::OutOfAttempts(used),
            State::Waiting(Wait::NotBefore(_)) => JobState::NotDue,
            State::Waiting(Wait::Covered) if self.is_spawned() => JobState::Covered,
            State::Waiting(Wait::Backoff { time, .. }) if self.is_spawned() => {
                JobState::Backoff(time_at(self.facts.now) + time)
            }
            _ if self.timetable().attempts(Target::Time(period)).is_empty() => JobState::Due,
            _ => JobState::Unfinished,
        };
        let scheduled_at = if period.start > 0 && period.has_end() { Some(time_at(period.start)) } else { None };
        JobStatus { state, scheduled_at, is_polled: self.is_polled() }
    }
}

impl<'a> Facts<'a> {
    /// The run for the latest period, unless a replica has announced a plan since then.
    pub(super) fn run_since_plan(&self) -> Option<&'a Run> {
        let run = self.ledger.latest_period(self.now)?;
        match &self.orders.plan {
            Some(plan) if run.number <= plan.after => None,
            _ => Some(run),
        }
    }
}

fn present(timetable: Timetable<'_>) -> Option<(Span, State<'_>)> {
    let period = timetable.rules.period.as_ref()?.span_at(timetable.facts.now).ok()?;
    Some((period, timetable.decide_as_if_resumed(Target::Time(period))))
}

/// A stored run may have no schedule, and then its period must show it.
pub(super) fn has_schedule(run: &Run, rules: &Rules) -> bool {
    match (&run.times, run.span(), &rules.period) {
        (None, Some(own), Some(period)) => period.span_at(own.start).is_ok_and(|span| span == own),
        (times, ..) => *times == rules.times,
    }
}

/// The rules of a replica for which only the plan says what is due.
fn rules_of_plan(plan: &Plan, facts: Facts<'_>, allowance: Allowance) -> Rules {
    let known_times = || facts.run_since_plan().map_or_else(|| vec![plan.first], times_of);
    let period = plan.times.as_deref().and_then(Period::from_text).unwrap_or_else(|| Period::of_times(known_times()));
    let replica = Replica { since: Millis::MAX, ..Replica::default() };
    Rules { period: Some(period), times: plan.times.clone(), allowance, replica: Some(replica), ..Rules::default() }
}

/// The rules of a replica that has always had the schedule of this run.
fn rules_of_run(run: &Run, allowance: Allowance) -> Rules {
    let period = run.times.as_deref().and_then(Period::from_text).unwrap_or_else(|| Period::of_times(times_of(run)));
    let replica = Replica::default();
    Rules { period: Some(period), times: run.times.clone(), allowance, replica: Some(replica), ..Rules::default() }
}

fn times_of(run: &Run) -> Vec<Millis> {
    [run.span(), run.next_span()].into_iter().flatten().flat_map(|span| [span.start, span.end]).collect()
}

pub(super) fn history(key: LockKey, facts: Facts<'_>) -> JobHistory {
    let Facts { ledger, orders, now, may_be_running } = facts;
    let mut history = ledger.history(key, may_be_running, time_at(now));
    history.pause = orders.pause_at(now);
    if let Some(outlook) = Outlook::for_operator(facts) {
        history.status = outlook.status();
        history.schedule = outlook.in_force.times.clone();
        history.next_at = outlook.timetable().next_at().map(time_at);
        history.missed_at = outlook.missed_at().map(time_at);
        // The runs alone give the earliest time. Pauses and a new schedule can only delay it.
        if history.overdue_at.is_some() {
            history.overdue_at = history.overdue_at.max(outlook.overdue_at().map(time_at));
        }
    } else if orders.owed_by_retired().is_some() || orders.plan.is_some() && ledger.latest_period(now).is_some() {
        history.status.state = JobState::Retired;
    }
    if history.pause.is_some() || history.status.state == JobState::Retired {
        history.missed_at = None;
        history.overdue_at = None;
    }
    history
}

/// Whether a retry makes work due: the present time, or an id that was tried without success. With `id`, only that id
/// counts.
pub(super) fn can_retry(facts: Facts<'_>, id: Option<&str>) -> bool {
    let any_caller = Timetable { facts, rules: &Rules::default() };
    let mut tried_ids = facts.ledger.runs().iter().chain(&facts.ledger.archived_attempts).filter_map(Run::id);
    let is_open = |tried: &str| any_caller.success(Target::Id(tried)).is_none();
    match id {
        Some(id) => tried_ids.any(|tried| tried == id) && is_open(id),
        None => tried_ids.any(is_open) || Outlook::for_operator(facts).is_some_and(|outlook| outlook.can_retry()),
    }
}
