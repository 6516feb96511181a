//! [`Job`]: the settings of a job, and the decision whether to run it.

use super::book::Book;
use crate::api::acquire::MAX_EXPIRED;
use crate::api::body::until_lost;
use crate::backend::Note;
use crate::client::watchdog::while_polled;
use crate::pieces::into_lock::check_client;
use crate::reading::bare;
use crate::types::ledger::{self, Ledger, Occasion, USUAL_SKEW, millis_at};
use crate::types::note::MOVE_KEYS;
use crate::{
    Error, ErrorKind, Held, IntoLock, JobGuard, JobRun, Lock, LockInfo, LockKey, Locks, Mode, Moment, Period, Result,
    RunState,
};
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

impl Locks {
    /// Returns the job with this key, or with this exclusive [`Lock`] and its settings. The store records each run, so that the work
    /// succeeds once per period or id, however many machines start it.
    ///
    /// A crash between the work and its record repeats the work. So does a store that loses its data.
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
            id: None,
            due_at: None,
            is_forced: false,
            has_max_hold_from_history: false,
        }
    }
}

/// Work whose runs the store records: see [`Locks::job`]. Without a period or an id, each call runs it.
#[derive(Clone, Debug)]
#[must_use = "a `Job` does nothing until you run it"]
#[non_exhaustive]
pub struct Job {
    pub(crate) locks: Locks,
    lock: Lock,
    period: Option<Period>,
    id: Option<String>,
    due_at: Option<SystemTime>,
    waits: bool,
    is_forced: bool,
    has_max_hold_from_history: bool,
}

/// What a call of a [`Job`] has done.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum JobOutcome<T> {
    /// This caller ran the work. From [`Job::begin`]: this caller must run it.
    Ran(T),
    /// This earlier run has done the work.
    AlreadyDone(JobRun),
    /// Another caller holds the job's lock, and may still fail. A caller that [waits](Job::wait) never gets this.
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

impl Job {
    /// The maximum length of an id, in bytes.
    pub const MAX_ID_BYTES: usize = ledger::MAX_ID_BYTES;
    /// A job remembers the last this many ids that have succeeded. An older id runs again.
    pub const REMEMBERED_IDS: usize = ledger::REMEMBERED_IDS;

    /// Runs the work unless it has succeeded in the present [`Period`] or in a later one. The caller's wall clock selects the period.
    pub fn once_per(mut self, period: impl Into<Period>) -> Self {
        self.period = Some(period.into());
        self
    }

    /// Runs the work unless it has succeeded for this id, such as the version of a schema. White space and quotes around it are ignored.
    pub fn once_for(mut self, id: impl AsRef<str>) -> Self {
        self.id = Some(bare(id.as_ref()).to_owned());
        self
    }

    /// Sets the time that selects the period, for a caller that may start late. The default is the time of each call.
    pub fn due_at(mut self, time: SystemTime) -> Self {
        self.due_at = Some(time);
        self
    }

    /// Waits while the job runs elsewhere, and takes over if that run does not succeed.
    pub fn wait(mut self) -> Self {
        self.waits = true;
        self
    }

    /// Like [`wait`](Self::wait), but fails with [`TimedOut`](ErrorKind::TimedOut) after this time.
    pub fn wait_at_most(mut self, limit: Duration) -> Self {
        self.lock = self.lock.wait_at_most(limit);
        self.wait()
    }

    /// Runs the work even if it is done. If this run fails, the earlier success still counts.
    pub fn force(mut self) -> Self {
        self.is_forced = true;
        self
    }

    /// Stops a run after [`usual_max_hold`](crate::JobHistory::usual_max_hold). The lock's own [`max_hold`](Lock::max_hold) applies too.
    pub fn max_hold_from_history(mut self) -> Self {
        self.has_max_hold_from_history = true;
        self
    }

    /// Checks the settings, without a request.
    ///
    /// # Errors
    /// [`InvalidConfig`](ErrorKind::InvalidConfig), or [`InvalidKey`](ErrorKind::InvalidKey). A job's key has at most 200 bytes.
    pub fn check(&self) -> Result<()> {
        self.turn().map(drop)
    }

