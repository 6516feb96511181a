//! How often the work may start for one period or id, and how long the replicas pause in between (rules N5 and N7). It
//! does no I/O.

use crate::RunState;
use crate::job_formats::ledger::{Run, Tally};
use crate::job_formats::span::Span;
use crate::time::millis::{Millis, millis};
use std::time::Duration;

/// The pauses of a spawned job after its failures are 10 s, 1 min, 6 min and so on, unless its period is short.
const FIRST_PAUSE: Duration = Duration::from_secs(10);
const PAUSE_FACTOR: u32 = 6;
const LONGEST_PAUSE: Duration = Duration::from_secs(3_600);

/// The default attempts of a schedule span at least this time, if its period is that long.
const SHORTEST_SPREAD: Duration = Duration::from_secs(65 * 60);

/// A rollout that kills ten replicas may hit the same run ten times. Work that kills its own process looks the same.
const FREE_CRASHES: u32 = 10;
/// Work that makes its process shut down in order is rare, and large rollouts are not.
const FREE_STOPS: u32 = 100;
/// The pauses after further interruptions are 1 min, 3 min, 9 min and so on. So a day has at most 18 starts that crash.
const FIRST_BRAKE: Duration = Duration::from_secs(60);
const BRAKE_FACTOR: u32 = 3;

/// The count of a run that nobody may repeat before a retry. It uses up every allowance, even an unlimited one.
pub const ALL_ATTEMPTS: u32 = u32::MAX;

/// What uses up a period or an id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Allowance {
    #[default]
    Unlimited,
    /// From `attempts`: every start counts.
    Starts(u32),
    /// The defaults of a spawned job: an interruption does not count.
    Failures(u32),
}

impl Allowance {
    pub(super) const OF_PERIOD: Self = Self::Failures(3);
    pub(super) const OF_SCHEDULE: Self = Self::Failures(6);
    pub(super) const OF_CRONTAB: Self = Self::Failures(1);

    pub(super) fn excuses_interruptions(self) -> bool {
        matches!(self, Self::Failures(_))
    }

    /// How many attempts these runs have used. They come newest first.
    pub(super) fn used(self, runs: &[&Run]) -> u32 {
        if runs.iter().any(|run| run.count == Some(ALL_ATTEMPTS)) {
            return ALL_ATTEMPTS;
        }
        if self.excuses_interruptions() {
            return tally(runs).failures;
        }
        let counts = runs.iter().zip(0..).map(|(run, newer)| run.count.unwrap_or(1).saturating_add(newer));
        counts.max().unwrap_or(0)
    }

    pub(super) fn is_used_up_by(self, used: u32) -> bool {
        used == ALL_ATTEMPTS || matches!(self, Self::Starts(limit) | Self::Failures(limit) if used >= limit)
    }

    /// When the next attempt may start after this failed run, with which `used` attempts are gone.
    pub(super) fn end_of_backoff(self, failed: &Run, used: u32, period: Span) -> Millis {
        let usual = failed.ended().saturating_add(millis(pause_after(used, period.duration())));
        if self == Self::OF_SCHEDULE && self.is_used_up_by(used + 1) {
            usual.max(period.start + millis(SHORTEST_SPREAD.min(period.duration() / 20 * 19)))
        } else {
            usual
        }
    }
}

/// How these runs have ended, and those that have made room for them. They come newest first, and none holds the lock.
pub(super) fn tally(runs: &[&Run]) -> Tally {
    let counted = runs.iter().position(|run| run.before.is_some()).map_or(runs.len(), |index| index + 1);
    let mut tally = runs.iter().find_map(|run| run.before).unwrap_or_default();
    for run in &runs[..counted] {
        let count = match run.state {
            _ if run.is_failure() => &mut tally.failures,
            RunState::Cancelled => &mut tally.stops,
            _ => &mut tally.crashes,
        };
        *count = count.saturating_add(1);
    }
    tally
}

/// The pause after the end of a failed run, in a period of this length.
fn pause_after(failures: u32, length: Duration) -> Duration {
    let factor = PAUSE_FACTOR.saturating_pow(failures.saturating_sub(1));
    FIRST_PAUSE.min(length / 30).saturating_mul(factor).min(LONGEST_PAUSE).min(length / 4)
}

/// When the work may start again after this interrupted run. `None` while a deployment could explain the interruptions.
pub(super) fn end_of_brake(interrupted: &Run, tally: Tally) -> Option<Millis> {
    let excess = tally.crashes.saturating_sub(FREE_CRASHES).saturating_add(tally.stops.saturating_sub(FREE_STOPS));
    let brake = FIRST_BRAKE.saturating_mul(BRAKE_FACTOR.saturating_pow(excess.checked_sub(1)?));
    Some(interrupted.started.saturating_add(millis(brake)))
}
