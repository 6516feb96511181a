//! [`Schedule`]: decides when the measured part of a run begins and ends.

use super::Contention;
use std::time::Duration;

/// The warm-up lasts at least this long, and one turn per client. Waiting clients open their other connections in it.
const WARM_UP: Duration = Duration::from_millis(500);
/// Longer holds would only prolong the warm-up.
const WARM_UP_HOLD: Duration = Duration::from_millis(5);
/// The measured part lasts at least this long, and for [`TURNS`] per client.
const SHORTEST: Duration = Duration::from_secs(2);
const TURNS: u32 = 3;

/// The clients don't pause between the phases, so the measured part begins with a full queue. It begins and ends at a
/// grant, so that a few long holds give an exact rate.
#[derive(Debug)]
pub(super) struct Schedule {
    contention: Contention,
    phase: Phase,
    /// The start of the phase.
    since: u64,
    /// The grants since then.
    turns: u32,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    WarmUp,
    Measuring,
    Over { until: u64 },
}

impl Schedule {
    pub(super) fn new(contention: Contention, now: u64) -> Self {
        Self { contention, phase: Phase::WarmUp, since: now, turns: 0 }
    }

    /// Counts a grant. Returns how long the client holds the lock, or `None` if it releases the lock and stops.
    pub(super) fn begin_turn(&mut self, now: u64) -> Option<Duration> {
        let Contention { clients, hold } = self.contention;
        let elapsed = Duration::from_nanos(now.saturating_sub(self.since));
        self.turns += 1;
        match self.phase {
            Phase::WarmUp if elapsed >= WARM_UP && self.turns > clients => {
                self.phase = Phase::Measuring;
                self.since = now;
                self.turns = 0;
            }
            Phase::Measuring if elapsed >= SHORTEST && self.turns >= TURNS * clients => {
                self.phase = Phase::Over { until: now };
            }
            _ => {}
        }
        match self.phase {
            Phase::WarmUp => Some(hold.min(WARM_UP_HOLD)),
            Phase::Measuring => Some(hold),
            Phase::Over { .. } => None,
        }
    }

    /// The start and the end of the measured part, once it is over.
    pub(super) fn measured(&self) -> Option<(u64, u64)> {
        match self.phase {
            Phase::Over { until } => Some((self.since, until)),
            Phase::WarmUp | Phase::Measuring => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Grants the lock every 100 ms, and returns the numbers of the grants at which the measured part begins and ends.
    fn measured_turns(clients: u32) -> (u64, u64) {
        const STEP: u64 = 100_000_000;
        let mut schedule = Schedule::new(Contention { clients, hold: Duration::from_millis(50) }, 0);
        let holds: Vec<_> = (1..).map_while(|turn| schedule.begin_turn(turn * STEP)).collect();
        let (from, until) = schedule.measured().unwrap();
        let full_holds = holds.iter().filter(|hold| hold.as_millis() == 50).count();
        assert_eq!(full_holds as u64, (until - from) / STEP);
        (from / STEP, until / STEP)
    }

    #[test]
    fn a_run_lasts_two_seconds_and_three_turns_per_client() {
        assert_eq!(measured_turns(2), (5, 25));
        assert_eq!(measured_turns(160), (161, 641));
    }
}
