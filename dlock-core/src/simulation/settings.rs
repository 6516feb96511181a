//! [`Settings`]: the stores, calls and faults of one run.

use super::chance::{one_in, pick, up_to};
use super::faults::{FAULTS, Fault};
use super::network::Delays;
use super::work::{KINDS, Kind};
use crate::Moment;
use crate::record::Purger;
use std::ops::Range;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stores {
    Records,
    Sessions,
    RecordsToSessions,
    SessionsToRecords,
}

/// Each run has only some kinds of calls and faults, so that those meet often.
#[derive(Debug)]
pub(super) struct Settings {
    pub(super) stores: Stores,
    pub(super) ttl: Duration,
    pub(super) op_timeout: Duration,
    pub(super) delays: Delays,
    pub(super) has_gates: bool,
    pub(super) calls: Vec<Kind>,
    pub(super) faults: Vec<Fault>,
    /// The run has one short fault, so no other fault can excuse what that one causes.
    pub(super) has_one_fault: bool,
    /// For this long, tasks begin calls and faults happen. A night does not count.
    pub(super) busy: Duration,
    /// One in this many calls meets a fault that begins with it.
    pub(super) aim: u64,
    /// All processes are paused for this time, which is long enough for a purge.
    pub(super) night: Option<Range<Moment>>,
}

/// Each of the choices with a chance of one in `count`.
fn some_of<T: Copy>(choices: &[T], count: u64) -> Vec<T> {
    choices.iter().copied().filter(|_| one_in(count)).collect()
}

impl Settings {
    pub(super) fn random(now: Moment) -> Self {
        let stores = pick(&[Stores::Records, Stores::Sessions, Stores::RecordsToSessions, Stores::SessionsToRecords]);
        let dusk = now + up_to(12_000);
        let night = dusk..dusk + Purger::MIN_UNUSED + Duration::from_secs(pick(&[5, 60]));
        let has_one_fault = one_in(3);
        let faults = if has_one_fault {
            vec![pick(FAULTS)]
        } else if one_in(8) {
            Vec::new()
        } else {
            some_of(FAULTS, pick(&[2, 4]))
        };
        let has_gates = one_in(2);
        let mut calls = [some_of(KINDS, pick(&[2, 8])), vec![pick(KINDS)]].concat();
        // Other calls rarely meet at a gate, and rarely hold a lock during the only fault.
        calls.extend((has_gates && stores == Stores::Records).then_some(Kind::Rush));
        calls.extend((has_one_fault && one_in(2)).then_some(Kind::Long));
        Self {
            stores,
            ttl: Duration::from_secs(pick(&[3, 3, 5, 5, 10, 10, 30])),
            op_timeout: Duration::from_secs(pick(&[1, 1, 4])),
            delays: Delays { latency_millis: pick(&[1, 5, 20]), latest_millis: pick(&[4_000, 4_000, 15_000]) },
            has_gates,
            calls,
            faults,
            has_one_fault,
            busy: Duration::from_secs(if has_one_fault { 8 } else { 20 }),
            aim: if has_one_fault { pick(&[8, 1_000]) } else { pick(&[4, 16, 1_000]) },
            night: (stores != Stores::Sessions && !has_one_fault && one_in(4)).then_some(night),
        }
    }

    pub(super) fn has_move(&self) -> bool {
        matches!(self.stores, Stores::RecordsToSessions | Stores::SessionsToRecords)
    }

    pub(super) fn latest_request(&self) -> Duration {
        Duration::from_millis(self.delays.latest_millis)
    }
}
