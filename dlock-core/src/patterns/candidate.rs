//! [`Candidate`]: takes part in an election in the background.

use super::background::{Control, Ended, State, Task, Work};
use super::election::log_resignation;
use crate::api::spans;
use crate::time::backoff::jitter;
use crate::{Clock, Election, Error, ErrorKind, FencingToken, Held, Moment, Result};
use futures_util::FutureExt;
use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::DropGuard;

/// The pauses after failures of the work double between these two. They start again after a term that has lasted the
/// longest pause.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// What a candidate does after its work has failed or panicked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnFailure {
    Leave,
    Campaign,
}

impl Election {
    /// Does what [`run`](Self::run) does, in a new task, and returns a handle that says whether this candidate leads.
    ///
    /// Each term calls `work`. If it panics, or returns without having seen a loss, the candidate resigns permanently,
    /// with a warning. So a leader without work passes `|_| std::future::pending()`, and work that can fail belongs
    /// in [`spawn_fallible`](Self::spawn_fallible). The task runs on the caller's tokio runtime, or else on the
    /// client's, where `work` must not block, or the client can't renew its locks. For blocking work, use
    /// [`blocking::Election::run`](crate::blocking::Election::run).
    ///
    /// An error of [`campaign`](Self::campaign) ends the candidate, with one exception. On a
    /// [lazy](crate::Config::lazy) client whose credentials come from a file or a provider, the candidate logs
    /// [`Unauthorized`](ErrorKind::Unauthorized) and retries, because the credentials may still be corrected.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// let mut candidate = locks.election("scheduler").spawn("10.0.0.7:8080", |_| std::future::pending());
    /// let token = candidate.changed().await?;
    /// assert!(token.is_some() && candidate.is_leader());
    /// candidate.resign().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn spawn<F, Fut>(&self, address: impl Into<String>, mut work: F) -> Candidate
    where
        F: FnMut(Held) -> Fut + Send + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        let work = Work::new(move |held| work(held).map(Ok::<(), Infallible>));
        self.spawn_work(address.into(), work, OnFailure::Leave)
    }

    /// Like [`spawn`](Self::spawn), for work that can fail. After an error or a panic, the candidate logs a warning,
    /// resigns, backs off, and campaigns again. The backoff grows from half a second to 30 s.
    ///
    /// ```
    /// # use dlock_core as dlocks;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// async fn lead(held: dlocks::Held) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    ///     while !held.is_resigning() {
    ///         held.check()?; // is_resigning does not report a lost lock
    ///         process_batch().await?;
    ///     }
    ///     Ok(())
    /// }
    /// let candidate = locks.election("scheduler").spawn_fallible("10.0.0.7:8080", lead);
    /// // At shutdown:
    /// candidate.resign_within(std::time::Duration::from_secs(20)).await?;
    /// # Ok(())
    /// # }
    /// # async fn process_batch() -> std::io::Result<()> { Ok(tokio::task::yield_now().await) }
    /// ```
    pub fn spawn_fallible<F, Fut, E>(&self, address: impl Into<String>, work: F) -> Candidate
    where
        F: FnMut(Held) -> Fut + Send + 'static,
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + 'static,
    {
        self.spawn_work(address.into(), Work::new(work), OnFailure::Campaign)
    }

    fn spawn_work(&self, address: String, mut work: Work, on_failure: OnFailure) -> Candidate {
        let this = self.clone();
        let key = self.locks.0.key(&self.lock.0.key).ok();
        let task = Task::spawn(&self.locks, key, false, |control| async move {
            // The work must outlive the log line, because Python stops the candidate as soon as the work is dropped.
            let ended = this.serve(&address, &mut work, on_failure, &control).await;
            let key = &this.lock.0.key;
            match &ended {
                Err(error) if error.kind() != ErrorKind::Closed => {
                    tracing::warn!(key, error = %error.chain(), "the candidate has left the election");
                }
                Ok(()) if !control.is_stopping() => {
                    tracing::warn!(key, "the candidate has left the election, because its work has returned");
                }
                _ => tracing::info!(key, "the candidate has left the election"),
            }
            ended
        });
        let _last = Arc::new(task.abort.clone().drop_guard());
        Candidate { task, seen: None, clock: self.locks.clock().clone(), _last }
    }

    async fn serve(&self, address: &str, work: &mut Work, on_failure: OnFailure, control: &Control) -> Result<()> {
        let clock = self.locks.clock();
        let mut pause = FIRST_PAUSE;
        let retried = self.locks.0.store.settings.awaits_credentials.then_some(ErrorKind::Unauthorized);
        while let Some(term) = control.unless_stopped(self.campaign_with(address.to_owned(), retried)).await {
            let term = term?;
            let began = clock.now();
            term.set_resigning(control.stop.child_token());
            let span = spans::term(&term);
            let ended = control.work(work, term.held(), span.clone()).await;
            spans::end_work(span, &term, matches!(ended, Ended::Failed { .. } | Ended::Panicked));
            let error = match ended {
                Ended::Failed { log: error, .. } => error,
                Ended::Panicked if on_failure == OnFailure::Campaign => "the work panicked".to_owned(),
                Ended::Panicked => {
                    log_resignation(term.resign().await);
                    return Err(Error::new(ErrorKind::Unexpected, "the leader's work panicked"));
                }
                Ended::Returned | Ended::Dropped if term.was_loss_seen() => continue,
                Ended::Returned | Ended::Dropped => return term.resign().await,
            };
            tracing::warn!(key = %term.key(), token = %term.token(), error, "the leader's work has failed");
            if term.is_valid() {
                log_resignation(term.resign().await);
            } else {
                drop(term);
            }
            if clock.now().since(began) >= LONGEST_PAUSE {
                pause = FIRST_PAUSE;
            }
            control.sleep(jitter(pause)).await?;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
        Ok(())
    }
}

