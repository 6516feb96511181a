//! [`Job`]: the settings of a job, and its calls.

use super::call::Try;
use super::crontab::LineOptions;
use super::notes::JobNotes;
use super::outcome::{JobOutcome, outcome, verdict};
use crate::api::body::until_lost;
use crate::api::spans;
use crate::client::runtime::{cooperate, cooperative};
use crate::job_formats::ledger;
use crate::user_input::bare;
use crate::{
    BoxFuture, Error, Held, HolderId, IntoLock, JobGuard, JobRun, Lock, Locks, Mode, Moment, Period, Result, RunState,
};
use futures_util::TryFutureExt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tracing::Instrument;

impl Locks {
    /// Returns the job with this key, or with this exclusive [`Lock`] and its settings. The store records each run, so
    /// that the work succeeds once per period or id, however many machines start it. With [`spawn`](Job::spawn),
    /// the job also starts itself.
    ///
    /// The work runs again if the process crashes before its success is recorded, or if the store loses its data.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use dlock_core::JobOutcome;
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// let migration = locks.job("migrate").once_for("schema-42").wait();
    /// assert!(matches!(migration.run(|_| migrate()).await?, JobOutcome::Ran(())));
    /// assert!(matches!(migration.run(|_| migrate()).await?, JobOutcome::AlreadyDone(_)));
    /// # Ok(())
    /// # }
    /// # async fn migrate() -> Result<(), Box<dyn std::error::Error>> { Ok(()) }
    /// ```
    pub fn job(&self, lock: impl IntoLock) -> Job {
        let lock = lock.into_lock(self);
        Job {
            locks: self.clone(),
            waits: lock.0.wait_at_most.is_some(),
            lock,
            period: None,
            schedule: None,
            id: None,
            due_at: None,
            attempts: None,
            is_forced: false,
            max_hold_from_history: None,
            caller: Caller::Program,
        }
    }
}

/// Work whose runs the store records: see [`Locks::job`]. Without a period or an id, each call runs it.
///
/// The history has the last 20 runs, or fewer if long labels and ids fill its 8 kB. The success or the used attempts
/// of each id stay until you [forget](Self::forget) the job. Even then, a job leaves up to 2 kB in the store, so don't
/// create a job per request.
#[derive(Clone, Debug)]
#[must_use = "a `Job` does nothing until you run it"]
#[non_exhaustive]
pub struct Job {
    pub(crate) locks: Locks,
    pub(super) lock: Lock,
    pub(super) period: Option<Period>,
    pub(super) schedule: Option<Period>,
    pub(super) id: Option<String>,
    pub(super) due_at: Option<SystemTime>,
    pub(super) attempts: Option<u32>,
    pub(super) waits: bool,
    pub(super) is_forced: bool,
    /// The shortest limit that the history may set. `None` if it sets no limit.
    pub(super) max_hold_from_history: Option<Duration>,
    pub(super) caller: Caller,
}

/// Who calls a job.
#[derive(Clone, Debug)]
pub(super) enum Caller {
    Program,
    /// `dlock run`, under the holders of the commands around it.
    Command {
        outer: Vec<HolderId>,
    },
    CrontabLine(LineOptions),
}

impl Job {
    /// The maximum length of an id, in bytes.
    pub const MAX_ID_BYTES: usize = ledger::MAX_ID_BYTES;
    /// How many successful ids the [history](Self::history) shows. The job also remembers all older ones.
    pub const REMEMBERED_IDS: usize = ledger::REMEMBERED_IDS;

    /// Runs the job at the times of a cron expression, or at the start of each [`Period`]. Use it with
    /// [`spawn`](Self::spawn). Your function can read its scheduled time from [`Held::scheduled_at`]. Cron expressions
    /// need the cargo feature `calendar`, which `dlocks` enables by default.
    ///
    /// ```
    /// # use dlock_core as dlocks;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// # #[cfg(feature = "calendar")] {
    /// let nightly = "0 3 * * *".parse::<dlocks::Period>()?.in_time_zone("Europe/Berlin")?;
    /// let report = locks.job("report").schedule(nightly).spawn(send_report)?;
    /// // At shutdown:
    /// report.stop().await?;
    /// # }
    /// # Ok(())
    /// # }
    /// # async fn send_report(_: dlocks::Held) -> dlocks::Result<()> { Ok(()) }
    /// ```
    ///
    /// A new job waits for its first scheduled time, because times that predate the schedule are ignored. If no replica
    /// was running at the most recent scheduled time, the job catches up on that run when one starts.
    ///
    /// The job shares its history with [`once_per`](Self::once_per) and `dlock run`, so you can migrate from those one
    /// machine at a time. Calling [`run`](Self::run) or [`begin`](Self::begin) yourself works as with `once_per`: the
    /// call belongs to the most recent scheduled time, and skips the work if that run has succeeded.
    ///
    /// # Changing the schedule
    ///
    /// You can change the schedule one machine at a time. These rules also apply to a rollback:
    ///
    /// - **Work is not repeated.** A success under the old schedule stands in for the nearest run of the new one,
    ///   unless that run is scheduled more than half of the old period later (twelve hours for a daily job). For
    ///   example, if you move a daily job from 03:00 to 04:00 and deploy at 03:30, it next runs tomorrow. If two new
    ///   runs are equally near, the success stands in for both. A run that started late also stands in for the new runs
    ///   that were scheduled before its start. If only the time zone changes, a success also stands in for the same
    ///   date and time in the new zone, if that comes before the old schedule's next run.
    /// - **The next run of the old schedule is not skipped.** The nearest new run takes its place. If that scheduled
    ///   time has passed without a success, the job either runs once more at the old time or reports the run as missed.
    ///   For example, if you move the job from 04:00 to 03:00 and deploy at 03:30, it runs today at 04:00.
    /// - **A change does not catch up** on a run that was scheduled during a pause, has no attempts left, or predates
    ///   the job. With `once_per`, however, a change after the attempts were exhausted starts the job immediately,
    ///   because the current period has no success.
    pub fn schedule(mut self, times: impl Into<Period>) -> Self {
        self.schedule = Some(times.into().for_schedule());
        self
    }

