//! [`CosmosStore`].

use crate::container::{Container, read_clock};
use crate::credentials::Credentials;
use crate::error::unexpected_reply;
use crate::item::{id_of, item, key_of, snapshot};
use crate::setup::{check_once, prepare};
use async_trait::async_trait;
use dlock_core::record::{Change, Connect, RecordBackend, RecordStore, Snapshot, SwapOutcome};
use dlock_core::{Capabilities, Clock, Error, HolderId, LockKey, Moment, Result, StoreUrl};
use dlock_http::{AccessToken, CredentialCache};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};
use std::sync::Arc;
use std::time::Duration;

/// Locks in Azure Cosmos DB.
pub type CosmosBackend = RecordBackend<CosmosStore>;

/// Lock records in an Azure Cosmos DB container. Clones share their connections.
#[derive(Clone, Debug)]
pub struct CosmosStore(Arc<Container>);

impl CosmosStore {
    /// Connects to the container of a `cosmos://` URL. Checks that the service supports conditional writes. Also checks that the
    /// account has a single write region and uses session consistency or stronger.
    ///
    /// # Cancel safety
    /// Cancel-safe. If the future is dropped, the service may still create the container.
    ///
    /// # Errors
    /// Fails if the URL is invalid, the service does not reply within `op_timeout`, the credentials are rejected, or the container
    /// does not exist. With `create=true`, `connect` creates a missing database and container.
    pub async fn connect(url: &StoreUrl) -> Result<Self> {
        Ok(Self::open(url, None, url.flag("create")?).await?.0)
    }

    /// Like [`CosmosStore::connect`], but with the program's own access tokens for the scope `https://cosmos.azure.com/.default`. A background
    /// task calls `fetch` before the last token expires, and after the service has rejected it. `fetch` must not block, and reports a failure
    /// that may pass as [`Unavailable`](dlock_core::ErrorKind::Unavailable).
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// The errors of [`CosmosStore::connect`] and of `fetch`.
    pub async fn connect_with_tokens<F>(url: &StoreUrl, fetch: impl Fn() -> F + Send + Sync + 'static) -> Result<Self>
    where
        F: Future<Output = Result<AccessToken>> + Send + 'static,
    {
        let tokens = CredentialCache::new(Clock::system(), move |_| fetch().ok_into());
        Ok(Self::open(url, Some(Credentials::Application(tokens)), url.flag("create")?).await?.0)
    }

    /// Creates the database and the container named in a `cosmos://` URL if they don't exist yet. Returns the message that `dlock init`
    /// prints.
    ///
    /// # Cancel safety
    /// Cancel-safe. If the future is dropped, the service may still create the container.
    ///
    /// # Errors
    /// The same errors as [`CosmosStore::connect`] with `create=true`.
    pub async fn init(url: &StoreUrl) -> Result<String> {
        let (store, is_new) = Self::open(url, None, true).await?;
        let done = if is_new { "created" } else { "found" };
        Ok(format!("{done} the container {}; it is ready", store.0.settings.container))
    }

    /// Returns the store, and whether the container is new.
    async fn open(url: &StoreUrl, credentials: Option<Credentials>, may_create: bool) -> Result<(Self, bool)> {
        let container = Container::new(url, credentials)?;
        let is_new = prepare(&container, may_create).await?;
        Ok((Self(Arc::new(container)), is_new))
    }
}

#[async_trait]
impl Connect for CosmosStore {
    const CAPABILITIES: Capabilities = crate::COSMOS_CAPABILITIES;

    async fn connect(url: &StoreUrl) -> Result<Self> {
        Self::connect(url).await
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
        self.0.settings.polling.capabilities()
    }

    fn clock(&self) -> Clock {
        self.0.clock.clone()
    }

    fn clock_margin(&self) -> Duration {
        self.0.settings.polling.clock_margin
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<String>> {
        let (item, reading) = self.0.read(&id_of(key), answer_by.min(self.0.default_answer_by())).await?;
        item.map_or_else(|| Ok(Snapshot::new(None, reading)), |item| snapshot(&item, reading))
    }

    async fn swap(&self, change: &Change<String>) -> Result<SwapOutcome<String>> {
        check_once(&self.0, change.answer_by).await?;
        let item = item(&change.key, &change.next);
        let written = self.0.write(&id_of(&change.key), change.expected.as_deref(), &item, change.answer_by).await?;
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
        self.0.settings.polling.pause(&self.0.clock).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<String>)>> {
        // If the prefix is not a valid key, read all items and filter them on the client.
        let id_prefix = LockKey::new(prefix).map(|prefix| id_of(&prefix)).unwrap_or_default();
        let container = self.0.clone();
        let prefix = prefix.to_owned();
        // The state is `Some(None)` before the first page, and `None` after the last page.
        let pages = stream::try_unfold(Some(None), move |page: Option<Option<String>>| {
            let container = container.clone();
            let id_prefix = id_prefix.clone();
            let prefix = prefix.clone();
            async move {
                let Some(page) = page else { return Ok::<_, Error>(None) };
                let (items, reading, next) = container.list(&id_prefix, page.as_deref()).await?;
                let items = items.as_array().into_iter().flatten();
                let records = items.filter_map(|item| {
                    let key = key_of(item).filter(|key| key.as_str().starts_with(&prefix))?;
                    let snapshot = snapshot(item, reading).map_err(|error| error.during("list", Some(&key)));
                    Some(snapshot.map(|snapshot| (key, snapshot)))
                });
                Ok(Some((stream::iter(records.collect::<Vec<_>>()), next.map(Some))))
            }
        });
        pages.try_flatten().boxed()
    }
}
