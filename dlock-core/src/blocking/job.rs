//! Jobs without an async runtime.

use super::{Items, Locks, block_on, log_dropped};
use crate::api::body::on_this_thread;
use crate::api::spans;
use crate::client::runtime::ClientRuntime;
use crate::jobs::internal::spawn_uninterrupted;
use crate::jobs::outcome::{outcome, verdict};
use crate::types::mutex::locked;
use crate::{Error, Held, IntoLock, JobHistory, JobOutcome, JobRun, Period, Result, RunState};
use std::fmt::Display;
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex};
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
    /// See [`crate::Job::schedule`].
    pub fn schedule(self, times: impl Into<Period>) -> Self {
        Self(self.0.schedule(times))
    }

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

    /// See [`crate::Job::attempts`].
    pub fn attempts(self, limit: u32) -> Self {
        Self(self.0.attempts(limit))
    }

    /// See [`crate::Job::force`].
    pub fn force(self) -> Self {
        Self(self.0.force())
    }

    /// See [`crate::Job::max_hold`].
    pub fn max_hold(self, limit: Duration) -> Self {
        Self(self.0.max_hold(limit))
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
        let span = spans::job(&guard);
        let output =
            catch_unwind(AssertUnwindSafe(|| span.in_scope(|| on_this_thread(body, guard.held(), Result::is_err))));
        let kept = guard.check();
        let (state, detail) = verdict(&output);
        spans::end_work(span, &guard, state == RunState::Failed);
        let _logged = block_on(runtime, guard.end(state, detail));
        outcome(output, kept)
    }

    /// Like [`run`](Self::run), but returns a guard with which the caller ends the run.
    ///
    /// # Errors
    /// The same errors as [`crate::Job::begin`].
    pub fn begin(&self) -> Result<JobOutcome<JobGuard>> {
        let begun = block_on(self.0.locks.runtime(), self.0.begin())?;
        Ok(begun.ran().map_or_else(|skipped| skipped, |guard| JobOutcome::Ran(JobGuard(guard))))
    }

    /// Runs the job whenever it is due, until the client is closed: see [`crate::Job::spawn`]. Each run has a thread of
    /// its own.
    ///
    /// Nothing can stop `work` if the lock is lost, so it should call [`Held::check`] between its steps. This replica
    /// starts no further run until `work` returns.
    ///
    /// # Errors
    /// The same errors as [`crate::Job::spawn`].
    pub fn spawn<F, E>(&self, work: F) -> Result<SpawnedJob>
    where
        F: FnMut(Held) -> Result<(), E> + Send + 'static,
        E: Display,
    {
        let work = Arc::new(Mutex::new(work));
        let on_thread = move |held| {
            let work = work.clone();
            let (send, ended) = tokio::sync::oneshot::channel();
            let span = tracing::Span::current();
            let call = move || span.in_scope(|| locked(&work)(held)).map_err(|error| format!("{error:#}"));
            let thread = std::thread::Builder::new().name("dlock-job".to_owned());
            let started = thread.spawn(move || drop(send.send(catch_unwind(AssertUnwindSafe(call)))));
            async move {
                started.map_err(|error| format!("can't start a thread for the job: {error}"))?;
                ended.await.map_err(|error| error.to_string())?.unwrap_or_else(|panic| resume_unwind(panic))
            }
        };
        Ok(SpawnedJob { job: spawn_uninterrupted(&self.0, on_thread)?, runtime: self.0.locks.runtime().clone() })
    }

    /// Returns the successful run that would make a call skip the work now.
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

    /// Pauses the job on all machines: see [`crate::Job::pause`].
    ///
    /// # Errors
    /// The same errors as [`crate::Job::pause`].
    pub fn pause(&self, reason: Option<&str>, until: Option<SystemTime>) -> Result<()> {
        let job = self.0.clone();
        let reason = reason.map(str::to_owned);
        block_on(self.0.locks.runtime(), async move { job.pause(reason.as_deref(), until).await })
    }

    /// Ends a pause. Returns `false` if there was none.
    ///
    /// # Errors
    /// The same errors as [`crate::Job::resume`].
    pub fn resume(&self) -> Result<bool> {
        let job = self.0.clone();
        block_on(self.0.locks.runtime(), async move { job.resume().await })
    }

    /// Resets the attempts of work that has not succeeded. Returns `false` if there is none.
    ///
    /// # Errors
    /// The same errors as [`crate::Job::retry`].
    pub fn retry(&self) -> Result<bool> {
        let job = self.0.clone();
        block_on(self.0.locks.runtime(), async move { job.retry().await })
    }

    /// Deletes the job's run history. Returns `false` if the store has no such job.
    ///
    /// # Errors
    /// The same errors as [`crate::Job::forget`].
    pub fn forget(&self) -> Result<bool> {
        let job = self.0.clone();
        block_on(self.0.locks.runtime(), async move { job.forget().await })
    }
}

/// A run that has begun: see [`crate::JobGuard`]. Dropping this value records the run as cancelled, and waits for the
/// store's response.
#[derive(Debug)]
#[must_use = "call `succeed` or `fail`; dropping the guard cancels the run"]
#[non_exhaustive]
pub struct JobGuard(crate::JobGuard);

impl JobGuard {
    /// Returns a handle with which other threads can check the lock.
    pub fn held(&self) -> Held {
        self.0.held()
    }

    /// Records that the work is done, and releases the lock.
    ///
    /// # Errors
    /// The same errors as [`crate::JobGuard::succeed`].
    pub fn succeed(mut self) -> Result<()> {
        self.end(RunState::Succeeded, "")
    }

    /// Records that the work has failed, and releases the lock.
    ///
    /// # Errors
    /// The same errors as [`crate::JobGuard::fail`].
    pub fn fail(mut self, detail: impl AsRef<str>) -> Result<()> {
        self.end(RunState::Failed, detail.as_ref())
    }

    /// Like dropping the guard, but returns the error.
    ///
    /// # Errors
    /// The same errors as [`crate::JobGuard::cancel`].
    pub fn cancel(mut self) -> Result<()> {
        self.end(RunState::Cancelled, "")
    }

    fn end(&mut self, state: RunState, detail: &str) -> Result<()> {
        let end = self.0.end(state, detail);
        block_on(self.0.runtime(), end)
    }
}

impl Deref for JobGuard {
    type Target = Held;

    fn deref(&self) -> &Held {
        &self.0
    }
}

impl Drop for JobGuard {
    fn drop(&mut self) {
        log_dropped(self.end(RunState::Cancelled, ""));
    }
}

/// The handle of [`Job::spawn`]. Clones refer to the same job, and dropping them does not stop it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SpawnedJob {
    job: crate::SpawnedJob,
    runtime: ClientRuntime,
}

impl SpawnedJob {
    /// Lets the current run finish and records it, and starts no further run on this replica. The work itself must not
    /// call it.
    ///
    /// # Errors
    /// The same errors as [`crate::SpawnedJob::stop`].
    pub fn stop(&self) -> Result<()> {
        let job = self.job.clone();
        block_on(&self.runtime, async move { job.stop().await })
    }
}
