//! [`MoveCheck`]: a client gets no lock in a store from which its locks have moved (rule M7).
//!
//! A client from a URL reads the store's refusals when it connects. Any other client reads them at its first grant,
//! before a task gets the lock.

use super::store::Store;
use crate::types::note::STEPS_ENDING;
use crate::types::refusals::Refusals;
use crate::{Attempt, Effect, Error, Moment, Request, Result};
use tokio::sync::OnceCell;

/// Why the client gets no lock. Empty until the store has answered.
pub(super) type MoveCheck = OnceCell<Option<Error>>;

impl Store {
    /// Reads the store's refusal once. Fails only in an outage.
    pub(crate) async fn read_refusal(&self, answer_by: Moment) -> Result<Option<&Error>> {
        let read = self.move_check.get_or_try_init(|| async {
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
        match self.move_check.get() {
            Some(None) => return attempt.await,
            // A ticket already holds its lock, and must be able to end.
            _ if request.key().as_str().ends_with(STEPS_ENDING) => return attempt.await,
            Some(Some(refusal)) => return Err(refusal.clone()),
            None => {}
        }
        let attempt = attempt.await?;
        if let Attempt::Acquired(_) = attempt {
            let read = Box::pin(self.read_refusal(self.clock.now() + request.op_timeout()));
            if let Some(error) = read.await.map_or_else(Some, Option::<&Error>::cloned) {
                // With this effect, the client repeats or withdraws the request, as after a lost reply.
                return Err(error.with_effect(Effect::Unknown));
            }
        }
        Ok(attempt)
    }
}
