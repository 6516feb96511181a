//! Ends a finished job at its time, although the store keeps its session for longer (rule P3).
//!
//! Consul doubles the time of a session, and a restart or an election starts it over. So the entry has its end by the
//! wall clock, and the next client that wants the lock removes it.

use crate::{Clock, HolderId, HolderInfo, LockInfo, Moment};
use std::time::Duration;

/// A job has ended this long after its time, which allows for the usual difference between two wall clocks.
const SKEW: Duration = Duration::from_millis(500);

fn time_left(holder: &HolderInfo, clock: &Clock) -> Option<Duration> {
    Some(holder.job_ends?.checked_add(SKEW)?.duration_since(clock.wall()).unwrap_or_default())
}

/// The finished job that holds a lock, and when it ends.
pub(super) fn holding(info: &LockInfo, clock: &Clock) -> Option<(HolderId, Moment)> {
    let holder = info.holders.first()?;
    Some((holder.id.clone(), clock.now() + time_left(holder, clock)?))
}

/// Leaves out a job that has ended, and corrects the remaining time of any other.
pub(super) fn as_of_now(mut info: LockInfo, clock: &Clock) -> LockInfo {
    info.holders.retain_mut(|holder| {
        let Some(left) = time_left(holder, clock) else { return true };
        holder.remaining = Some(holder.remaining.map_or(left, |remaining| remaining.min(left)));
        !left.is_zero()
    });
    info
}
