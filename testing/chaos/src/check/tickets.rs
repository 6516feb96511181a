//! Checks tickets.
//!
//! - At most one adoption of a ticket succeeds.
//! - A ticket's token is at least its maker's, and smaller than that of each later holder.
//! - Until somebody tries to adopt a ticket, nobody gets its lock before its time, unless the store may have lost the
//!   lock.

use super::acquisitions::{Acquisition, next_holder};
use super::exclusion::LeaseLossWindows;
use super::{History, MILLISECOND, Violation, describe, duration_between};
use crate::history::{AcquisitionId, Nanos, WorkerEvent};
use std::collections::HashMap;

#[derive(Clone, Copy)]
struct Renewal {
    started: Nanos,
    /// `None` if the call has failed, and may take effect at any time.
    succeeded: Option<Nanos>,
}

pub(super) fn check(history: &History, acquisitions: &[Acquisition]) -> Vec<Violation> {
    let losses = LeaseLossWindows::new(history);
    let renewals = renewals(history);
    let mut adoptions: HashMap<&str, Vec<&Acquisition>> = HashMap::new();
    for acquisition in acquisitions {
        if let Some(ticket) = &acquisition.adopts {
            adoptions.entry(ticket).or_default().push(acquisition);
        }
    }
    let mut violations = Vec::new();
    for maker in acquisitions {
        let Some((hold, ticket)) = maker.hold.as_ref().and_then(|hold| Some((hold, hold.ticket.as_ref()?))) else {
            continue;
        };
        let mut violation = |kind, what: String| {
            violations.push(Violation { kind, details: format!("{what}; the ticket of {}", describe(maker)) });
        };
        let adoptions = adoptions.get(&*ticket.text).map_or(&[][..], Vec::as_slice);
        let adopters: Vec<_> = adoptions.iter().filter(|one| one.hold.is_some()).map(|one| describe(one)).collect();
        if adopters.len() > 1 {
            violation("ticket adopted twice", adopters.join("; and "));
        }
        if ticket.token < hold.token {
            violation("token decreased", format!("{} after {}", ticket.token, hold.token));
        }
        let Some((next, next_hold)) = next_holder(acquisitions, maker) else { continue };
        if next_hold.token <= ticket.token {
            violation("token decreased", format!("{} after {}, for {}", next_hold.token, ticket.token, describe(next)));
        }
        let renewed = renewals.get(&*ticket.text).and_then(|renewals| counts_from(renewals));
        let until = ticket.made.max(renewed.unwrap_or_default()) + ticket.ms * MILLISECOND;
        let may_be_used = adoptions.iter().any(|adoption| adoption.started < next_hold.acquired);
        if next_hold.acquired < until && !may_be_used && !losses.overlap(maker.started, next_hold.acquired) {
            let early = duration_between(next_hold.acquired, until);
            violation("ticket ended early", format!("{early:?} early: {}", describe(next)));
        }
    }
    violations
}

fn renewals(history: &History) -> HashMap<&str, Vec<Renewal>> {
    let mut calls: HashMap<AcquisitionId, (&str, Renewal)> = HashMap::new();
    for record in history.workers.iter().flatten() {
        match &record.event.event {
            WorkerEvent::TicketRenewalStarted { ticket } => {
                calls.insert(record.event.id, (ticket, Renewal { started: record.at, succeeded: None }));
            }
            WorkerEvent::TicketRenewed => {
                calls.entry(record.event.id).and_modify(|(_, renewal)| renewal.succeeded = Some(record.at));
            }
            _ => {}
        }
    }
    let mut by_ticket: HashMap<&str, Vec<Renewal>> = HashMap::new();
    calls.into_values().for_each(|(ticket, renewal)| by_ticket.entry(ticket).or_default().push(renewal));
    by_ticket
}

/// The earliest start of a renewal that may have been the last to take effect. `None` if no renewal has succeeded.
fn counts_from(renewals: &[Renewal]) -> Option<Nanos> {
    let last = renewals.iter().filter(|one| one.succeeded.is_some()).map(|one| one.started).max()?;
    renewals.iter().filter(|one| one.succeeded.is_none_or(|end| end >= last)).map(|one| one.started).min()
}