    /// Runs the work unless it has succeeded in the current [`Period`] or in a later one. The caller's wall clock
    /// selects the period. The work finds the period's beginning in [`Held::scheduled_at`].
    ///
    /// A success from a clock that is far ahead makes all callers skip the job. They log a warning, and the job becomes
    /// overdue until you [forget](Self::forget) it.
    ///
    /// For work at a time of day, use [`schedule`](Self::schedule): a new job with `once_per` runs immediately. With
    /// either, you can change the period one machine at a time. A caller warns if it skips the work because of a
    /// success whose period had a different length.
    pub fn once_per(mut self, period: impl Into<Period>) -> Self {
        self.period = Some(period.into());
        self
    }

    /// Runs the work unless it has succeeded for this id, such as the version of a schema. White space and quotes
    /// around it are ignored.
    ///
    /// A job runs one id at a time, so calls for other ids wait. It remembers each success until you
    /// [forget](Self::forget) the job.
    pub fn once_for(mut self, id: impl AsRef<str>) -> Self {
        self.id = Some(bare(id.as_ref()).to_owned());
        self
    }

    /// Sets the time that selects the period, for a caller that may start late. The default is the time of each call.
    pub fn due_at(mut self, time: SystemTime) -> Self {
        self.due_at = Some(time);
        self
    }

    /// Waits while the job runs elsewhere, and takes over if that run does not succeed. During an outage, the call
    /// retries for the time in [`outage`](crate::LocksBuilder::outage).
    pub fn wait(mut self) -> Self {
        self.waits = true;
        self
    }

    /// Like [`wait`](Self::wait), but fails with [`TimedOut`](crate::ErrorKind::TimedOut) after this time. Until
    /// then, the call also retries during an outage.
    pub fn wait_at_most(mut self, limit: Duration) -> Self {
        self.lock = self.lock.wait_at_most(limit);
        self.wait()
    }

    /// Sets the maximum number of attempts per period or id, across all machines. Once they are exhausted, calls fail
    /// with [`OutOfAttempts`](crate::ErrorKind::OutOfAttempts).
    ///
    /// Every start counts, even if the run crashes or is cancelled, unless its client knows that your code was never
    /// called. So use `attempts(1)` for work that must run at most once. Changing the schedule does not reset the
    /// count, because an attempt is charged to every period that its success would have completed.
    ///
    /// By default, a [spawned](Self::spawn) job counts only failed runs, and other calls have no limit. Pass `u32::MAX`
    /// for unlimited attempts.
    pub fn attempts(mut self, limit: u32) -> Self {
        self.attempts = Some(limit);
        self
    }

    /// Runs the work even if it is done or has no attempt left. If this run fails, the earlier success still counts.
    pub fn force(mut self) -> Self {
        self.is_forced = true;
        self
    }

    /// Stops a run after this time, and records it as failed: see [`Lock::max_hold`].
    pub fn max_hold(mut self, limit: Duration) -> Self {
        self.lock = self.lock.max_hold(limit);
        self
    }

    /// Stops a run after [`usual_max_hold`](crate::JobHistory::usual_max_hold). [`max_hold`](Self::max_hold) applies
    /// too.
    pub fn max_hold_from_history(mut self) -> Self {
        self.max_hold_from_history = Some(Duration::ZERO);
        self
    }

    /// Checks the settings, without a request.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig), or [`InvalidKey`](crate::ErrorKind::InvalidKey).
    /// A job's key has at most 200 bytes.
    pub fn check(&self) -> Result<()> {
        self.call().map(drop)
    }

