//! [`Book`]: reads and changes the note of one job.

use crate::backend::{Note, NoteStore};
use crate::client::store::Store;
use crate::types::ledger::Ledger;
use crate::{Effect, Error, ErrorKind, LockKey, Moment, Result};
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct Book {
    pub(super) store: Arc<Store>,
    /// The key of the job's lock, with the prefix.
    pub(super) name: LockKey,
}

/// What to do with a changed ledger, and the answer for the caller.
pub(super) enum Decision<T> {
    Write(T),
    Leave(T),
}

pub(super) fn notes_of(store: &Store) -> Result<&dyn NoteStore> {
    let message = "this store keeps no notes, so it can't remember a job's runs; use another store, or at_least";
    store.backend.notes().ok_or_else(|| Error::new(ErrorKind::Unsupported, message))
}

impl Book {
    pub(super) fn in_op_timeout(&self) -> Moment {
        self.store.clock.now() + self.store.settings.op_timeout
    }

    async fn ask<T>(&self, effect: Effect, request: impl Future<Output = Result<T>>) -> Result<T> {
        self.store.in_turn(|answer_by| self.store.clock.reply_by(answer_by, effect, request)).await
    }

    async fn note(&self) -> Result<Option<Note>> {
        self.ask(Effect::NotApplied, notes_of(&self.store)?.read_note(&self.name)).await
    }

    pub(super) async fn read(&self) -> Result<Ledger> {
        let this = self.clone();
        let read = self.store.calls.call(async move {
            let last_retry = this.in_op_timeout() - this.store.settings.op_timeout / 2;
            Ledger::of(this.store.retry_until(last_retry, || this.note()).await?.as_ref())
        });
        read.await.map_err(|error| self.store.in_context(error, "read the runs of", &self.name))
    }

    /// Reads, decides and writes until the store confirms a write. After a lost reply, `decide` may see its own change.
    pub(super) async fn change<T: Send>(
        &self,
        until: Moment,
        decide: impl Fn(&mut Ledger) -> Result<Decision<T>> + Send + Sync,
    ) -> Result<T> {
        let attempt = || async {
            let note = self.note().await?;
            let mut ledger = Ledger::of(note.as_ref())?;
            let answer = match decide(&mut ledger)? {
                Decision::Leave(answer) => return Ok(answer),
                Decision::Write(answer) => answer,
            };
            let text = ledger.into_text();
            let swap = notes_of(&self.store)?.swap_note(&self.name, note.as_ref(), &text);
            let conflict = || Error::new(ErrorKind::Unavailable, "other clients kept changing the job's note");
            self.ask(Effect::Unknown, swap).await?.then_some(answer).ok_or_else(conflict)
        };
        self.store.retry_until(until, attempt).await
    }
}