    /// Takes the lock, runs `body` unless the work is done, and records the outcome. If `body` fails, the next caller tries again.
    /// If the lock is lost, `body` is dropped.
    ///
    /// If a success can't be recorded, the client logs a warning, and the caller still gets the output. To get an error instead, use
    /// [`begin`](Self::begin).
    ///
    /// # Cancel safety
    /// If the future is dropped, `body` is dropped as well, and the run is recorded as cancelled.
    ///
    /// # Errors
    /// The error of `body`, and those of [`Lock::run`] and [`check`](Self::check).
    pub fn run<F, Fut, T, E>(&self, body: F) -> impl Future<Output = Result<JobOutcome<T>, E>> + use<F, Fut, T, E>
    where
        F: FnOnce(Held) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let begin = self.begin();
        async move {
            let mut guard = match begin.await?.ran() {
                Ok(guard) => guard,
                Err(skipped) => return Ok(skipped),
            };
            let output = until_lost(guard.lost(), body, guard.held()).await;
            let kept = guard.check();
            let (state, detail) = output.as_ref().map_or((RunState::Cancelled, ""), verdict);
            let _logged = guard.end(state, detail).await;
            outcome(output.map_err(|cause| guard.loss(cause))?, kept)
        }
    }

    /// Like [`run`](Self::run), but returns a guard with which the caller ends the run. If the lock is lost before the
    /// caller has the guard, the call starts again.
    ///
    /// # Cancel safety
    /// Cancel-safe: a dropped future leaves no lock behind. The history may show a cancelled run.
    ///
    /// # Errors
    /// The errors of [`Lock::acquire`] and [`check`](Self::check).
    pub fn begin(&self) -> impl Future<Output = Result<JobOutcome<JobGuard>>> + Send + use<> {
        let this = self.clone();
        Box::pin(async move {
            let turn = this.turn()?;
            let limit = if this.waits { this.lock.0.wait_at_most } else { Some(Duration::ZERO) };
            let mut time_up = limit.map(|limit| this.locks.clock().now() + limit);
            let mut losses = 0;
            loop {
                // Most callers find the work done. Under the lock, they would take each other for a running job.
                match this.look(&turn).await {
                    Ok(Some(done)) => return Ok(JobOutcome::AlreadyDone(done)),
                    Err(error) if !(this.waits && error.is_retryable()) => return Err(error),
                    _ => {}
                }
                match while_polled(&turn.book.store, this.clone().take(turn.clone(), time_up)).await {
                    Some(Err(error)) if error.kind() == ErrorKind::LeaseLost && losses + 1 < MAX_EXPIRED => {
                        losses += 1;
                        continue;
                    }
                    Some(begun) => return begun,
                    None => {}
                }
                tracing::warn!(key = %turn.book.name, "the lock was released, because the job's future was not polled for a second");
                if !this.waits {
                    // This call's own lock, which is still being released, is no run elsewhere.
                    time_up = Some(turn.book.in_op_timeout());
                }
            }
        })
    }

    async fn take(mut self, turn: Turn, time_up: Option<Moment>) -> Result<JobOutcome<JobGuard>> {
        self.lock.0.wait_at_most = time_up.map(|time_up| time_up.since(self.locks.clock().now()));
        match self.lock.acquire().await {
            Ok(lock) => self.locks.0.store.calls.call(JobGuard::begin(turn, lock.held(), Some(lock))).await,
            Err(error) => {
                error.lock_info().filter(|_| !self.waits).cloned().map(JobOutcome::RunningElsewhere).ok_or(error)
            }
        }
    }

    /// Like [`begin`](Self::begin), for a caller that already holds the job's lock, for example through [`Locks::all`]. The caller
    /// releases the lock after the run has ended.
    ///
    /// # Cancel safety
    /// The same as for [`begin`](Self::begin).
    ///
    /// # Errors
    /// The errors of [`begin`](Self::begin). Another lock than the job's is [`InvalidConfig`](ErrorKind::InvalidConfig).
    pub async fn begin_with(&self, held: &Held) -> Result<JobOutcome<JobGuard>> {
        let turn = self.turn()?;
        let Book { store, name } = &turn.book;
        if held.key() != name || held.mode() != Mode::Exclusive || !Arc::ptr_eq(held.store(), store) {
            return Err(Error::invalid_config(format!("the job needs the exclusive lock {name:?} of its own client")));
        }
        held.store().calls.call(JobGuard::begin(turn, held.clone(), None)).await
    }

    /// Returns the run because of which a call would now skip the work. It takes no lock.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// The errors of [`Locks::inspect`] and [`check`](Self::check).
    pub async fn done(&self) -> Result<Option<JobRun>> {
        self.look(&self.turn()?).await
    }

    async fn look(&self, turn: &Turn) -> Result<Option<JobRun>> {
        self.locks.0.connect().await?;
        self.lock.requested_ttl()?;
        Ok(turn.done_in(&turn.book.read().await?))
    }

    pub(super) fn book(&self) -> Result<Book> {
        check_client(&self.lock, &self.locks)?;
        let name = self.locks.0.key(&self.lock.0.key)?;
        check_name(&name)?;
        Ok(Book { store: self.locks.0.store.clone(), name })
    }

    fn turn(&self) -> Result<Turn> {
        let book = self.book()?;
        if self.lock.0.mode != Some(Mode::Exclusive) || self.lock.0.at_least.is_some_and(|time| !time.is_zero()) {
            return Err(Error::invalid_config("a job needs an exclusive lock without at_least; remove that setting"));
        }
        let occasion = match (&self.period, &self.id) {
            (Some(_), Some(_)) => return Err(Error::invalid_config("the job has a period and an id; use one of them")),
            (Some(period), None) => Some(period.around(millis_at(self.due_at.unwrap_or(self.locks.clock().wall())))?),
            (None, Some(id)) => Some(checked_id(id)?),
            (None, None) => None,
        };
        let Self { is_forced, has_max_hold_from_history, .. } = *self;
        Ok(Turn { book, occasion, label: self.lock.0.label(), is_forced, has_max_hold_from_history })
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

fn check_name(name: &LockKey) -> Result<()> {
    let bytes = name.as_str().len();
    let wrong = if bytes > Note::MAX_NAME_BYTES {
        format!("the job's key has {bytes} bytes with the prefix; use at most {}", Note::MAX_NAME_BYTES)
    } else if name.as_str().starts_with(MOVE_KEYS) {
        format!("keys that begin with {MOVE_KEYS} are dlock's own; give the job another key")
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::InvalidKey, wrong))
}

