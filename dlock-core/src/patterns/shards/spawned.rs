//! [`SpawnedShards`]: the handle of a replica.

use super::POLL;
use super::work::Terms;
use crate::patterns::background::Task;
use crate::{Clock, Error, ErrorKind, Held, Moment, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::DropGuard;

/// A replica that works on its shards in the background: see [`Shards::spawn_fallible`](crate::Shards::spawn_fallible).
/// Dropping the last clone stops the work with a warning, and resigns in the [background](crate::Locks#shutdown).
#[derive(Clone, Debug)]
#[must_use = "dropping the last handle gives up the shards"]
#[non_exhaustive]
pub struct SpawnedShards {
    task: Task,
    terms: watch::Receiver<Terms>,
    /// What `changed` has returned last.
    seen: Vec<usize>,
    /// Tells the task that it was not ended by a dropped handle.
    has_resigned: Arc<AtomicBool>,
    key: Arc<str>,
    clock: Clock,
    _last: Arc<DropGuard>,
}

impl SpawnedShards {
    pub(super) fn new(
        task: Task,
        terms: watch::Receiver<Terms>,
        has_resigned: Arc<AtomicBool>,
        key: &str,
        clock: &Clock,
    ) -> Self {
        let _last = Arc::new(task.abort.clone().drop_guard());
        Self { task, terms, seen: Vec::new(), has_resigned, key: key.into(), clock: clock.clone(), _last }
    }

    /// The shards that this replica owns now, in ascending order. It reads only the local clock, as
    /// [`Held::is_valid`] does.
    pub fn owned(&self) -> Vec<usize> {
        self.terms.borrow().iter().filter(|(_, held)| held.is_valid()).map(|(&shard, _)| shard).collect()
    }

    /// The lock of a shard, or `None` unless this replica owns it.
    pub fn held(&self, shard: usize) -> Option<Held> {
        self.terms.borrow().get(&shard).filter(|held| held.is_valid()).cloned()
    }

    /// Waits until [`owned`](Self::owned) differs from what this method has returned last, or at first until the
    /// replica owns a shard.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// Fails once the replica has left: with the error that ended it, or else with [`Closed`](ErrorKind::Closed).
    pub async fn changed(&mut self) -> Result<Vec<usize>> {
        loop {
            self.terms.mark_unchanged();
            let owned = self.owned();
            if owned != self.seen {
                self.seen.clone_from(&owned);
                return Ok(owned);
            }
            // The timeout finds a loss even if the work blocks its task.
            if let Some(Err(_)) = self.clock.timeout_at(self.clock.now() + POLL, self.terms.changed()).await {
                self.task.left(Moment::MAX).await?;
                return Err(Error::new(ErrorKind::Closed, "the replica has left the shards"));
            }
        }
    }

    /// Drops the work of all shards, and then leaves them to the other replicas. This applies to all clones. If a
    /// thread of the work still has its [`Held`], the next owner [waits for that thread](crate::Lock::run).
    ///
    /// During an outage, all calls of a [shutdown](crate::Locks#shutdown) together wait for about one `op_timeout`.
    ///
    /// # Cancel safety
    /// Cancel-safe: a call that has started is completed in the [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// The error that has ended the replica earlier, or one of [`Leadership::resign`](crate::Leadership::resign).
    pub async fn resign(&self) -> Result<()> {
        self.has_resigned.store(true, Ordering::SeqCst);
        self.task.abort.cancel();
        self.task.left(Moment::MAX).await
    }

    /// Like [`resign`](Self::resign), but lets the work finish its batches first. The work learns of the call from
    /// [`Held::is_resigning`] or [`Held::resigning`], and should then return. After `limit`, it is dropped. The
    /// releases follow the work, and may take `op_timeout` more.
    ///
    /// # Cancel safety
    /// If the future is dropped, the replica still leaves when its work returns, but `limit` no longer applies.
    ///
    /// # Errors
    /// The same errors as [`resign`](Self::resign).
    pub async fn resign_within(&self, limit: Duration) -> Result<()> {
        self.has_resigned.store(true, Ordering::SeqCst);
        self.task.ask_to_stop();
        let time_up = self.clock.now() + limit;
        if self.clock.timeout_at(time_up, self.task.ended()).await.is_none() {
            let shards = self.owned();
            if !shards.is_empty() {
                let key = &*self.key;
                tracing::warn!(
                    key,
                    ?shards,
                    ?limit,
                    "the work of some shards has not returned in time, and loses its locks"
                );
            }
            self.task.abort.cancel();
        }
        self.task.left(time_up).await
    }
}
