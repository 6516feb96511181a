//! What a replica's schedule takes over from the stored one (rule N6). It does no I/O.

use super::outlook::{Outlook, has_schedule};
use super::rules::Target;
use super::timetable::{Facts, State, Timetable, Wait};
use crate::job_formats::ledger::Run;
use crate::job_formats::orders::Plan;
use crate::job_formats::span::Span;
use crate::time::millis::Millis;

/// A retired job that returns within this time still owes its time. A later one is a new job.
const SOON: Millis = 3_600_000;
/// For this long, the replicas that still do the work leave another's plan alone, because a rollout may be replacing
/// them.
const LONGEST_ROLLOUT: Millis = 24 * 3_600_000;

/// Why a replica compares its schedule with the stored plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Check {
    AtStart,
    /// A replica that has left since may have replaced the plan, or retired the job.
    Hourly,
    /// The job may have been retired by mistake.
    IfRetired,
}

/// The plan that this replica must store, if any.
pub(super) fn to_announce(own: &Timetable<'_>, present: Span, check: Check) -> Option<Plan> {
    let Facts { ledger, orders, now, .. } = own.facts;
    let stored = orders.active_plan();
    if let Some(plan) = stored
        && plan.times == own.rules.times
    {
        // A schedule that misses a time before its first run looks like that of a canary that has left. So its replica
        // says that it is back.
        let has_had_no_run = ledger.latest_period(now).is_some_and(|run| !has_schedule(run, own.rules));
        let is_back = has_had_no_run && own.missed_since(plan.since).is_some();
        return is_back.then(|| Plan { since: now, ..plan.clone() });
    }
    match check {
        Check::AtStart => Some(taking_over(own, present)),
        Check::IfRetired if orders.owed_by_retired().is_some() => Some(taking_over(own, present)),
        Check::IfRetired => None,
        Check::Hourly => {
            let does_the_work = ledger.latest_period(now).is_some_and(|run| has_schedule(run, own.rules));
            if does_the_work && stored.is_some_and(|plan| now.abs_diff(plan.since) < LONGEST_ROLLOUT) {
                return None;
            }
            // This replica was there all along, so the fleet has missed nothing.
            Some(Plan { dropped: None, ..taking_over(own, present) })
        }
    }
}

/// The plan of a replica whose schedule is not the stored one. A missed time that it does not make up for stays
/// reported.
pub(super) fn taking_over(own: &Timetable<'_>, present: Span) -> Plan {
    let Facts { ledger, now, .. } = own.facts;
    let earlier = Outlook::of(own.facts, own.rules.allowance);
    let plan = Plan {
        since: now,
        after: ledger.last_number(),
        times: own.rules.times.clone(),
        first: present.end,
        dropped: None,
    };
    match due_in(present, own, earlier.as_ref()) {
        Some(first) => Plan { first, ..plan },
        None => Plan { dropped: earlier.and_then(|earlier| earlier.missed_at()), ..plan },
    }
}

/// When the present period is due for a replica that has a new schedule. `None` if the replica waits for its next time.
fn due_in(present: Span, own: &Timetable<'_>, earlier: Option<&Outlook<'_>>) -> Option<Millis> {
    let facts = own.facts;
    let replica = own.rules.replica?;
    if own.success(Target::Time(present)).is_some() {
        return None;
    }
    let was_in_force = facts.run_since_plan().is_some_and(|run| has_schedule(run, own.rules));
    if replica.since <= present.start || was_in_force {
        return Some(present.start);
    }
    if replica.starts_at_once {
        return match earlier.and_then(Outlook::present) {
            Some((paused, State::Waiting(Wait::Covered))) if is_same_time(paused, present) => None,
            _ => Some(present.start),
        };
    }
    let owed = match earlier {
        Some(earlier) => owed_by(earlier)?,
        None if facts.now.saturating_sub(facts.orders.plan.as_ref()?.since) <= SOON => {
            facts.orders.owed_by_retired()?
        }
        None => return None,
    };
    // If the owed time is nearer to the next scheduled time, that one takes its place.
    if present.is_nearer_to_start(owed) && (owed <= facts.now || existed_at(present.start, facts)) {
        Some(owed.max(present.start))
    } else {
        None
    }
}

/// Whether two periods of different schedules begin at about the same time.
fn is_same_time(one: Span, other: Span) -> bool {
    one.start.abs_diff(other.start) <= one.length().min(other.length()) / 2
}

/// The time for which the stored schedule would run next. A time that is done, paused or given up is not owed.
pub(super) fn owed_by(stored: &Outlook<'_>) -> Option<Millis> {
    let timetable = stored.timetable();
    match stored.present()? {
        (_, State::Due(window)) => Some(timetable.missed_at().unwrap_or(window.start)),
        (period, State::Running(_) | State::Waiting(Wait::Backoff { .. })) => Some(period.start),
        _ => timetable.next_as_if_resumed(),
    }
}

fn existed_at(time: Millis, facts: Facts<'_>) -> bool {
    facts.orders.plan.as_ref().is_some_and(|plan| plan.since <= time)
        || facts.ledger.runs().iter().filter_map(Run::span).any(|period| period.start <= time)
}
