//! [`ObjectRecordStore`].

use crate::bucket::{Bucket, create, open};
use crate::config::Settings;
use crate::connector::Connector;
use crate::credentials::ObjectCredentials;
use crate::error::Refusal;
use crate::object::{content, key_of, path_of};
use crate::probe::{probe, probe_writes};
use crate::requester::Requester;
use async_trait::async_trait;
use dlock_core::record::{Change, Connect, MAX_QUEUE, Polling, RecordBackend, RecordStore, Snapshot, SwapOutcome};
use dlock_core::{Capabilities, Clock, ErrorKind, HolderId, LockKey, Moment, Result, StoreUrl};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use object_store::list::{PaginatedListOptions, PaginatedListResult};
use object_store::{Attribute, Attributes, GetOptions, PutMode, PutOptions, UpdateVersion};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Locks in an object store.
pub type ObjectBackend = RecordBackend<ObjectRecordStore>;

/// Stores lock records in a bucket, one object per lock. Clones share their connections.
#[derive(Clone, Debug)]
pub struct ObjectRecordStore(Arc<StoreInner>);

struct StoreInner {
    bucket: Arc<dyn Bucket>,
    requester: Requester,
    settings: Settings,
    bucket_description: String,
    /// Whether the service accepts only one write per second for each object.
    has_slow_writes: bool,
    /// Whether the service has shown that it checks the conditions of writes.
    is_checked: AtomicBool,
}

impl fmt::Debug for StoreInner {
    /// Omits `bucket`, whose debug output could contain credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreInner").field("settings", &self.settings).finish_non_exhaustive()
    }
}

const READS_AT_ONCE: usize = 16;

fn has_slow_writes(host: &str) -> bool {
    host.ends_with(".googleapis.com") || host.ends_with(".r2.cloudflarestorage.com")
}

impl ObjectRecordStore {
    /// Connects to the bucket named in an `s3://`, `gs://` or `az://` URL, and checks that the store supports conditional writes.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// Fails if the URL is wrong, if there are no credentials, if the store does not reply within `op_timeout`, or if the bucket
    /// does not exist. If the store does not support conditional writes, the error is [`ErrorKind::Unsupported`].
    pub async fn connect(url: &StoreUrl) -> Result<Self> {
        Ok(Self::open(url, None, url.flag("create")?).await?.0)
    }

    /// Like [`ObjectRecordStore::connect`], but with the program's own credentials.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// The same errors as [`ObjectRecordStore::connect`]. Also fails if `credentials` are for another cloud than the URL.
    pub async fn connect_with_credentials(url: &StoreUrl, credentials: ObjectCredentials) -> Result<Self> {
        Ok(Self::open(url, Some(credentials), url.flag("create")?).await?.0)
    }

    /// Creates the bucket named in the URL if it does not exist. Returns a message for `dlock init`.
    ///
    /// # Cancel safety
    /// Cancel-safe. If the future is dropped, the bucket may or may not have been created.
    ///
    /// # Errors
    /// The same errors as [`ObjectRecordStore::connect`] with `create=true`.
    pub async fn init(url: &StoreUrl) -> Result<String> {
        let (store, is_new) = Self::open(url, None, true).await?;
        store.check_once(store.default_answer_by()).await?;
        let done = if is_new { "created" } else { "found" };
        Ok(format!("{done} {}; it honours conditional writes and is ready", store.0.bucket_description))
    }

    /// Returns the store, and whether the bucket is new.
    async fn open(url: &StoreUrl, given: Option<ObjectCredentials>, may_create: bool) -> Result<(Self, bool)> {
        let settings = Settings::new(url)?;
        let connector = Connector::new(&settings)?;
        let opened = Box::pin(open(url, &settings, connector.clone(), given)).await?;
        let credentials = opened.credentials.clone();
        let requester = Requester { clock: Clock::default(), connector, credentials, provider: settings.provider };
        let mut is_new = false;
        let is_checked = match probe(&*opened.bucket, &requester, &settings).await {
            Err(error) if may_create && error.kind() == ErrorKind::InvalidConfig => {
                is_new = create(&opened, &settings, &requester).await?;
                probe(&*opened.bucket, &requester, &settings).await?
            }
            result => result?,
        };
        let is_checked = AtomicBool::new(is_checked);
        let bucket_description = settings.bucket_description();
        let has_slow_writes = url.flag("slow_writes")? || opened.creation.uri().host().is_some_and(has_slow_writes);
        let shared =
            StoreInner { bucket: opened.bucket, requester, settings, bucket_description, has_slow_writes, is_checked };
        Ok((Self(Arc::new(shared)), is_new))
    }

