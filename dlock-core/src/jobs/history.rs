//! Shows and forgets the runs of jobs.

use super::book::{Book, Decision, notes_of};
use crate::types::ledger::Ledger;
use crate::types::note::{MOVE_KEYS, decode};
use crate::{Job, JobHistory, LockKey, Locks, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::sync::atomic::{AtomicBool, Ordering};

impl Job {
    /// Reads the job's last runs.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// The same errors as [`Locks::inspect`].
    pub async fn history(&self) -> Result<JobHistory> {
        let book = self.book()?;
        self.locks.0.connect().await?;
        history(&self.locks, &book, book.read().await?).await
    }

    /// Forgets all runs, so that the next call runs the work, and no alert waits for it. Returns `false` if there were none. A run in
    /// progress goes on, but is not recorded.
    ///
    /// # Cancel safety
    /// Cancel-safe: a call that has started is completed in the background.
    ///
    /// # Errors
    /// The same errors as [`Locks::inspect`].
    pub async fn forget(&self) -> Result<bool> {
        let book = self.book()?;
        self.locks.0.connect().await?;
        let forget = async move {
            let had_runs = AtomicBool::new(false);
            let forgotten = book.change(book.in_op_timeout(), |ledger| {
                had_runs.fetch_or(!ledger.is_empty(), Ordering::Relaxed);
                ledger.forget();
                Ok(if had_runs.load(Ordering::Relaxed) { Decision::Write(true) } else { Decision::Leave(false) })
            });
            forgotten.await.map_err(|error| book.store.in_context(error, "forget", &book.name))
        };
        self.locks.0.store.calls.call(forget).await
    }
}

impl Locks {
    /// Lists the jobs whose keys begin with `prefix`, in any order.
    ///
    /// # Cancel safety
    /// Dropping the stream stops the listing.
    ///
    /// # Errors
    /// The same errors as [`Locks::list`].
    pub fn jobs(&self, prefix: &str) -> BoxStream<'static, Result<JobHistory>> {
        let client = self.0.clone();
        let prefix = prefix.to_owned();
        let notes = stream::once(async move {
            client.connect().await?;
            notes_of(&client.store).map(|notes| client.listing(&prefix, |prefix| notes.list_notes(prefix)))
        });
        let locks = self.clone();
        notes.try_flatten().try_filter_map(move |(name, text)| listed(locks.clone(), name, text)).boxed()
    }
}

async fn listed(locks: Locks, name: LockKey, text: String) -> Result<Option<JobHistory>> {
    if name.as_str().starts_with(MOVE_KEYS) {
        return Ok(None);
    }
    let book = Book { store: locks.0.store.clone(), name };
    let ledger = decode(&text).map_err(|error| book.store.in_context(error, "read the runs of", &book.name))?;
    Ok(Some(history(&locks, &book, ledger).await?).filter(|history| !history.runs.is_empty()))
}

/// A run without an end is still running only if it holds the lock.
async fn history(locks: &Locks, book: &Book, ledger: Ledger) -> Result<JobHistory> {
    let key = LockKey::new(book.store.name_of(&book.name))?;
    let now = book.store.clock.wall();
    let Some(holder) = ledger.running() else { return Ok(ledger.history(key, false, now)) };
    if locks.inspect(key.as_str()).await?.holders.iter().any(|other| other.id == *holder) {
        return Ok(ledger.history(key, true, now));
    }
    // The run may have ended between the two reads.
    let later = book.read().await?;
    Ok(later.history(key, later.running() != Some(holder), now))
}
