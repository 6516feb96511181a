//! Checks that nobody gets a lock with `at_least` before its time.
//!
//! The promise ends if the holder loses the lock, crashes, or learns that parking has failed, or if the store may have
//! lost the lock.

use super::acquisitions::{Acquisition, Hold, Suspensions, kill_times, next_holder, process_of};
use super::exclusion::LeaseLossWindows;
use super::{History, MILLISECOND, Violation, describe, duration_between};
use crate::history::{Nanos, WorkerEvent};

/// dlock starts the time just before the task records its lock, and may keep the end as a wall-clock time.
const TOLERANCE: Nanos = 100 * MILLISECOND;
/// How long after the next grant a client may still be trying to park in the background, if its process is not
/// suspended.
const BACKGROUND: Nanos = 6_000 * MILLISECOND;

pub(super) fn check(history: &History, acquisitions: &[Acquisition]) -> Vec<Violation> {
    let suspensions = Suspensions::new(history);
    let losses = LeaseLossWindows::new(history);
    let kill_times = kill_times(history);
    let early_end = |job: &Acquisition| {
        let hold = job.hold.as_ref().filter(|hold| hold.lost.is_none())?;
        let time = hold.at_least_ms? * MILLISECOND;
        let ended = hold.release_started?;
        let suspended = suspensions.total_between(job.id, job.started, hold.acquired);
        let until = job.started.max(hold.acquired.saturating_sub(suspended)) + time - TOLERANCE;
        let (next, Hold { acquired, .. }) = next_holder(acquisitions, job).filter(|(_, next)| next.acquired < until)?;
        let is_promised = match &hold.release {
            Some(release) => release.how == "released",
            None => {
                let given_up = acquired + BACKGROUND + suspensions.total_between(job.id, ended, acquired + BACKGROUND);
                let has_crashed = kill_times.get(&process_of(job.id)).is_some_and(|killed| *killed < given_up);
                !has_crashed && !was_warned(history, job, ended..given_up)
            }
        };
        (is_promised && !losses.overlap(job.started, *acquired)).then(|| {
            let early = duration_between(*acquired, until);
            let details = format!("{early:?} early: {}; then {}", describe(job), describe(next));
            Violation { kind: "finished job ended early", details }
        })
    };
    acquisitions.iter().filter_map(early_end).collect()
}

/// Whether the job's process has logged a warning about its key.
fn was_warned(history: &History, job: &Acquisition, period: std::ops::Range<Nanos>) -> bool {
    history.workers.iter().flatten().any(|record| {
        matches!(&record.event.event, WorkerEvent::Warned { text } if text.contains(&job.key))
            && process_of(record.event.id) == process_of(job.id)
            && period.contains(&record.at)
    })
}
