//! Checks loss notifications, time limits and errors.
//!
//! - A holder learns of a loss within 50 ms of the lease's deadline. Time spent suspended does not count.
//! - A validity check never returns `true` after the deadline, or after the loss was reported.
//! - A lease does not end before its deadline. This is not checked for stores that use sessions or can lose leases.
//! - A client stops waiting for a lock when the time limit is reached.
//! - The only errors are `TimedOut`, `Unavailable`, `LeaseLost`, and `Deadlock` for a scope that holds a lock.

use super::acquisitions::{Acquisition, Hold, ProcessId, Suspensions, kill_times, process_of};
use super::{History, Violation, describe, duration_between};
use crate::history::{LosesLeases, Nanos, WorkerEvent};
use crate::worker::is_expected;
use std::collections::HashMap;
use std::time::Duration;

/// The maximum time from the deadline until the loss is reported.
const NOTIFICATION_TOLERANCE: Nanos = 50_000_000;
/// How far a wait may overrun its time limit. This allows 100 ms to cancel the request, plus 250 ms for a busy machine.
const WAIT_TOLERANCE: Nanos = 350_000_000;

#[derive(Debug, Default)]
pub(super) struct Notifications {
    pub(super) violations: Vec<Violation>,
    /// The longest delay between a lease's deadline and its holder learning of the loss.
    pub(super) longest_delay: Duration,
}

pub(super) fn check(history: &History, acquisitions: &[Acquisition]) -> Notifications {
    let suspensions = Suspensions::new(history);
    let last_events = last_events(history);
    let mut result = Notifications::default();
    for acquisition in acquisitions {
        let mut violation = |kind, what: String| {
            result.violations.push(Violation { kind, details: format!("{what}: {}", describe(acquisition)) });
        };
        check_wait(acquisition, &suspensions, &mut violation);
        let Some(hold) = &acquisition.hold else { continue };
        check_validity(hold, &mut violation);
        if let Some(release) = &hold.release {
            if release.how != "released" && !is_expected(&release.how) {
                violation("unexpected error", format!("{:?}", release.error));
            }
            let ended_early = release.how == "LeaseLost" && hold.lost.is_none() && release.finished < hold.deadline;
            if ended_early && must_keep_leases(history) {
                violation("lease ended early", format!("{:?}", release.error));
            }
        }
        match &hold.lost {
            Some(lost) => {
                let delay = lost.at.saturating_sub(lost.deadline);
                let delay = delay.saturating_sub(suspensions.total_between(acquisition.id, lost.deadline, lost.at));
                let delay_text = format!("{:?} after the deadline", Duration::from_nanos(delay));
                if delay > NOTIFICATION_TOLERANCE {
                    violation("loss reported late", delay_text);
                }
                if lost.cause != "expired" && must_keep_leases(history) && lost.at < lost.deadline {
                    let early = duration_between(lost.at, lost.deadline);
                    violation("lease ended early", format!("{}, {early:?} before the deadline", lost.cause));
                }
                result.longest_delay = result.longest_delay.max(Duration::from_nanos(delay));
            }
            None if hold.release_started.is_none() && history.info.checks => {
                let last_event = last_events.get(&process_of(acquisition.id)).copied().unwrap_or_default();
                let deadline = hold.deadline.max(hold.acquired);
                let silence = last_event.saturating_sub(deadline);
                let suspended = suspensions.total_between(acquisition.id, deadline, last_event);
                let silence = silence.saturating_sub(suspended);
                if silence > NOTIFICATION_TOLERANCE {
                    let silence = Duration::from_nanos(silence);
                    violation("loss not reported", format!("for {silence:?} after the deadline"));
                }
            }
            None => {}
        }
    }
    for record in history.workers.iter().flatten() {
        if let WorkerEvent::Failed { error } = &record.event.event {
            let (worker, restarts) = process_of(record.event.id);
            let details = format!("{error}: worker {worker}, restart {restarts}");
            result.violations.push(Violation { kind: "unexpected error", details });
        }
    }
    result
}

fn check_wait(acquisition: &Acquisition, suspensions: &Suspensions, violation: &mut impl FnMut(&'static str, String)) {
    let Acquisition { id, started, .. } = *acquisition;
    let acquired = acquisition.hold.as_ref().map(|hold| hold.acquired);
    let ended = acquired.or(acquisition.failure.as_ref().map(|failure| failure.at));
    if let (Some(limit_ms), Some(ended)) = (acquisition.limit_ms, ended) {
        let took = ended - started - suspensions.total_between(id, started, ended);
        if took > limit_ms * 1_000_000 + WAIT_TOLERANCE {
            let took = Duration::from_nanos(took);
            violation("wait exceeded its limit", format!("{took:?}, and the limit is {limit_ms} ms"));
        }
    }
    if let Some(failure) = &acquisition.failure
        && !["held", "cancelled", "deadlock"].contains(&failure.why.as_str())
        && !is_expected(&failure.why)
    {
        violation("unexpected error", format!("{:?}", failure.error));
    }
}

fn check_validity(hold: &Hold, violation: &mut impl FnMut(&'static str, String)) {
    for check in hold.checks.iter().filter(|check| check.valid) {
        // The worker calls `is_valid()`, and then reads the deadline. If the lease ends between these two steps, the
        // recorded deadline is 0.
        if check.deadline > 0 && check.deadline < check.at {
            let past = duration_between(check.deadline, check.at);
            violation("lock valid after its deadline", format!("{past:?} after it, at {}", check.at));
        }
        if let Some(lost) = hold.lost.as_ref().filter(|lost| lost.at < check.at) {
            let later = duration_between(lost.at, check.at);
            violation("lost lock reported as valid", format!("{later:?} after the loss"));
        }
    }
}

/// Whether the store must keep each lease until its deadline. Control runs are excluded, because they don't record the
/// real deadlines.
fn must_keep_leases(history: &History) -> bool {
    history.info.loses_leases == LosesLeases::Never && history.info.own_ttl && history.info.checks
}

/// The time of each process's last event.
fn last_events(history: &History) -> HashMap<ProcessId, Nanos> {
    let kill_times = kill_times(history);
    let mut last_events = HashMap::new();
    // Suspensions are recorded by a separate thread, so they don't prove that the runtime's threads could run.
    let records = history.workers.iter().flatten();
    for record in records.filter(|record| !matches!(record.event.event, WorkerEvent::Suspended { .. })) {
        let process = process_of(record.event.id);
        let killed = kill_times.get(&process).copied().unwrap_or(Nanos::MAX);
        let last = last_events.entry(process).or_insert(0);
        *last = record.at.min(killed).max(*last);
    }
    last_events
}