/// A candidate in the background: see [`Election::spawn`]. Dropping the last clone stops the work, and resigns in the
/// [background](crate::Locks#shutdown).
#[derive(Clone, Debug)]
#[must_use = "dropping the last handle leaves the election"]
#[non_exhaustive]
pub struct Candidate {
    task: Task,
    /// What `changed` has returned last.
    seen: Option<FencingToken>,
    clock: Clock,
    _last: Arc<DropGuard>,
}

impl Candidate {
    /// The current term, or `None` unless this candidate leads. It reads only the local clock, as [`Held::is_valid`]
    /// does.
    pub fn held(&self) -> Option<Held> {
        match &*self.task.state.borrow() {
            State::Working(held) if held.is_valid() => Some(held.clone()),
            _ => None,
        }
    }

    /// The fencing token of the current term, or `None` unless this candidate leads.
    pub fn token(&self) -> Option<FencingToken> {
        self.held().map(|held| held.token())
    }

    /// Whether this candidate leads now.
    pub fn is_leader(&self) -> bool {
        self.held().is_some()
    }

    /// Waits until [`token`](Self::token) differs from what this method has returned last, or at first from `None`.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// Fails once the candidate has left the election: with the error that ended it, or else with
    /// [`Closed`](ErrorKind::Closed).
    pub async fn changed(&mut self) -> Result<Option<FencingToken>> {
        loop {
            self.task.state.mark_unchanged();
            let held = self.held();
            let token = held.as_ref().map(Held::token);
            if std::mem::replace(&mut self.seen, token) != token {
                return Ok(token);
            }
            // The loss is reported even if the work blocks the candidate's task (rule V4).
            if let Some(held) = held {
                held.lost().await;
            } else if self.task.state.changed().await.is_err() {
                self.task.left(Moment::MAX).await?;
                return Err(Error::new(ErrorKind::Closed, "the candidate has left the election"));
            }
        }
    }

    /// Drops the work, then lets the next candidate lead, and leaves the election. This applies to all clones. If a
    /// thread of the work still has its [`Held`], the next candidate [waits for it](crate::Lock::run_fallible).
    ///
    /// When the call returns, a standby has also left the store's queue. During an outage, all calls of a
    /// [shutdown](crate::Locks#shutdown) together wait for about one `op_timeout`. A standby then logs a warning,
    /// returns `Ok`, and keeps trying in the background.
    ///
    /// # Cancel safety
    /// Cancel-safe: a call that has started is completed in the [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// The error that has ended the candidate earlier, or one of [`Leadership::resign`](crate::Leadership::resign).
    pub async fn resign(&self) -> Result<()> {
        self.task.abort.cancel();
        self.task.left(Moment::MAX).await
    }

    /// Like [`resign`](Self::resign), but lets the work finish its batch first. The work learns of the call from
    /// [`Held::is_resigning`] or [`Held::resigning`], and should then return. After `limit`, it is dropped.
    ///
    /// `limit` also shortens a standby's wait during an outage, but a healthy store has at least 250 ms. A leader's
    /// release follows its work, and may take `op_timeout` more.
    ///
    /// # Cancel safety
    /// If the future is dropped, the candidate still leaves when its work returns, but `limit` no longer applies.
    ///
    /// # Errors
    /// The same errors as [`resign`](Self::resign).
    pub async fn resign_within(&self, limit: Duration) -> Result<()> {
        self.task.ask_to_stop();
        let time_up = self.clock.now() + limit;
        if self.clock.timeout_at(time_up, self.task.ended()).await.is_none() {
            if let Some(held) = self.held() {
                tracing::warn!(key = %held.key(), ?limit, "the leader's work has not returned in time; resigning now");
            }
            self.task.abort.cancel();
        }
        self.task.left(time_up).await
    }
}
