//! [`RenewalSchedule`]: when a lease or a session is renewed (rule K1). It does no I/O and reads no clock.

use crate::Moment;
use std::time::Duration;

/// The shortest and the longest pause after a failure.
const PAUSE: (Duration, Duration) = (Duration::from_millis(5), Duration::from_secs(1));

/// Each method takes the present `deadline` of the lease.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RenewalSchedule {
    /// How long the lease is valid after the sending of a request.
    pub(crate) validity: Duration,
    pub(crate) op_timeout: Duration,
}

impl RenewalSchedule {
    /// Whether a third of the lease's time is over.
    pub(crate) fn is_due(&self, deadline: Moment, now: Moment) -> bool {
        now >= self.due(deadline)
    }

    fn due(&self, deadline: Moment) -> Moment {
        deadline - self.validity / 3 * 2
    }

    /// When the next renewal begins after a grant or a success. A lease that is short from the start gets a pause too,
    /// or its renewals would follow each other without one.
    pub(crate) fn next(&self, deadline: Moment, now: Moment) -> Moment {
        aligned(now, self.due(deadline).since(now).max(deadline.since(now) / 6))
    }

    /// Until when the client waits for an attempt. That leaves time for two more.
    pub(crate) fn answer_by(&self, deadline: Moment, now: Moment) -> Moment {
        now + (deadline.since(now) / 3).min(self.op_timeout).max(PAUSE.0)
    }

    /// When the next attempt begins after a failure.
    pub(crate) fn retry_at(&self, deadline: Moment, now: Moment) -> Moment {
        aligned(now, (deadline.since(now) / 8).clamp(PAUSE.0, PAUSE.1))
    }
}

/// Returns `now + pause`, rounded down. The rounding makes leases with similar TTLs due for renewal at the same time. A
/// backend can then renew them with one request.
fn aligned(now: Moment, pause: Duration) -> Moment {
    let due = (now + pause).as_nanos();
    let tenth = u64::try_from(pause.as_nanos()).unwrap_or(u64::MAX) / 10;
    let grid = 1 << tenth.max(1).ilog2();
    Moment::from_nanos(due / grid * grid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_that_are_due_at_similar_times_are_renewed_together() {
        let start = Moment::from_nanos(5_000_000_000_000);
        let interval = Duration::from_secs(10);
        let mut due: Vec<_> = (0..1000).map(|at| aligned(start + interval * at / 1000, interval)).collect();
        for (at, due) in due.iter().enumerate() {
            let exact = start + interval * u32::try_from(at).unwrap() / 1000 + interval;
            assert!(*due <= exact && exact.since(*due) <= interval / 10, "{at}: {due:?} for {exact:?}");
        }
        due.dedup();
        assert!(due.len() <= 20, "{} different moments", due.len());
    }
}
