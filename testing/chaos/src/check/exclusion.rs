//! Checks that clients never hold conflicting locks at the same time.
//!
//! The checker uses the recorded events to compute how long each lease was valid:
//!
//! - A lease is valid from its `Acquired` event until its deadline.
//! - A lease ends early if its holder releases the lock, loses it, or is killed.
//!
//! If two conflicting leases are valid at the same time, dlock has broken rule V1. The fence must accept every request
//! that a client sends while its lease is valid.

use super::acquisitions::{Acquisition, kill_times, process_of};
use super::{History, Violation, conflict, describe, duration_between};
use crate::history::{AcquisitionId, LosesLeases, Mode, Nanos, NemesisEvent};
use crate::schedule::Fault;
use std::collections::{BTreeMap, HashMap};

/// The period during which a lease was valid, according to the recorded events.
struct ValidInterval<'a> {
    acquisition: &'a Acquisition,
    from: Nanos,
    to: Nanos,
}

pub(super) fn check(history: &History, acquisitions: &[Acquisition]) -> Vec<Violation> {
    let kill_times = kill_times(history);
    let losses = LeaseLossWindows::new(history);
    let mut by_key: BTreeMap<&str, Vec<ValidInterval<'_>>> = BTreeMap::new();
    for acquisition in acquisitions {
        let killed = kill_times.get(&process_of(acquisition.id)).copied();
        if let Some((from, to)) = valid_interval(acquisition, killed) {
            by_key.entry(&acquisition.key).or_default().push(ValidInterval { acquisition, from, to });
        }
    }
    let mut violations = refused_requests(history, &by_key, &losses);
    for intervals in by_key.values_mut() {
        intervals.sort_by_key(|interval| interval.from);
        let mut current: Vec<&ValidInterval<'_>> = Vec::new();
        for interval in intervals.iter() {
            current.retain(|other| other.to > interval.from);
            let others: Vec<_> = current.iter().filter(|other| !losses.explain_overlap(other, interval)).collect();
            let mode = interval.acquisition.mode;
            let description = describe(interval.acquisition);
            if let Some(other) = others.iter().find(|other| conflict(mode, other.acquisition.mode)) {
                let overlap = duration_between(interval.from, interval.to.min(other.to));
                let details = format!("for {overlap:?}: {description}; and {}", describe(other.acquisition));
                violations.push(Violation { kind: "two holders at the same time", details });
            }
            let modes = others.iter().map(|other| other.acquisition.mode).chain([mode]);
            let limits = modes.filter_map(|mode| if let Mode::Permit(limit) = mode { Some(limit) } else { None });
            if let Some(limit) = limits.min()
                && others.len() >= usize::try_from(limit).unwrap_or(usize::MAX)
            {
                let details = format!("{} for a limit of {limit}: {description}", others.len() + 1);
                violations.push(Violation { kind: "too many permit holders", details });
            }
            current.push(interval);
        }
    }
    violations
}

/// Finds requests that the fence refused while the sender still held the lock.
fn refused_requests(
    history: &History,
    by_key: &BTreeMap<&str, Vec<ValidInterval<'_>>>,
    losses: &LeaseLossWindows,
) -> Vec<Violation> {
    let intervals: HashMap<AcquisitionId, &ValidInterval<'_>> =
        by_key.values().flatten().map(|interval| (interval.acquisition.id, interval)).collect();
    let refused = history.requests.iter().filter(|request| !request.event.accepted);
    let unexplained = refused.filter(|request| !losses.explain_refusal(request.at));
    let violations = unexplained.filter_map(|request| {
        let interval = intervals.get(&request.event.id).filter(|interval| interval.to > request.at)?;
        Some(Violation { kind: "fence refused a valid holder", details: describe(interval.acquisition) })
    });
    violations.collect()
}

fn valid_interval(acquisition: &Acquisition, killed: Option<Nanos>) -> Option<(Nanos, Nanos)> {
    // A lease may end before its task records it.
    let hold = acquisition.hold.as_ref().filter(|hold| hold.deadline > hold.acquired)?;
    let valid_checks = hold.checks.iter().filter(|check| check.valid);
    let last_valid_check = valid_checks.map(|check| check.at).max().unwrap_or(hold.acquired);
    let ended_by_store = hold.lost.as_ref().is_some_and(|lost| lost.cause != "expired");
    if ended_by_store {
        return Some((hold.acquired, last_valid_check));
    }
    let ends = [hold.release_started, hold.lost.as_ref().map(|lost| lost.at), killed];
    let end = ends.into_iter().flatten().min().unwrap_or(Nanos::MAX);
    Some((hold.acquired, last_valid_check.max(end.min(hold.deadline))))
}

/// The periods during which servers may have lost leases. During these periods, two clients can hold the same lock.
pub(super) struct LeaseLossWindows {
    loses_leases: LosesLeases,
    windows: Vec<(Nanos, Nanos)>,
}

/// The end of a pause is recorded slightly late. The server may actually have resumed up to this much earlier.
const BEFORE_RESUME: Nanos = 100_000_000;
/// The maximum time that a resumed server needs to discover the new leader.
const AFTER_RESUME: Nanos = 2_000_000_000;

impl LeaseLossWindows {
    pub(super) fn new(history: &History) -> Self {
        let loses_leases = history.info.loses_leases;
        let mut windows: Vec<(Nanos, Nanos)> = Vec::new();
        for record in &history.faults {
            match (loses_leases, &record.event) {
                (LosesLeases::WhenKilled, NemesisEvent::Started { fault: Fault::KillServer { .. }, .. }) => {
                    windows.push((record.at, Nanos::MAX));
                }
                (LosesLeases::WhenKilled, NemesisEvent::Ended { fault: Fault::KillServer { .. } }) => {
                    if let Some(last) = windows.last_mut() {
                        last.1 = record.at;
                    }
                }
                (LosesLeases::WhenResumed, NemesisEvent::Ended { fault: Fault::PauseServer { .. } }) => {
                    windows.push((record.at.saturating_sub(BEFORE_RESUME), record.at + AFTER_RESUME));
                }
                _ => {}
            }
        }
        Self { loses_leases, windows }
    }

    /// Whether two clients may have held the lock at once because the store lost a lease.
    fn explain_overlap(&self, earlier: &ValidInterval<'_>, later: &ValidInterval<'_>) -> bool {
        // A set of locks records its leases only when it has all of them. The tokens show which lease is the older one.
        let token = |interval: &ValidInterval<'_>| interval.acquisition.hold.as_ref().map(|hold| hold.token);
        let older = if token(later) < token(earlier) { later } else { earlier };
        self.windows.iter().any(|(from, to)| {
            *from <= later.from
                && *to >= older.acquisition.started
                && (self.loses_leases == LosesLeases::WhenKilled || later.from <= *to)
        })
    }

    /// Whether the store may have lost a lease between these times.
    pub(super) fn overlap(&self, start: Nanos, end: Nanos) -> bool {
        self.windows.iter().any(|(from, to)| *from <= end && *to >= start)
    }

    /// Whether a lost lease could explain a refused request at time `at`.
    fn explain_refusal(&self, at: Nanos) -> bool {
        // If a server crash wipes out a lease, the holder may keep using the lock for a while after the server
        // restarts.
        self.loses_leases == LosesLeases::WhenKilled
            || self.windows.iter().any(|(from, to)| (*from..=*to).contains(&at))
    }
}