fn checked_id(id: &str) -> Result<Occasion> {
    // JSON needs two bytes for each of these.
    let bytes = id.len() + id.matches(['"', '\\']).count();
    Err(Error::invalid_config(if id.is_empty() {
        "the job's id is empty; give an id such as schema-42".to_owned()
    } else if bytes > Job::MAX_ID_BYTES {
        format!("the job's id takes {bytes} bytes; use at most {}, for example a hash", Job::MAX_ID_BYTES)
    } else if let Some(at) = id.find(char::is_control) {
        format!("the job's id has a control character at byte {at}; remove it")
    } else {
        return Ok(Occasion::Id(id.to_owned()));
    }))
}

/// One call of a job, with checked settings.
#[derive(Clone)]
pub(super) struct Turn {
    pub(super) book: Book,
    pub(super) occasion: Option<Occasion>,
    pub(super) label: Arc<str>,
    is_forced: bool,
    pub(super) has_max_hold_from_history: bool,
}

impl Turn {
    pub(super) fn done_in(&self, ledger: &Ledger) -> Option<JobRun> {
        let done = ledger.done(self.occasion.as_ref().filter(|_| !self.is_forced)?)?.public();
        if done.period.is_some_and(|start| start > self.book.store.clock.wall() + USUAL_SKEW) {
            tracing::warn!(
                key = %self.book.name,
                by = done.label,
                "the job is skipped because of a run in the future; correct the clock that is wrong, and forget the job"
            );
        }
        Some(done)
    }
}
