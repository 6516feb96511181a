//! [`CosmosStore`]: stores lock records as items of a container.

use crate::container::{Container, read_clock};
use crate::error::unexpected_reply;
use crate::item::{id_of, item, key_of, snapshot};
use crate::setup::check_once;
use async_trait::async_trait;
use dlock_core::backend::record::{Change, ClockReading, Purger, RecordBackend, RecordStore, Snapshot, SwapOutcome};
use dlock_core::backend::{Capabilities, NoteStore};
use dlock_core::{Clock, Error, HolderId, LockKey, Moment, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::Value;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

/// Locks in Azure Cosmos DB.
pub type CosmosBackend = RecordBackend<CosmosStore>;

/// Lock records in an Azure Cosmos DB container. Clones share their connections.
///
/// # Format
///
/// Each lock is one item: `jobs/7` has the id `jobs=2f7`, and its property `record` holds JSON. When it connects, a
/// client also writes the item `probe=00`. The partition key is `/id`. `dlock init` creates the database and the
/// container, and `container_command` returns an Azure command for the container. A note, such as a job's history, is
/// an item with the id `note=00NAME` and the property `note`. The item of an unused lock takes about 400 bytes.
///
/// # Rare failures
///
/// - **If a single partition fails over** (per-partition automatic failover), its locks are unavailable until it moves
///   back, because dlock writes only to the account's write region.
/// - **Consistency below `Session`** is rejected, because a holder could read an old record and lose its lock. With
///   `Session`, an old record can only delay a waiter, or make `try_acquire` miss a release. A listing, and a read-only
///   client, may also show an old note.
#[derive(Clone, Debug)]
pub struct CosmosStore {
    pub(crate) inner: Arc<Container>,
    pub(crate) purger: Purger,
}

impl CosmosStore {
    /// The items whose ids are `mark` followed by a key that begins with `prefix`.
    pub(crate) fn items(
        &self,
        mark: &'static str,
        prefix: &str,
    ) -> BoxStream<'static, Result<(LockKey, Value, Option<ClockReading>)>> {
        // If the prefix is not a valid key, read all items and filter them on the client.
        let id_prefix = mark.to_owned() + &LockKey::new(prefix).map(|prefix| id_of(&prefix)).unwrap_or_default();
        let container = self.inner.clone();
        // The state is `Some(None)` before the first page, and `None` after the last page.
        let pages = stream::try_unfold(Some(None), move |page: Option<Option<String>>| {
            let container = container.clone();
            let id_prefix = id_prefix.clone();
            async move {
                let Some(page) = page else { return Ok::<_, Error>(None) };
                let (mut items, reading, next) = container.list(&id_prefix, page.as_deref()).await?;
                let items = items.as_array_mut().map(std::mem::take).unwrap_or_default();
                Ok(Some((stream::iter(items).map(move |item| Ok((item, reading))), next.map(Some))))
            }
        });
        let prefix = prefix.to_owned();
        let items = pages.try_flatten().try_filter_map(move |(item, reading)| {
            let key = key_of(mark, &item).filter(|key| key.as_str().starts_with(&prefix));
            ready(Ok(key.map(|key| (key, item, reading))))
        });
        items.boxed()
    }
}

#[async_trait]
impl RecordStore for CosmosStore {
    /// The item's ETag. The service creates a new ETag for each write.
    type Version = String;

    fn name(&self) -> &'static str {
        "cosmos"
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.settings.polling.capabilities()
    }

    fn clock(&self) -> Clock {
        self.inner.clock.clone()
    }

    fn charges_by_size(&self) -> bool {
        true
    }

    fn clock_margin(&self) -> Duration {
        self.inner.settings.polling.clock_margin
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<String>> {
        let (item, reading) = self.inner.read(&id_of(key), answer_by.min(self.inner.default_answer_by())).await?;
        item.map_or_else(|| Ok(Snapshot::new(None, reading)), |item| snapshot(&item, reading))
    }

    async fn swap(&self, change: &Change<String>) -> Result<SwapOutcome<String>> {
        check_once(&self.inner, change.answer_by).await?;
        let item = item(&change.key, &change.next);
        let written =
            self.inner.write(&id_of(&change.key), change.expected.as_deref(), &item, change.answer_by).await?;
        // The reply does not contain the item, so dlock-core reads it.
        let Some(reply) = written else { return Ok(SwapOutcome::Conflict(None)) };
        let version = reply.header("etag").ok_or_else(|| unexpected_reply("the reply to a write has no ETag"))?;
        Ok(SwapOutcome::Written { version: Some(version.to_owned()), reading: read_clock(&reply) })
    }

    async fn wait_for_change(
        &self,
        _: &LockKey,
        _: &HolderId,
        _since: Option<&String>,
        _at_most: Duration,
    ) -> Result<()> {
        self.inner.settings.polling.pause(&self.inner.clock).await;
        Ok(())
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(self)
    }

    async fn close(&self) -> Result<()> {
        self.purger.stop();
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<String>)>> {
        let records = self.items("", prefix).map(|found| {
            let (key, item, reading) = found?;
            snapshot(&item, reading).map_err(|error| error.during("list", Some(&key))).map(|snapshot| (key, snapshot))
        });
        records.boxed()
    }
}
