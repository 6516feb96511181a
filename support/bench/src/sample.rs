//! [`Sample`]: the timings of one acquisition.

use serde::{Deserialize, Serialize};

/// The timings of one acquisition, in nanoseconds on the machine's monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(u32, u64, u64, u64, u64)", into = "(u32, u64, u64, u64, u64)")]
pub struct Sample {
    /// The index of the task that acquired the lock, starting at 0.
    pub task: u32,
    /// The time just before the task requested the lock.
    pub requested: u64,
    /// The time just after the task got the lock.
    pub acquired: u64,
    /// The time just before the task released the lock.
    pub release_started: u64,
    /// The time just after the lock was released.
    pub released: u64,
}

impl From<(u32, u64, u64, u64, u64)> for Sample {
    fn from((task, requested, acquired, release_started, released): (u32, u64, u64, u64, u64)) -> Self {
        Self { task, requested, acquired, release_started, released }
    }
}

impl From<Sample> for (u32, u64, u64, u64, u64) {
    fn from(sample: Sample) -> Self {
        (sample.task, sample.requested, sample.acquired, sample.release_started, sample.released)
    }
}

/// Returns the current time of the monotonic clock, in nanoseconds.
pub fn now() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    u64::try_from(time.tv_sec).unwrap_or(0) * 1_000_000_000 + u64::try_from(time.tv_nsec).unwrap_or(0)
}
