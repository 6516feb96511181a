//! [`JobRun`] and [`JobHistory`]: what the store remembers of a job.

use crate::types::info::{as_millis, as_rfc3339, key_as_text};
use crate::{FencingToken, LockKey, LostCause};
use serde::{Deserialize, Serialize, Serializer};
use std::fmt;
use std::time::{Duration, SystemTime};

/// The recorded runs of a [`Job`](crate::Job). In JSON, times are RFC 3339 timestamps.
///
/// The scheduled times come from the schedule that the job's replicas have stored. Each replica checks that schedule
/// once an hour, and corrects it within about a day. Until a new schedule has had a run, [`next_at`](Self::next_at) and
/// [`missed_at`](Self::missed_at) may still follow the old one, and so may `dlock jobs`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct JobHistory {
    /// The job's key without the client's prefix.
    #[serde(serialize_with = "key_as_text")]
    pub key: LockKey,
    /// The last runs, newest first: up to twenty, and the older successes and attempts that the job must remember.
    pub runs: Vec<JobRun>,
    /// The newest run that has succeeded.
    pub last_success: Option<JobRun>,
    /// The end of the first period after the last success. Without a success, the end of the first recorded period.
    /// `None` if the job has no period, or is paused.
    #[serde(serialize_with = "as_rfc3339")]
    pub overdue_at: Option<SystemTime>,
    /// The next scheduled time, or the beginning of the next period. `None` if the store does not know it, or a pause
    /// has no end.
    ///
    /// The store does not know a job's limit of `attempts`, and assumes that they are exhausted. If some are left and
    /// the schedule has changed, the job may run sooner. If nobody starts that run, it does not show as missed.
    ///
    /// If a new schedule misses a run before it has ever run, while the old schedule has missed none, this value comes
    /// from the old schedule, until a replica with the new one starts.
    #[serde(serialize_with = "as_rfc3339")]
    pub next_at: Option<SystemTime>,
    /// The first scheduled time since the last run for which no run has begun. It appears at most a minute after that
    /// time. Only a spawned job or one with a cron schedule can miss a run, and only while it is not paused.
    ///
    /// A new schedule that has had no run may come from a deployment that was rolled back. So the job has missed a run
    /// only if both the new schedule and the schedule of the last run have missed one.
    #[serde(serialize_with = "as_rfc3339")]
    pub missed_at: Option<SystemTime>,
    /// The pause that is in force.
    pub pause: Option<JobPause>,
    #[serde(skip)]
    pub(crate) status: JobStatus,
    /// An index of `runs`.
    #[serde(skip)]
    pub(crate) open_failure: Option<usize>,
    #[serde(skip)]
    pub(crate) schedule: Option<String>,
}

/// The run of a line with `overlap` that has failed or was interrupted, unless a newer run has ended since.
pub fn open_failure(history: &JobHistory) -> Option<&JobRun> {
    history.runs.get(history.open_failure?)
}

/// The times and the zone of each schedule that is in force. A duration has an empty zone, and a zone without a name
/// is its offset in seconds. Empty if the store does not know the schedule.
pub fn stored_schedule(history: &JobHistory) -> Vec<(&str, &str)> {
    history.schedule.iter().flat_map(|text| text.split(';')).filter_map(|one| one.split_once('|')).collect()
}

/// How a job's present time stands, apart from a pause that is in force.
pub fn status(history: &JobHistory) -> JobStatus {
    history.status
}

/// See [`status`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobStatus {
    /// Whether the time is due, or why not.
    pub state: JobState,
    /// The last scheduled time, if the store knows it.
    pub scheduled_at: Option<SystemTime>,
    /// Whether the job is spawned, and its replicas notice a retry.
    pub is_polled: bool,
}

