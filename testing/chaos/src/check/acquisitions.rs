//! [`Acquisition`]: all events of one attempt to acquire a lock.

use super::History;
use crate::history::{AcquisitionId, Mode, Nanos, NemesisEvent, WorkerEvent};
use crate::schedule::Fault;
use std::collections::{BTreeMap, HashMap, HashSet};

#[derive(Clone, Debug)]
pub(super) struct Acquisition {
    pub(super) id: AcquisitionId,
    pub(super) key: String,
    pub(super) mode: Mode,
    pub(super) started: Nanos,
    pub(super) limit_ms: Option<u64>,
    /// The ticket, if the attempt is an adoption.
    pub(super) adopts: Option<String>,
    /// What happened to the lock after the attempt succeeded.
    pub(super) hold: Option<Hold>,
    /// The reason for the failure. `None` if the attempt succeeded or the process was killed.
    pub(super) failure: Option<Failure>,
}

/// The history of a lock from the time it is acquired until it is released or lost.
#[derive(Clone, Debug, Default)]
pub(super) struct Hold {
    pub(super) acquired: Nanos,
    pub(super) token: u64,
    /// The latest deadline that the worker recorded for the lease.
    pub(super) deadline: Nanos,
    pub(super) at_least_ms: Option<u64>,
    pub(super) ticket: Option<Ticket>,
    pub(super) checks: Vec<ValidityCheck>,
    pub(super) lost: Option<Loss>,
    pub(super) release_started: Option<Nanos>,
    pub(super) release: Option<Release>,
}

/// The ticket with which a hold has ended.
#[derive(Clone, Debug)]
pub(super) struct Ticket {
    pub(super) text: String,
    pub(super) token: u64,
    pub(super) made: Nanos,
    pub(super) ms: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ValidityCheck {
    pub(super) at: Nanos,
    pub(super) valid: bool,
    pub(super) deadline: Nanos,
}

#[derive(Clone, Debug)]
pub(super) struct Loss {
    pub(super) at: Nanos,
    pub(super) cause: String,
    pub(super) deadline: Nanos,
}

#[derive(Clone, Debug)]
pub(super) struct Release {
    pub(super) finished: Nanos,
    pub(super) how: String,
    pub(super) error: Option<String>,
}

#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub(super) at: Nanos,
    pub(super) why: String,
    pub(super) error: Option<String>,
}

