//! [`SpawnedJob`]: a job that runs itself.

use super::book::notes_of;
use super::turn::{Skip, Turn};
use crate::pieces::background::{Control, Ended, Task, Work};
use crate::types::ledger::time_at;
use crate::{Error, ErrorKind, Held, Job, JobGuard, Moment, Result, RunState};
use std::fmt::Display;
use std::time::Duration;

const DEFAULT_ATTEMPTS: u32 = 3;
/// A job that waits for its time reads the wall clock this often, because an operator may set it.
const LONGEST_SLEEP: Duration = Duration::from_secs(60);
/// A job with an id has no period whose end limits the wait for its lock.
const WAIT_FOR_ID: Duration = Duration::from_secs(3_600);
/// The longest pause after an error of the store that is no outage, such as a wrong password.
const LONGEST_ERROR_PAUSE: Duration = Duration::from_secs(60);
/// A replica whose own run has failed pauses up to this much longer, because the fault may lie with its machine.
const HEAD_START: Duration = Duration::from_secs(1);

impl Job {
    /// Runs the job in a new task, once in each period, until the client is closed. Call it on every replica.
    ///
    /// - If the present period has no success yet, the work runs at once. That includes the job's very first start. Earlier periods are
    ///   not made up for.
    /// - While one replica runs the work, the others stand by, and one takes over if that replica crashes.
    /// - After an error or a panic of `work`, all replicas pause: for 10 s, 1 min, 6 min and so on, or less in a short period. Then one
    ///   tries again, and if possible another one. The period is given up after three [`attempts`](Self::attempts).
    ///   Each failure is logged as a warning.
    /// - The task outlasts all errors of the store. It sends nothing between two periods.
    ///
    /// If the lock is lost, the future of `work` is dropped. A job with an id ends when the id is done. The task runs on the caller's
    /// tokio runtime, or else on the client's. Dropping the handle does not stop it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// # let schedule = std::time::Duration::from_secs(3_600);
    /// let report = locks.job("report").once_per(schedule).spawn(|held| send_report(held.scheduled_at()))?;
    /// // At shutdown:
    /// report.stop().await?;
    /// locks.close().await?;
    /// # Ok(())
    /// # }
    /// # async fn send_report(_: Option<std::time::SystemTime>) -> std::io::Result<()> { Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The errors of [`check`](Self::check) and [`Lock::requested_ttl`](crate::Lock::requested_ttl). The job needs a period or an id,
    /// and has neither [`due_at`](Self::due_at) nor [`force`](Self::force).
    pub fn spawn<F, Fut, E>(&self, work: F) -> Result<SpawnedJob>
    where
        F: FnMut(Held) -> Fut + Send + 'static,
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + 'static,
    {
        self.spawn_work(Work::new(work))
    }

    pub(crate) fn spawn_work(&self, work: Work) -> Result<SpawnedJob> {
        if self.period.is_none() && self.id.is_none() {
            return Err(Error::invalid_config("a spawned job must know when it is due; add once_per or once_for"));
        }
        if self.is_forced || self.due_at.is_some() {
            return Err(Error::invalid_config("a spawned job runs when it is due; remove force and due_at"));
        }
        let client = &self.locks.0;
        client.store.check_open()?;
        self.check()?;
        self.lock.requested_ttl()?;
        if client.is_connected() {
            notes_of(&client.store)?;
        }
        let job = self.clone().attempts(self.attempts.unwrap_or(DEFAULT_ATTEMPTS));
        let is_on_client = !work.may_be_dropped();
        let serve = |control| async move {
            let key = job.book()?.name;
            let ended = Runner { job, work, control }.serve().await;
            match &ended {
                Err(error) if ![ErrorKind::Closed, ErrorKind::OutOfAttempts].contains(&error.kind()) => {
                    tracing::warn!(%key, error = %error.chain(), "the spawned job has ended");
                }
                _ => tracing::debug!(%key, "the spawned job has ended"),
            }
            ended
        };
        Ok(SpawnedJob(Task::spawn(&self.locks, is_on_client, serve)))
    }
}

/// The handle of [`Job::spawn`]. Clones refer to the same task, and dropping them does not stop it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SpawnedJob(Task);