/// See [`status`]. The store does not know a job's limit of attempts, so that is a guess.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum JobState {
    /// The job has no period.
    #[default]
    OnDemand,
    /// The job has left its crontab.
    Retired,
    /// A success counts for the time.
    Done,
    /// The job did not have its schedule at the time.
    NotDue,
    /// A pause has covered the time, or its run was broken during a pause.
    Covered,
    /// The time waits for a start.
    Due,
    /// The last attempt has not succeeded, and nothing delays another.
    Unfinished,
    /// No attempt starts before this time.
    Backoff(SystemTime),
    /// The time has used this many attempts.
    OutOfAttempts(u32),
}

/// A pause of a job: see [`Job::pause`](crate::Job::pause).
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct JobPause {
    /// When the pause began.
    #[serde(serialize_with = "as_time")]
    pub since: SystemTime,
    /// When the pause ends by itself.
    #[serde(serialize_with = "as_rfc3339")]
    pub until: Option<SystemTime>,
    /// Why the job is paused, if the operator has said so.
    pub reason: Option<String>,
    /// The label of the client that has paused the job.
    pub by: String,
}

impl JobHistory {
    /// The time after which a run is probably stuck: three times the longest recorded success, and at least a minute.
    /// `None` with fewer than three successes. Each recorded run that was stopped at this limit doubles it, so that
    /// work which has grown can finish.
    pub fn usual_max_hold(&self) -> Option<Duration> {
        let successes = self.runs.iter().filter(|run| run.state == RunState::Succeeded).filter_map(|run| run.duration);
        if successes.clone().count() < 3 {
            return None;
        }
        let longest = successes.max()?;
        let usual = longest.saturating_mul(3).max(Duration::from_secs(60));
        let stopped = self.runs.iter().rev().filter(|run| run.was_held_too_long()).filter_map(|run| run.duration);
        // The command stops a run up to a third before its limit. A shorter run has met the caller's own `max_hold`.
        let raise = |limit: Duration, ran: Duration| {
            if ran >= limit / 5 * 3 { limit.max(ran).saturating_mul(2) } else { limit }
        };
        Some(stopped.fold(usual, raise))
    }
}

impl JobRun {
    /// The stored detail of such a run names the setting.
    fn was_held_too_long(&self) -> bool {
        self.detail.as_ref().is_some_and(|detail| detail.contains(LostCause::MaxHold.as_str()))
    }
}

/// One run of a job. Its times come from the wall clock of the machine that ran it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct JobRun {
    /// The label of the run's lock. Empty if an old run had to make room.
    pub label: String,
    /// The run's fencing token.
    pub token: FencingToken,
    /// The id from [`once_for`](crate::Job::once_for).
    pub id: Option<String>,
    /// The scheduled time, or the beginning of the period from [`once_per`](crate::Job::once_per).
    #[serde(serialize_with = "as_rfc3339")]
    pub period: Option<SystemTime>,
    /// When the run began.
    #[serde(serialize_with = "as_time")]
    pub started: SystemTime,
    /// How long the run took. `None` if no end was recorded, or if the work never started. In JSON, the field is
    /// `duration_ms`.
    #[serde(rename = "duration_ms", serialize_with = "as_millis")]
    pub duration: Option<Duration>,
    /// How the run went.
    pub state: RunState,
    /// Why the run failed, if it has said so.
    pub detail: Option<String>,
}

fn as_time<S: Serializer>(time: &SystemTime, serializer: S) -> Result<S::Ok, S::Error> {
    as_rfc3339(&Some(*time), serializer)
}

/// How a run went. Only a success makes a job done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RunState {
    /// The run still holds its lock. After a crash, that lasts for one TTL.
    Running,
    /// The work has succeeded while its lock was valid.
    Succeeded,
    /// The work has failed or panicked, or has lost its lock.
    Failed,
    /// The caller has dropped the run or closed the client, or the work has quit because it was told to stop.
    Cancelled,
    /// The run has lost its lock without recording an end. Its process has crashed, or could not reach the store.
    NeverEnded,
}

impl fmt::Display for RunState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
            Self::NeverEnded => "started and never ended",
        })
    }
}
