//! Jobs without an async runtime.

use super::{Items, Locks, block_on};
use crate::jobs::job::{outcome, verdict};
use crate::{Error, Held, IntoLock, JobHistory, JobOutcome, JobRun, Period, Result};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, SystemTime};

impl Locks {
    /// See [`crate::Locks::job`].
    pub fn job(&self, lock: impl IntoLock) -> Job {
        Job(self.0.job(lock))
    }

    /// See [`crate::Locks::jobs`].
    pub fn jobs(&self, prefix: &str) -> impl Iterator<Item = Result<JobHistory>> + Send + use<> {
        Items { runtime: self.0.runtime().clone(), rest: Some(self.0.jobs(prefix)) }
    }
}

/// Work whose runs the store records: see [`crate::Job`].
#[derive(Clone, Debug)]
#[must_use = "a `Job` does nothing until you run it"]
#[non_exhaustive]
pub struct Job(crate::Job);

impl Job {
    /// See [`crate::Job::once_per`].
    pub fn once_per(self, period: impl Into<Period>) -> Self {
        Self(self.0.once_per(period))
    }

    /// See [`crate::Job::once_for`].
    pub fn once_for(self, id: impl AsRef<str>) -> Self {
        Self(self.0.once_for(id))
    }

    /// See [`crate::Job::due_at`].
    pub fn due_at(self, time: SystemTime) -> Self {
        Self(self.0.due_at(time))
    }

    /// See [`crate::Job::wait`].
    pub fn wait(self) -> Self {
        Self(self.0.wait())
    }

    /// See [`crate::Job::wait_at_most`].
    pub fn wait_at_most(self, limit: Duration) -> Self {
        Self(self.0.wait_at_most(limit))
    }

    /// See [`crate::Job::force`].
    pub fn force(self) -> Self {
        Self(self.0.force())
    }

    /// See [`crate::Job::max_hold_from_history`].
    pub fn max_hold_from_history(self) -> Self {
        Self(self.0.max_hold_from_history())
    }

    /// Takes the lock, runs `body` unless the work is done, and records the outcome.
    ///
    /// Nothing can stop `body` if the lock is lost, so it should call [`Held::check`] between its steps.
    ///
    /// # Errors
    /// The same errors as [`crate::Job::run`].
    pub fn run<T, E: From<Error>>(&self, body: impl FnOnce(Held) -> Result<T, E>) -> Result<JobOutcome<T>, E> {
        let runtime = self.0.locks.runtime();
        let mut guard = match block_on(runtime, self.0.begin())?.ran() {
            Ok(guard) => guard,
            Err(skipped) => return Ok(skipped),
        };
        let output = catch_unwind(AssertUnwindSafe(|| body(guard.held())));
        let kept = guard.check();
        let (state, detail) = verdict(&output);
        let _logged = block_on(runtime, guard.end(state, detail));
        outcome(output, kept)
    }

    /// Returns the run because of which a call would now skip the work.
    ///
    /// # Errors
    /// The same errors as [`crate::Job::done`].
    pub fn done(&self) -> Result<Option<JobRun>> {
        let job = self.0.clone();
        block_on(self.0.locks.runtime(), async move { job.done().await })
    }

    /// Reads the job's last runs.
    ///
    /// # Errors
    /// The same errors as [`crate::Job::history`].
    pub fn history(&self) -> Result<JobHistory> {
        let job = self.0.clone();
        block_on(self.0.locks.runtime(), async move { job.history().await })
    }

    /// Forgets all runs. Returns `false` if there were none.
    ///
    /// # Errors
    /// The same errors as [`crate::Job::forget`].
    pub fn forget(&self) -> Result<bool> {
        let job = self.0.clone();
        block_on(self.0.locks.runtime(), async move { job.forget().await })
    }
}