impl SpawnedJob {
    /// Lets the present run finish and records it, and starts no further run on this replica. Call it before
    /// [`Locks::close`](crate::Locks::close), which cancels a run in progress.
    ///
    /// # Cancel safety
    /// Cancel-safe: a call that has started is completed in the background. So a timeout around it limits only the wait.
    ///
    /// # Errors
    /// The error that has ended the task earlier: [`Closed`](ErrorKind::Closed), or [`OutOfAttempts`](ErrorKind::OutOfAttempts) for
    /// an id.
    pub async fn stop(&self) -> Result<()> {
        self.0.ask_to_stop();
        self.0.ended().await
    }
}

struct Runner {
    job: Job,
    work: Work,
    control: Control,
}

impl Runner {
    async fn serve(mut self) -> Result<()> {
        let mut paused_after = 0;
        let mut errors = 0;
        let mut has_just_failed = false;
        // The period at whose end the lock was last seen held by others.
        let mut blocked_in = None;
        while !self.control.is_stopping() {
            let turn = Turn { paused_after: Some(paused_after), ..self.job.turn_at(self.job.locks.clock().wall())? };
            let left = self.left_of(&turn);
            let job = self.job.clone().wait_at_most(left);
            let Some(begun) = self.control.unless_stopped(Box::pin(job.start(&turn))).await else { break };
            errors = if begun.is_ok() { 0 } else { errors + 1 };
            let was_blocked_in = blocked_in.take();
            let lets_others_try = std::mem::take(&mut has_just_failed);
            let settled = match begun {
                Ok(Ok(guard)) => {
                    has_just_failed = !self.run(guard, &turn).await;
                    if has_just_failed {
                        continue;
                    }
                    Ok(())
                }
                Ok(Err(Skip::Pause { after, time })) => {
                    turn.report.skipped(&Skip::Pause { after, time });
                    paused_after = after;
                    let time = if lets_others_try { time + HEAD_START.min(time / 10) } else { time };
                    self.control.sleep(time.min(self.left_of(&turn))).await?;
                    continue;
                }
                Ok(Err(skip)) => turn.outcome::<()>(skip).map(drop),
                Err(error) if error.kind() == ErrorKind::Closed => return Err(error),
                Err(error) if error.kind() == ErrorKind::TimedOut => {
                    blocked_in = turn.bounds();
                    if was_blocked_in.is_some() && was_blocked_in != blocked_in {
                        turn.report.blocked_by_an_earlier_period();
                    }
                    continue;
                }
                Err(error) => {
                    turn.report.trying_again(&error);
                    let pause = turn.pause_after(errors).min(LONGEST_ERROR_PAUSE);
                    self.control.sleep(pause.min(self.left_of(&turn))).await?;
                    continue;
                }
            };
            let Some([start, end]) = turn.bounds() else { return settled };
            while (start..end).contains(&turn.now()) && !self.control.is_stopping() {
                self.control.sleep(self.left_of(&turn).min(LONGEST_SLEEP)).await?;
            }
        }
        Ok(())
    }

    /// The rest of the turn's period.
    fn left_of(&self, turn: &Turn) -> Duration {
        let now = self.job.locks.clock().wall();
        turn.bounds().map_or(WAIT_FOR_ID, |[_, end]| time_at(end).duration_since(now).unwrap_or_default())
    }

    /// Returns whether the work has succeeded. This replica then does not repeat it, even if the record fails.
    async fn run(&mut self, mut guard: JobGuard, turn: &Turn) -> bool {
        let clock = self.job.locks.clock();
        let overdue_at = turn
            .occasion
            .as_ref()
            .and_then(|occasion| occasion.period())
            .map_or(Moment::MAX, |[.., at]| clock.now() + Duration::from_millis(at.saturating_sub(turn.now())));
        let held = guard.held();
        if held.is_valid() {
            guard.start();
        }
        let ended = {
            let mut work = std::pin::pin!(self.control.work(&mut self.work, held));
            match clock.timeout_at(overdue_at, &mut work).await {
                Some(ended) => ended,
                None => {
                    turn.report.overrun();
                    work.await
                }
            }
        };
        let has_succeeded = matches!(ended, Ended::Returned) && guard.is_valid();
        let end = match ended {
            Ended::Returned => guard.end(RunState::Succeeded, ""),
            Ended::Failed(error) => guard.log_error(error).end(RunState::Failed, ""),
            Ended::Panicked => guard.end(RunState::Failed, "the body panicked"),
            Ended::Dropped => guard.end(RunState::Cancelled, ""),
        };
        let _logged = end.await;
        has_succeeded
    }
}
