//! [`Candidate`]: takes part in an election in the background.

use super::election::log_resignation;
use crate::api::body::until_lost;
use crate::{Election, Error, ErrorKind, FencingToken, Held, Result};
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

#[derive(Clone, Debug)]
enum State {
    Campaigning,
    Leading(Held),
    Ended(Result<()>),
}

impl Election {
    /// Does what [`run`](Self::run) does, in a new task, and returns a handle that says whether this candidate leads.
    ///
    /// Each term calls `work`. If it panics, or returns without having seen a loss, the candidate resigns for good. So a leader without
    /// work passes `|_| std::future::pending()`. The task runs on the caller's tokio runtime, or else on the client's.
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
    pub fn spawn<F, Fut>(&self, address: impl Into<String>, work: F) -> Candidate
    where
        F: FnMut(Held) -> Fut + Send + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        let (report, state) = watch::channel(State::Campaigning);
        let stop = CancellationToken::new();
        let candidate = Candidate { state, seen: None, stop: stop.clone(), _last: Arc::new(stop.clone().drop_guard()) };
        let runtime = self.locks.runtime();
        if let Err(error) = runtime.check() {
            report.send_replace(State::Ended(Err(error)));
            return candidate;
        }
        let this = self.clone();
        let address = address.into();
        let task = async move {
            let ended = this.serve(&address, work, &report, &stop).await;
            if let Some(error) = ended.as_ref().err().filter(|error| error.kind() != ErrorKind::Closed) {
                tracing::warn!(key = this.lock.0.key, error = %error.chain(), "the candidate has left the election");
            }
            report.send_replace(State::Ended(ended));
        };
        match tokio::runtime::Handle::try_current() {
            Ok(current) => drop(current.spawn(task)),
            Err(_) => drop(runtime.spawn(task)),
        }
        candidate
    }

    async fn serve<Fut: Future<Output = ()> + Send>(
        &self,
        address: &str,
        mut work: impl FnMut(Held) -> Fut + Send,
        report: &watch::Sender<State>,
        stop: &CancellationToken,
    ) -> Result<()> {
        while let Some(term) = stop.run_until_cancelled(self.campaign(address.to_owned())).await {
            let term = term?;
            report.send_replace(State::Leading(term.held()));
            let ended = stop.run_until_cancelled(until_lost(term.lost(), &mut work, term.held())).await;
            report.send_replace(State::Campaigning);
            if matches!(ended, Some(Ok(Err(_)))) {
                log_resignation(term.resign().await);
                return Err(Error::new(ErrorKind::Unexpected, "the leader's work panicked"));
            }
            if !term.was_loss_seen() {
                return term.resign().await;
            }
        }
        Ok(())
    }
}

/// A candidate in the background: see [`Election::spawn`]. Dropping the last clone stops the work, and resigns in the background.
#[derive(Clone, Debug)]
#[must_use = "dropping the last handle leaves the election"]
#[non_exhaustive]
pub struct Candidate {
    state: watch::Receiver<State>,
    /// What `changed` has returned last.
    seen: Option<FencingToken>,
    stop: CancellationToken,
    _last: Arc<DropGuard>,
}

impl Candidate {
    /// The present term, or `None` unless this candidate leads. It reads only the local clock, as [`Held::is_valid`] does.
    pub fn held(&self) -> Option<Held> {
        match &*self.state.borrow() {
            State::Leading(held) if held.is_valid() => Some(held.clone()),
            _ => None,
        }
    }

    /// The fencing token of the present term, or `None` unless this candidate leads.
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
    /// Fails once the candidate has left the election: with the error that ended it, or else with [`Closed`](ErrorKind::Closed).
    pub async fn changed(&mut self) -> Result<Option<FencingToken>> {
        loop {
            self.state.mark_unchanged();
            let held = self.held();
            let token = held.as_ref().map(Held::token);
            if std::mem::replace(&mut self.seen, token) != token {
                return Ok(token);
            }
            // The loss is reported even if the work blocks the candidate's task (rule V4).
            if let Some(held) = held {
                held.lost().await;
            } else if self.state.changed().await.is_err() {
                return self.result().and(Err(Error::new(ErrorKind::Closed, "the candidate has left the election")));
            }
        }
    }

    /// Drops the work, then lets the next candidate lead, and leaves the election. This applies to all clones.
    ///
    /// # Cancel safety
    /// Cancel-safe: a call that has started is completed in the background.
    ///
    /// # Errors
    /// The error that has ended the candidate earlier, or one of [`Leadership::resign`](crate::Leadership::resign).
    pub async fn resign(&self) -> Result<()> {
        self.stop.cancel();
        let mut state = self.state.clone();
        while state.changed().await.is_ok() {}
        self.result()
    }

    /// Call this after the task has ended.
    fn result(&self) -> Result<()> {
        match &*self.state.borrow() {
            State::Ended(result) => result.clone(),
            _ => Err(Error::new(ErrorKind::Closed, "the tokio runtime of this candidate has shut down")),
        }
    }
}