    async fn check_once(&self, answer_by: Moment) -> Result<()> {
        let this = &*self.0;
        if !this.is_checked.load(Ordering::Relaxed) {
            probe_writes(&*this.bucket, &this.requester, &this.settings, answer_by).await?;
            this.is_checked.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    fn default_answer_by(&self) -> Moment {
        self.0.requester.clock.now() + self.0.settings.op_timeout
    }

    async fn page(&self, prefix: &str, page_token: Option<String>) -> Result<PaginatedListResult> {
        let this = &*self.0;
        let send = |extensions| {
            let options = PaginatedListOptions { page_token: page_token.clone(), extensions, ..Default::default() };
            this.bucket.list_paginated(Some(prefix), options)
        };
        this.requester.send_twice(self.default_answer_by(), send).await?.into_output(&this.bucket_description)
    }
}

#[async_trait]
impl Connect for ObjectRecordStore {
    const CAPABILITIES: Capabilities = crate::OBJECT_CAPABILITIES;

    async fn connect(url: &StoreUrl) -> Result<Self> {
        Self::connect(url).await
    }
}

#[async_trait]
impl RecordStore for ObjectRecordStore {
    /// Google Cloud Storage compares the version number, and all other stores compare the entity tag.
    type Version = UpdateVersion;

    fn name(&self) -> &'static str {
        "object"
    }

    fn capabilities(&self) -> Capabilities {
        let Settings { polling, .. } = &self.0.settings;
        if self.0.has_slow_writes { polling.slow_capabilities() } else { polling.capabilities() }
    }

    fn max_queue(&self) -> usize {
        if self.0.has_slow_writes { Polling::SLOW_MAX_QUEUE } else { MAX_QUEUE }
    }

    fn clock(&self) -> Clock {
        self.0.requester.clock.clone()
    }

    fn clock_margin(&self) -> Duration {
        self.0.settings.polling.clock_margin
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<UpdateVersion>> {
        let this = &*self.0;
        let path = &path_of(&this.settings.folder, key);
        let send = |extensions| async move {
            let object = this.bucket.get_opts(path, GetOptions { extensions, ..GetOptions::default() }).await?;
            let version = UpdateVersion { e_tag: object.meta.e_tag.clone(), version: object.meta.version.clone() };
            Ok((version, object.bytes().await?))
        };
        let reply = this.requester.send_twice(answer_by.min(self.default_answer_by()), send).await?;
        let reading = reply.reading();
        if reply.refusal().is_some_and(Refusal::is_missing_object) {
            return Ok(Snapshot::new(None, reading));
        }
        Snapshot::decode(Some(reply.into_output(&this.bucket_description)?), reading)
    }

    async fn swap(&self, change: &Change<UpdateVersion>) -> Result<SwapOutcome<UpdateVersion>> {
        self.check_once(change.answer_by).await?;
        let this = &*self.0;
        let path = path_of(&this.settings.folder, &change.key);
        let content = content(&change.key, &change.next);
        let send = |extensions| {
            let mode = change.expected.clone().map_or(PutMode::Create, PutMode::Update);
            // By default, Google Cloud Storage caches the objects of a public bucket for an hour.
            let attributes = Attributes::from_iter([(Attribute::CacheControl, "no-store")]);
            let options = PutOptions { mode, attributes, extensions, ..PutOptions::default() };
            this.bucket.put_opts(&path, content.clone().into(), options)
        };
        let reply = this.requester.send_authorized(change.answer_by, send).await?;
        if reply.refusal().is_some_and(|refusal| refusal.is_conflict(change.expected.is_some())) {
            return Ok(SwapOutcome::Conflict(None));
        }
        let reading = reply.reading();
        let is_throttled = reply.refusal().is_some_and(Refusal::is_throttled);
        match reply.into_output(&this.bucket_description) {
            Ok(written) => Ok(SwapOutcome::Written { version: Some(written.into()), reading }),
            Err(error) if is_throttled => Ok(SwapOutcome::Throttled(error)),
            Err(error) => Err(error),
        }
    }

    async fn wait_for_change(
        &self,
        _: &LockKey,
        _: &HolderId,
        _since: Option<&UpdateVersion>,
        _at_most: Duration,
    ) -> Result<()> {
        self.0.settings.polling.pause(&self.0.requester.clock).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<UpdateVersion>)>> {
        let this = self.clone();
        let prefix = prefix.to_owned();
        let folder = this.0.settings.folder.clone();
        // If the prefix is not a valid key, the whole folder is listed.
        let mut names = format!("{folder}/");
        if let Ok(key) = LockKey::new(&*prefix) {
            names = path_of(&folder, &key).to_string();
            // The Azure client does not list an object whose name is exactly the prefix.
            names.pop();
        }
        let lister = this.clone();
        let pages = futures_util::stream::try_unfold(Some(None), move |next: Option<Option<String>>| {
            let this = lister.clone();
            let names = names.clone();
            async move {
                let Some(page_token) = next else { return Ok::<_, dlock_core::Error>(None) };
                let page = this.page(&names, page_token).await?;
                let objects = futures_util::stream::iter(page.result.objects.into_iter().map(Ok));
                Ok(Some((objects, page.page_token.map(Some))))
            }
        });
        let keys = pages.try_flatten().try_filter_map(move |object| {
            let key = key_of(&folder, &object.location).filter(|key| key.as_str().starts_with(&prefix));
            std::future::ready(Ok(key))
        });
        let records = keys.map_ok(move |key| {
            let this = this.clone();
            async move {
                let snapshot = this.read(&key, this.default_answer_by()).await;
                snapshot.map_err(|error| error.during("list", Some(&key))).map(|snapshot| (key, snapshot))
            }
        });
        records.try_buffered(READS_AT_ONCE).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_with_slow_writes_are_recognised() {
        for (host, is_slow) in [
            ("storage.googleapis.com", true),
            ("0123.eu.r2.cloudflarestorage.com", true),
            ("s3.eu-central-1.amazonaws.com", false),
            ("127.0.0.1", false),
        ] {
            assert_eq!(has_slow_writes(host), is_slow, "{host}");
        }
    }
}
