//! Checks that finished work counts. If a body returned while its locks were valid, it does not run again, and its
//! caller gets the output.

use super::acquisitions::Suspensions;
use super::exclusion::LeaseLossWindows;
use super::{History, MILLISECOND, Violation};
use crate::history::{AcquisitionId, Nanos, WorkerEvent, millis};
use crate::worker::LONGEST_TTL;
use std::collections::HashMap;

/// dlock checks the locks just after the body does. So the process must have had this much running time before the
/// deadline.
const LAST_CHECK: Nanos = 50_000_000;

pub(super) fn check(history: &History) -> Vec<Violation> {
    let suspensions = Suspensions::new(history);
    let losses = LeaseLossWindows::new(history);
    let mut violations = Vec::new();
    let mut finished: HashMap<AcquisitionId, Nanos> = HashMap::new();
    for record in history.workers.iter().flatten() {
        let id = record.event.id;
        let (kind, what) = match &record.event.event {
            WorkerEvent::BodyReturned { until } => {
                if *until > record.at + suspensions.total_between(id, record.at, *until) + LAST_CHECK {
                    finished.insert(id, record.at);
                }
                continue;
            }
            WorkerEvent::BodyStarted => ("finished body ran again", String::new()),
            WorkerEvent::RunFinished { how, error } if how != "output" => {
                ("output of a finished body was dropped", format!("{}: ", error.as_ref().unwrap_or(how)))
            }
            _ => continue,
        };
        let Some(returned) = finished.remove(&id) else { continue };
        // A holder notices a lost lease within one TTL.
        if !losses.overlap(returned.saturating_sub(millis(LONGEST_TTL) * MILLISECOND), record.at) {
            violations.push(Violation { kind, details: format!("{what}{id:?} returned at {returned}") });
        }
    }
    violations
}
