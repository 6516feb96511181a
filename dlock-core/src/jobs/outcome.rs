//! [`JobOutcome`]: what the caller of a job gets.

use crate::{Error, JobGuard, JobRun, LockInfo, Result, RunState};
use std::panic::resume_unwind;

/// What a call of a [`Job`](crate::Job) has done.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the work may not have run; only after `wait` is it done in any case"]
#[non_exhaustive]
pub enum JobOutcome<T> {
    /// This caller ran the work. From [`Job::begin`](crate::Job::begin): this caller must run it.
    Ran(T),
    /// This earlier run has done the work.
    AlreadyDone(JobRun),
    /// Another caller holds the job's lock, and may still fail. A caller that [waits](crate::Job::wait) never gets
    /// this. Neither does a caller with an id while the job runs for another id: that caller waits for its turn.
    RunningElsewhere(LockInfo),
}

impl<T> JobOutcome<T> {
    /// Returns the value of [`Ran`](Self::Ran), or else the same outcome.
    #[allow(clippy::result_large_err, reason = "it is no error")]
    pub(crate) fn ran<U>(self) -> Result<T, JobOutcome<U>> {
        match self {
            Self::Ran(value) => Ok(value),
            Self::AlreadyDone(run) => Err(JobOutcome::AlreadyDone(run)),
            Self::RunningElsewhere(info) => Err(JobOutcome::RunningElsewhere(info)),
        }
    }
}

impl JobOutcome<JobGuard> {
    pub(super) fn started(mut self) -> Self {
        if let Self::Ran(guard) = &mut self {
            guard.start();
        }
        self
    }
}

/// What the history says of a body that has ended. The body's error may contain secrets, so it is not stored.
pub(crate) fn verdict<T, E>(output: &std::thread::Result<Result<T, E>>) -> (RunState, &'static str) {
    match output {
        Ok(Ok(_)) => (RunState::Succeeded, ""),
        Ok(Err(_)) => (RunState::Failed, ""),
        Err(_) => (RunState::Failed, "the body panicked"),
    }
}

/// What the caller gets. `kept` says whether the lock was valid when the body ended.
pub(crate) fn outcome<T, E: From<Error>>(
    output: std::thread::Result<Result<T, E>>,
    kept: Result<()>,
) -> Result<JobOutcome<T>, E> {
    let value = output.unwrap_or_else(|panic| resume_unwind(panic))?;
    kept?;
    Ok(JobOutcome::Ran(value))
}
