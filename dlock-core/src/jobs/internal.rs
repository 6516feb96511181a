//! What the command and the Python package need.

pub use super::attempts::ALL_ATTEMPTS;
pub use crate::flow::retry::{Retry, Stake, Verdict};
pub use crate::patterns::background::End;

use super::job::Caller;
use crate::patterns::background::Work;
use crate::time::millis::{millis_at, time_at};
use crate::{Held, HolderId, Job, JobGuard, LockGuard, Period, Result, RunState, SpawnedJob};
use std::fmt::Display;
use std::time::{Duration, SystemTime};

/// The first time after `after` at which a job with this [`schedule`](Job::schedule) is due.
pub fn next_time(period: &Period, after: SystemTime) -> Result<SystemTime> {
    period.clone().for_schedule().span_at(millis_at(after)).map(|present| time_at(present.end))
}

/// The length of the period for which a call at this time counts.
pub fn period_length(period: &Period, time: SystemTime) -> Result<Duration> {
    period.for_call_at(millis_at(time)).map(|span| span.duration())
}

/// All times of these schedules.
pub fn union(schedules: &[Period]) -> Result<Period> {
    Period::union(schedules)
}

/// The offset of the period's time zone at this time, in seconds.
pub fn utc_offset(period: &Period, time: SystemTime) -> Option<i32> {
    period.utc_offset(millis_at(time))
}

/// The name of the period's time zone.
pub fn zone_name(period: &Period) -> Option<String> {
    period.zone_name()
}

/// Makes the calls of a job those of `dlock run`, under the holders `outer` of the commands around it. The history sets
/// no limit below `shortest_max_hold`.
pub fn as_command(mut job: Job, outer: Vec<HolderId>, shortest_max_hold: Duration) -> Job {
    job.caller = Caller::Command { outer };
    if let Some(shortest) = &mut job.max_hold_from_history {
        *shortest = shortest_max_hold;
    }
    job
}

/// Takes the lock out of a run, so that the caller releases it after the run's end. Also returns the limit that the
/// history has set.
pub fn take_lock(guard: &mut JobGuard) -> Option<(LockGuard, Option<Duration>)> {
    guard.take_lock()
}

/// Like [`JobGuard::succeed`], with a text for the history.
pub fn succeed_with(mut guard: JobGuard, detail: &str) -> impl Future<Output = Result<()>> + Send + use<> {
    guard.end(RunState::Succeeded, detail)
}

/// Like [`JobGuard::fail`], but nobody repeats the run before a retry, because most of its work may be done.
pub fn give_up(mut guard: JobGuard, detail: &str) -> impl Future<Output = Result<()>> + Send + use<> {
    guard.use_all_attempts();
    guard.end(RunState::Failed, detail)
}

/// Says that the work of this run has not started, so that its end uses no attempt.
pub fn not_started(guard: &mut JobGuard) {
    guard.take_back_start();
}

/// Like [`Job::spawn`], for work that can't be dropped, such as a thread. The task runs on the client's runtime, and
/// awaits the work even after the lock is lost.
pub fn spawn_uninterrupted<F, Fut, E>(job: &Job, work: F) -> Result<SpawnedJob>
where
    F: FnMut(Held) -> Fut + Send + 'static,
    Fut: Future<Output = Result<(), E>> + Send + 'static,
    E: Display + 'static,
{
    job.spawn_work(Work::new(work).uninterrupted())
}

/// Like [`spawn_uninterrupted`], for work that says how it has ended.
pub fn spawn_reporting<F, Fut>(job: &Job, work: F) -> Result<SpawnedJob>
where
    F: FnMut(Held) -> Fut + Send + 'static,
    Fut: Future<Output = End> + Send + 'static,
{
    job.spawn_work(Work::reporting(work).uninterrupted())
}
