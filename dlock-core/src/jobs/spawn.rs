//! [`SpawnedJob`]: a job that runs itself.

use super::notes::notes_of;
use super::runner::Runner;
use crate::patterns::background::{Task, Work};
use crate::time::millis::millis_at;
use crate::{Error, ErrorKind, Held, Job, Moment, Result};
use std::fmt::Display;

impl Job {
    /// Runs the job in a new task whenever it is due, until the client is closed. Call it on every replica.
    ///
    /// - With [`schedule`](Self::schedule), a new job waits for its first scheduled time. With
    ///   [`once_per`](Self::once_per), it runs immediately, because the current period has no success yet. The job does
    ///   not catch up on earlier periods.
    /// - Each replica starts up to half a second after the scheduled time, so that jobs are spread across the replicas.
    ///   While one runs the work, the others stand by.
    /// - After an error or a panic of `work`, all replicas back off: for 10 s, 1 min, 6 min and so on, or less in a
    ///   short period. Then one replica retries, preferably a different one. A scheduled run has no attempts left after
    ///   six failures, and a period or an id after three, until someone calls [`retry`](Self::retry). Each failure is
    ///   logged as a warning.
    /// - An interruption does not count as a failure, unless you set [`attempts`](Self::attempts). If a run is stopped,
    ///   or loses its process or its lock, a standby takes over as soon as the lock is free, which can take the TTL.
    ///   After ten crashes in one period, the replicas warn and slow down.
    /// - The task retries after every error of the store. Between a success and the next scheduled time, it sends one
    ///   request an hour, to check that the store still knows its schedule.
    ///
    /// If the lock is lost, the future of `work` is dropped. A job with an id ends when the id is done. The task runs
    /// on the caller's tokio runtime, or else on the client's, where `work` must not block, or the client can't renew
    /// its locks. For blocking work, use [`blocking::Job::spawn`](crate::blocking::Job::spawn). Dropping the handle
    /// does not stop the task.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// # let schedule = std::time::Duration::from_secs(3_600);
    /// let report = locks.job("report").schedule(schedule).spawn(|held| send_report(held.scheduled_at()))?;
    /// // At shutdown:
    /// report.stop().await?;
    /// # Ok(())
    /// # }
    /// # async fn send_report(_: Option<std::time::SystemTime>) -> std::io::Result<()> { Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The errors of [`check`](Self::check) and [`Lock::requested_ttl`](crate::Lock::requested_ttl). The job needs a
    /// schedule, a period or an id, and has neither [`due_at`](Self::due_at) nor [`force`](Self::force).
    pub fn spawn<F, Fut, E>(&self, work: F) -> Result<SpawnedJob>
    where
        F: FnMut(Held) -> Fut + Send + 'static,
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + 'static,
    {
        self.spawn_work(Work::new(work))
    }

    pub(crate) fn spawn_work(&self, work: Work) -> Result<SpawnedJob> {
        if self.schedule.is_none() && self.period.is_none() && self.id.is_none() {
            return Err(Error::invalid_config(
                "a spawned job must know when it is due; set schedule, or add once_per or once_for",
            ));
        }
        if self.is_forced || self.due_at.is_some() {
            return Err(Error::invalid_config("a spawned job runs when it is due; remove force and due_at"));
        }
        let client = &self.locks.0;
        client.store.check_open()?;
        let call = self.call()?;
        self.lock.requested_ttl()?;
        if client.is_connected() {
            notes_of(&client.store)?;
        }
        self.warn_of_monday(&call.report);
        let job = self.clone();
        let since = millis_at(self.locks.clock().wall());
        let is_on_client = !work.may_be_dropped();
        let awaited_key = Some(call.notes.name.clone());
        let serve = |control| async move {
            let key = call.notes.name.clone();
            let ended = Runner::new(job, call.notes, work, control, since).serve().await;
            match &ended {
                Err(error) if ![ErrorKind::Closed, ErrorKind::OutOfAttempts].contains(&error.kind()) => {
                    tracing::warn!(%key, error = %error.chain(), "the spawned job has ended");
                }
                _ => tracing::debug!(%key, "the spawned job has ended"),
            }
            ended
        };
        Ok(SpawnedJob(Task::spawn(&self.locks, awaited_key, is_on_client, serve)))
    }
}

/// The handle of [`Job::spawn`]. Clones refer to the same task, and dropping them does not stop it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SpawnedJob(Task);

impl SpawnedJob {
    /// Lets the current run finish and records it, and starts no further run on this replica. Call it before
    /// [`Locks::close`](crate::Locks::close), which cancels a run in progress.
    ///
    /// The work sees the request in [`Held::stopping`], so a long run can save its progress and return. That is an
    /// interruption, and another replica takes over. `Ok` is a success only if the work has not seen the request.
    ///
    /// When the call returns, a standby has also left the store's queue.
    /// During an outage, all calls of a [shutdown](crate::Locks#shutdown) together wait for about one `op_timeout`.
    /// This call then logs a warning, returns `Ok`, and keeps trying in the background. Only a run that has succeeded
    /// waits for its record until its lease ends.
    ///
    /// # Cancel safety
    /// Cancel-safe: a call that has started is completed in the [background](crate::Locks#shutdown). So a timeout
    /// around it limits only the wait.
    ///
    /// # Errors
    /// The error that has ended the task earlier: [`Closed`](ErrorKind::Closed), or
    /// [`OutOfAttempts`](ErrorKind::OutOfAttempts) if an id has no attempts left.
    pub async fn stop(&self) -> Result<()> {
        self.0.ask_to_stop();
        self.0.left(Moment::MAX).await
    }
}

/// Like [`SpawnedJob::stop`], but leaves the wait for a standby's withdrawal to the caller's `close`.
pub async fn finish_runs(job: &SpawnedJob) {
    job.0.ask_to_stop();
    job.0.ended().await;
}