    /// Takes the lock, runs `body` unless the work is done, and records the outcome. If `body` fails, the next caller
    /// tries again. If the lock is lost, `body` is dropped.
    ///
    /// If a success can't be recorded, the client logs a warning, and the caller still gets the output. To get an error
    /// instead, use [`begin`](Self::begin).
    ///
    /// ```
    /// # use dlock_core as dlocks;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// let day = std::time::Duration::from_secs(24 * 3_600);
    /// match locks.job("report").once_per(day).run(send_report).await? {
    ///     dlocks::JobOutcome::Ran(()) => println!("this replica has sent the report"),
    ///     _ => println!("another run has sent it, or is sending it"),
    /// }
    /// # Ok(())
    /// # }
    /// # async fn send_report(_: dlocks::Held) -> dlocks::Result<()> { Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    /// If the future is dropped, `body` is dropped as well, and the run is recorded as cancelled in the
    /// [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// The error of `body`, and those of [`Lock::run`] and [`begin`](Self::begin).
    pub fn run<F, Fut, T, E>(&self, body: F) -> impl Future<Output = Result<JobOutcome<T>, E>> + use<F, Fut, T, E>
    where
        F: FnOnce(Held) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let begin = self.begin_unstarted();
        async move {
            let mut guard = match begin.await?.ran() {
                Ok(guard) => guard,
                Err(skipped) => return Ok(skipped),
            };
            let lost = guard.lost();
            let held = guard.held();
            let span = spans::job(&held);
            let body = |held| {
                guard.start();
                body(held)
            };
            let output = until_lost(lost, body, held, Result::is_err).instrument(span.clone()).await;
            let kept = guard.check();
            let (state, detail) = output.as_ref().map_or((RunState::Cancelled, ""), verdict);
            spans::end_work(span, &guard, state == RunState::Failed);
            let _logged = guard.end(state, detail).await;
            outcome(output.map_err(|cause| guard.loss(cause))?, kept)
        }
    }

    /// Like [`run`](Self::run), but returns a guard with which the caller ends the run. If the lock is lost before the
    /// caller has the guard, the call starts again.
    ///
    /// # Cancel safety
    /// Cancel-safe: a dropped future leaves no lock behind. The clean-up runs in the
    /// [background](crate::Locks#shutdown). The history may show a cancelled run.
    ///
    /// # Errors
    /// The errors of [`Lock::acquire`] and [`check`](Self::check),
    /// [`OutOfAttempts`](crate::ErrorKind::OutOfAttempts) and [`Paused`](crate::ErrorKind::Paused).
    pub fn begin(&self) -> impl Future<Output = Result<JobOutcome<JobGuard>>> + Send + use<> {
        self.begin_unstarted().map_ok(JobOutcome::started)
    }

    fn begin_unstarted(&self) -> BoxFuture<Result<JobOutcome<JobGuard>>> {
        let this = self.clone();
        Box::pin(cooperative(async move {
            let call = this.call()?;
            match this.start(&call).await? {
                Ok(guard) => Ok(JobOutcome::Ran(guard)),
                Err(skip) => call.outcome(skip),
            }
        }))
    }

    /// Like [`begin`](Self::begin), for a caller that already holds the job's lock, for example through [`Locks::all`].
    /// The caller releases the lock after the run has ended.
    ///
    /// # Cancel safety
    /// The same as for [`begin`](Self::begin).
    ///
    /// # Errors
    /// The errors of [`begin`](Self::begin). Another lock than the job's is
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig).
    pub async fn begin_with(&self, held: &Held) -> Result<JobOutcome<JobGuard>> {
        let call = self.call()?;
        let JobNotes { store, name, .. } = &call.notes;
        if held.key() != name || held.mode() != Mode::Exclusive || !Arc::ptr_eq(held.store(), store) {
            return Err(Error::invalid_config(format!("the job needs the exclusive lock {name:?} of its own client")));
        }
        self.warn_of_monday(&call.report);
        call.wait_for_period().await;
        let limit = self.time_limit().map_or(Moment::MIN, |limit| limit.min(held.valid_until()));
        loop {
            let begin = JobGuard::begin(call.clone(), held.clone(), None, limit.max(call.notes.in_op_timeout()));
            match held.store().calls.call(begin).await?.unless_lost()? {
                Try::Begun(guard) => return Ok(JobOutcome::Ran(guard).started()),
                Try::Skipped(skip) => return call.outcome(skip),
                Try::Waiting(_) | Try::Again => {}
            }
        }
    }

    /// Returns the successful run that would make a call skip the work now. It takes no lock.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// The errors of [`Locks::inspect`] and [`check`](Self::check).
    pub async fn done(&self) -> Result<Option<JobRun>> {
        let call = self.call()?;
        let ledger = self.read_runs(&call).await;
        cooperate().await;
        Ok(call.done_in(&ledger?))
    }
}
