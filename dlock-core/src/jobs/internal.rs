//! What the command and the Python package need. This module is no API: any release may change it.

pub use crate::client::retry::{Retry, Stake, Verdict};

use crate::pieces::background::Work;
use crate::types::ledger::{millis_at, time_at};
use crate::{Held, Job, JobGuard, Period, Result, SpawnedJob};
use std::fmt::Display;
use std::time::SystemTime;

/// The beginning of the period for which a call at this time counts.
pub fn period_start(period: &Period, due: SystemTime) -> Option<SystemTime> {
    period.for_call_at(millis_at(due)).ok()?.period().map(|[start, ..]| time_at(start))
}

/// Says that the work of this run has not started, so that its end uses no attempt.
pub fn not_started(guard: &mut JobGuard) {
    guard.take_back_start();
}

/// Like [`Job::spawn`], for work that can't be dropped, such as a thread. The task runs on the client's runtime, and awaits the work
/// even after the lock is lost.
pub fn spawn_uninterrupted<F, Fut, E>(job: &Job, work: F) -> Result<SpawnedJob>
where
    F: FnMut(Held) -> Fut + Send + 'static,
    Fut: Future<Output = Result<(), E>> + Send + 'static,
    E: Display + 'static,
{
    job.spawn_work(Work::new(work).uninterrupted())
}
