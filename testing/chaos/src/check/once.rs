//! Checks that a job counts as done only after a run has succeeded, that it does not run again after that, and that it
//! keeps to its attempts.

use super::acquisitions::Acquisition;
use super::exclusion::LeaseLossWindows;
use super::{History, Violation, describe};
use crate::history::{LosesLeases, Nanos, WorkerEvent};
use crate::worker::keys::{ATTEMPTS, SPAWNED};
use std::collections::BTreeMap;

/// One call of a job.
struct Call<'a> {
    attempt: &'a Acquisition,
    turn: u64,
    is_period: bool,
    /// Whether the call has run the job, and has tried to record a success.
    succeeds: bool,
    /// When the call learned that the job is done, and the token of the run that did it.
    done: Option<(Nanos, u64)>,
}

impl Call<'_> {
    fn token(&self) -> Option<u64> {
        self.attempt.hold.as_ref().map(|hold| hold.token)
    }

    /// Whether a success of this call makes the other call needless.
    fn covers(&self, other: &Self) -> bool {
        self.attempt.key == other.attempt.key && (self.turn == other.turn || self.is_period && self.turn > other.turn)
    }
}

fn collect<'a>(history: &History, attempts: &'a [Acquisition]) -> Vec<Call<'a>> {
    let attempts: BTreeMap<_, _> = attempts.iter().map(|attempt| (attempt.id, attempt)).collect();
    let mut calls: BTreeMap<_, Call<'_>> = BTreeMap::new();
    for record in history.workers.iter().flatten() {
        let id = record.event.id;
        match (&record.event.event, calls.get_mut(&id)) {
            (&WorkerEvent::JobCalled { turn, is_period }, _) => {
                calls.insert(id, Call { attempt: attempts[&id], turn, is_period, succeeds: false, done: None });
            }
            (WorkerEvent::JobSucceeds, Some(call)) => call.succeeds = true,
            (WorkerEvent::JobDone { token }, Some(call)) => call.done = Some((record.at, *token)),
            _ => {}
        }
    }
    calls.into_values().collect()
}

pub(super) fn check(history: &History, attempts: &[Acquisition]) -> Vec<Violation> {
    let calls = collect(history, attempts);
    let losses = LeaseLossWindows::new(history);
    let mut violations = Vec::new();
    for call in &calls {
        let Some((known, token)) = call.done else { continue };
        let Some(run) = calls.iter().find(|run| run.succeeds && run.token() == Some(token) && run.covers(call)) else {
            violations.push(Violation { kind: "job done without a success", details: describe(call.attempt) });
            continue;
        };
        // A holder that has lost its lock may record its success when the next run has already begun.
        let is_known_under_lock =
            run.attempt.hold.as_ref().is_some_and(|hold| hold.lost.is_none() && known < hold.deadline);
        let repeats = |other: &&Call<'_>| {
            let Some(hold) = other.attempt.hold.as_ref().filter(|_| run.covers(other)) else { return false };
            let may_have_lost_lease = losses.overlap(run.attempt.started, hold.acquired);
            let may_have_lost_note = may_have_lost_lease && history.info.loses_leases == LosesLeases::WhenKilled;
            other.attempt.started > known && !may_have_lost_note
                || hold.token > token && is_known_under_lock && !may_have_lost_lease
        };
        violations.extend(calls.iter().find(repeats).map(|again| Violation {
            kind: "job ran again after its success",
            details: format!("{}; then {}", describe(run.attempt), describe(again.attempt)),
        }));
    }
    violations.dedup();
    violations.extend(check_spawned(&calls, &losses));
    violations
}

/// The spawned job has a limit on its attempts, and its runs learn of their recorded success only much later.
fn check_spawned(calls: &[Call<'_>], losses: &LeaseLossWindows) -> Vec<Violation> {
    let mut periods: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for call in calls.iter().filter(|call| call.attempt.key == SPAWNED && call.token().is_some()) {
        periods.entry(call.turn).or_default().push(call);
    }
    let judge = |runs: Vec<&Call<'_>>| {
        let kind = if runs.len() > ATTEMPTS as usize {
            "job exceeded its attempts"
        } else if runs.iter().filter(|run| run.done.is_some()).count() > 1 {
            "job has two successes for one period"
        } else {
            return None;
        };
        let first = runs.iter().map(|run| run.attempt.started).min()?;
        let last = runs.iter().filter_map(|run| Some(run.attempt.hold.as_ref()?.acquired)).max()?;
        let details = runs.iter().map(|run| describe(run.attempt)).collect::<Vec<_>>().join("; ");
        (!losses.overlap(first, last)).then_some(Violation { kind, details })
    };
    periods.into_values().filter_map(judge).collect()
}
