//! Checks that every waiter is served once all faults have ended, and that a new client can then acquire every key.
//! Some workers were killed while they held locks, so the client may have to wait until these leases expire.

use super::{History, Violation};
use crate::history::{NemesisEvent, ProbeEvent, WorkerEvent};
use crate::worker::{SERVED_WITHIN, keys};
use std::time::Duration;

pub(super) fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut violation = |kind, details| violations.push(Violation { kind, details });
    if !history.faults.iter().any(|record| matches!(record.event, NemesisEvent::AllEnded)) {
        violation("run did not finish", String::new());
    }
    for record in history.workers.iter().flatten() {
        if let WorkerEvent::NotServed { what } = &record.event.event {
            let worker = record.event.id.worker;
            violation(
                "waiter not served",
                format!("{what} of worker {worker}, {SERVED_WITHIN:?} after the last fault"),
            );
        }
    }
    for record in &history.probes {
        match &record.event {
            ProbeEvent::Acquired { key, took_ms, limit_ms } if took_ms > limit_ms => {
                violation(
                    "key not free after the run",
                    format!("{key:?}: {took_ms} ms, and the limit is {limit_ms} ms"),
                );
            }
            ProbeEvent::NotAcquired { key, error } => {
                violation("key not free after the run", format!("{key:?}: {error}"));
            }
            ProbeEvent::WorkerStuck { worker, what } => {
                violation("worker stuck", format!("worker {worker} did not {what}"));
            }
            ProbeEvent::Acquired { .. } => {}
        }
    }
    for (expected, _) in keys() {
        let was_probed = history.probes.iter().any(|record| match &record.event {
            ProbeEvent::Acquired { key, .. } | ProbeEvent::NotAcquired { key, .. } => key == expected,
            ProbeEvent::WorkerStuck { .. } => false,
        });
        if !was_probed {
            violation("key not probed", format!("{expected:?}"));
        }
    }
    violations
}

/// The longest time that the new client waited for a lock.
pub(super) fn longest(history: &History) -> Duration {
    let waits = history.probes.iter().filter_map(|record| match record.event {
        ProbeEvent::Acquired { took_ms, .. } => Some(Duration::from_millis(took_ms)),
        _ => None,
    });
    waits.max().unwrap_or_default()
}
