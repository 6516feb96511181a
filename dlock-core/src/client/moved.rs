//! [`MoveCheck`]: a client gets no lock in a store from which its locks have moved (rule M7).
//!
//! A client from a URL reads the store's refusals as soon as it has connected. Any other client reads them at its
//! first grant. In both cases, no task gets a lock before the answer.

use super::store::Store;
use crate::types::note::STEPS_ENDING;
use crate::types::refusals::Refusals;
use crate::{Attempt, Effect, Error, Moment, Request, Result};
use futures_util::FutureExt;
use futures_util::future::try_join;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

#[derive(Debug)]
pub(super) struct MoveCheck {
    /// Why the client gets no lock. Empty until the store has answered.
    refusal: OnceCell<Option<Error>>,
    /// Fires at the end of the read that runs beside the client's first requests.
    early_read: OnceLock<CancellationToken>,
}

impl MoveCheck {
    pub(super) fn new(is_needed: bool) -> Self {
        Self { refusal: OnceCell::new_with((!is_needed).then_some(None)), early_read: OnceLock::new() }
    }

    /// Waits for the early read, and fails if it has found a refusal.
    async fn early_verdict(&self) -> Result<()> {
        let Some(early_read) = self.early_read.get() else { return Ok(()) };
        early_read.cancelled().await;
        self.refusal.get().cloned().flatten().map_or(Ok(()), Err)
    }
}

impl Store {
    /// Reads the refusals of a client that has just connected, or only begins to. After a failure, the client reads
    /// them again at its first grant.
    pub(crate) async fn check_for_move(self: &Arc<Self>, limit: Duration) {
        let answer_by = self.clock.now() + limit;
        if !self.settings.has_early_requests {
            let _is_known = self.read_refusal(answer_by).await.is_ok();
            return;
        }
        let ended = CancellationToken::new();
        if self.move_check.early_read.set(ended.clone()).is_ok() {
            let (store, ended) = (self.clone(), ended.drop_guard());
            self.calls.in_background(async move {
                let _ended = ended;
                Ok(store.read_refusal(answer_by).await.is_ok())
            });
        }
    }

    /// Reads the store's refusal once. Fails only in an outage.
    async fn read_refusal(&self, answer_by: Moment) -> Result<Option<&Error>> {
        let read = self.move_check.refusal.get_or_try_init(|| async {
            let Some(notes) = self.backend.notes() else { return Ok(None) };
            match notes.read_note(&Refusals::name()?).await.and_then(|note| Refusals::of(note.as_ref())) {
                Ok(refusals) => Ok(refusals.error_for(&self.settings.prefix)),
                Err(error) if error.is_retryable() => Err(error),
                // For example, the user may read only the keys under its own prefix.
                Err(_) => Ok(None),
            }
        });
        Ok(self.read_by(answer_by, read).await?.as_ref())
    }

    /// Wraps a backend's `acquire` or `try_acquire`.
    pub(super) async fn unless_moved(
        &self,
        request: &Request,
        attempt: impl Future<Output = Result<Attempt>>,
    ) -> Result<Attempt> {
        match self.move_check.refusal.get() {
            Some(None) => return attempt.await,
            // A ticket already holds its lock, and must be able to end.
            _ if request.key().as_str().ends_with(STEPS_ENDING) => return attempt.await,
            Some(Some(refusal)) => return Err(refusal.clone()),
            None => {}
        }
        // With this effect, the client repeats or withdraws the request, as after a lost reply.
        let in_doubt = |error: Error| error.with_effect(Effect::Unknown);
        // A refusal also ends a wait in the queue, and overrules any other result.
        let (attempt, ()) = try_join(attempt.map(Ok), self.move_check.early_verdict()).await.map_err(in_doubt)?;
        let attempt = attempt?;
        if let Attempt::Acquired(_) = attempt {
            let read = Box::pin(self.read_refusal(self.clock.now() + request.op_timeout()));
            if let Some(error) = read.await.map_or_else(Some, Option::<&Error>::cloned) {
                return Err(in_doubt(error));
            }
        }
        Ok(attempt)
    }
}