/// Leaves out the holds that an operator has broken, because the next holder may overlap them.
pub(super) fn collect(history: &History) -> Vec<Acquisition> {
    let broken = history.faults.iter().filter_map(|record| match &record.event {
        NemesisEvent::Broke { holder, may_have_held: true } => Some(holder),
        _ => None,
    });
    let broken: HashSet<_> = broken.collect();
    let mut acquisitions: BTreeMap<AcquisitionId, Acquisition> = BTreeMap::new();
    for record in history.workers.iter().flatten() {
        let at = record.at;
        let id = record.event.id;
        if let WorkerEvent::AcquireStarted { key, mode, limit_ms, .. } = &record.event.event {
            let acquisition = Acquisition {
                id,
                key: key.clone(),
                mode: *mode,
                started: at,
                limit_ms: *limit_ms,
                adopts: None,
                hold: None,
                failure: None,
            };
            acquisitions.insert(id, acquisition);
            continue;
        }
        if matches!(&record.event.event, WorkerEvent::Acquired { holder, .. } if broken.contains(holder)) {
            acquisitions.remove(&id);
        }
        let Some(acquisition) = acquisitions.get_mut(&id) else { continue };
        match (&record.event.event, &mut acquisition.hold) {
            (WorkerEvent::Acquired { token, until, .. }, None) => {
                acquisition.hold = Some(Hold { acquired: at, token: *token, deadline: *until, ..Hold::default() });
            }
            (WorkerEvent::NotAcquired { why, error }, _) => {
                acquisition.failure = Some(Failure { at, why: why.clone(), error: error.clone() });
            }
            (WorkerEvent::ValidityChecked { valid, until }, Some(hold)) => {
                hold.checks.push(ValidityCheck { at, valid: *valid, deadline: *until });
                if *valid {
                    hold.deadline = hold.deadline.max(*until);
                }
            }
            (WorkerEvent::Renewed { until }, Some(hold)) => hold.deadline = hold.deadline.max(*until),
            (WorkerEvent::Lost { cause, until }, Some(hold)) => {
                hold.deadline = hold.deadline.max(*until);
                // If the worker was paused right after it got the lock, the lease may have ended before the worker read
                // its deadline.
                let deadline = hold.acquired.max(*until);
                hold.lost = Some(Loss { at, cause: cause.clone(), deadline });
            }
            (WorkerEvent::Adopts { ticket }, _) => acquisition.adopts = Some(ticket.clone()),
            (WorkerEvent::KeptAtLeast { ms }, Some(hold)) => hold.at_least_ms = Some(*ms),
            (WorkerEvent::TicketMade { ticket, token, ms }, Some(hold)) => {
                hold.ticket = Some(Ticket { text: ticket.clone(), token: *token, made: at, ms: *ms });
            }
            (WorkerEvent::ReleaseStarted, Some(hold)) => hold.release_started = Some(at),
            (WorkerEvent::ReleaseFinished { how, error }, Some(hold)) => {
                hold.release = Some(Release { finished: at, how: how.clone(), error: error.clone() });
            }
            _ => {}
        }
    }
    acquisitions.into_values().collect()
}

/// Returns the holder of the same key that has the next larger token.
pub(super) fn next_holder<'a>(all: &'a [Acquisition], earlier: &Acquisition) -> Option<(&'a Acquisition, &'a Hold)> {
    let token = earlier.hold.as_ref()?.token;
    let holders = all.iter().filter(|one| one.key == earlier.key).filter_map(|one| Some((one, one.hold.as_ref()?)));
    holders.filter(|(_, hold)| hold.token > token).min_by_key(|(_, hold)| hold.token)
}

/// A worker's number and its restart count.
pub(super) type ProcessId = (u32, u32);

pub(super) fn process_of(id: AcquisitionId) -> ProcessId {
    (id.worker, id.restarts)
}

/// The time just before each process was killed.
pub(super) fn kill_times(history: &History) -> HashMap<ProcessId, Nanos> {
    let kills = history.faults.iter().filter_map(|record| match record.event {
        NemesisEvent::Started { fault: Fault::KillWorker { worker }, restarts: Some(restarts) } => {
            Some(((worker, restarts), record.at))
        }
        _ => None,
    });
    kills.collect()
}

/// The periods during which each process was not running.
#[derive(Debug, Default)]
pub(super) struct Suspensions(HashMap<ProcessId, Vec<(Nanos, Nanos)>>);

impl Suspensions {
    pub(super) fn new(history: &History) -> Self {
        let mut suspensions = Self::default();
        for record in history.workers.iter().flatten() {
            let WorkerEvent::Suspended { from } = record.event.event else { continue };
            let process = process_of(record.event.id);
            suspensions.0.entry(process).or_default().push((from, record.at));
        }
        suspensions.0.values_mut().for_each(|spans| spans.sort_unstable());
        suspensions
    }

    /// The total time that a process spent suspended between `from` and `to`.
    pub(super) fn total_between(&self, id: AcquisitionId, from: Nanos, to: Nanos) -> Nanos {
        let spans = self.0.get(&process_of(id)).map_or(&[][..], |spans| spans);
        // Suspensions can overlap, so don't count the same time twice.
        let mut counted_until = from;
        let mut total = 0;
        for (begin, end) in spans {
            total += (*end).min(to).saturating_sub((*begin).max(counted_until));
            counted_until = counted_until.max(*end);
        }
        total
    }
}
