//! [`KubeStore`]: stores lock records in Lease objects.

use crate::api::Api;
use crate::config::Settings;
use crate::error::is_not_found;
use crate::lease::{LeaseObject, lease_for, name_of, selector};
use async_trait::async_trait;
use dlock_core::backend::record::{Change, ClockReading, Purger, RecordBackend, RecordStore, Snapshot, SwapOutcome};
use dlock_core::backend::{Capabilities, NoteStore};
use dlock_core::{Clock, Diagnosis, Error, HolderId, LockKey, Moment, Result};
use dlock_http::Reply;
use dlock_http::http::{Method, StatusCode};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use serde_json::Value;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

/// Locks in Kubernetes.
pub type KubeBackend = RecordBackend<KubeStore>;

/// Stores lock records in the Leases of a namespace. Clones share the connections.
///
/// # Format
///
/// Each lock is a `Lease` object, with its record in an annotation. `kubectl get leases` shows the holders. If a key
/// such as `invoices/42` is not a valid name, dlock derives a name from the key and a hash.
///
/// A note, such as a job's history, is a Lease named `dlock-NAME-HASH.note`, with the label `dlock/note`. The
/// annotations `dlock/note-name` and `dlock/note` have its name and its text. Do not delete these Leases.
///
/// `purge_after` deletes only Leases whose `managedFields` (Kubernetes 1.18 or newer) name no other writer than
/// `dlock`.
///
/// # Other programs' elections
///
/// `dlock ls` lists the elections of client-go too.
///
/// - If their leader crashes, a dlock waiter takes over after it has seen no renewal for `leaseDurationSeconds`.
///   `--try` succeeds only if the lease expired over an hour ago, so the nodes' clocks must be less than an hour apart.
/// - A leader that is paused just before its release may clear the holder field after a dlock client got the lock.
///   Until that client's next renewal, another such program can take the Lease. If that program has released it again
///   by then, the dlock client never learns of the loss.
#[derive(Clone, Debug)]
pub struct KubeStore {
    pub(crate) inner: Arc<StoreInner>,
    pub(crate) purger: Purger,
}

#[derive(Debug)]
pub(crate) struct StoreInner {
    pub(crate) api: Api,
    pub(crate) settings: Settings,
}

/// A Lease, and a reading of the server's clock.
pub(crate) type Found = (LeaseObject, Option<ClockReading>);

#[derive(Deserialize)]
struct LeaseList {
    items: Vec<LeaseObject>,
    #[serde(default)]
    metadata: Value,
}

/// How far a `Date` header may be off, in addition to being rounded to whole seconds.
const DATE_DIFFERENCE: Duration = Duration::from_millis(250);
/// How long the server may take to confirm a watch. After that, the waiter polls once and starts a new watch. Without
/// this limit, the waiter would notice its grant only when it refreshes its queue entry, up to five seconds later.
const CONFIRM_WATCH: Duration = Duration::from_secs(1);

fn read_clock(reply: &Reply) -> Option<ClockReading> {
    reply.read_clock(DATE_DIFFERENCE)
}

impl KubeStore {
    pub(crate) fn default_answer_by(&self) -> Moment {
        self.inner.api.clock.now() + self.inner.settings.op_timeout
    }

    /// Replaces the Lease if it has a `resourceVersion`, and creates it otherwise. Returns `None` after a conflict.
    pub(crate) async fn put(&self, lease: &Value, answer_by: Moment) -> Result<Option<Found>> {
        let name = lease["metadata"]["name"].as_str().unwrap_or_default();
        let is_update = lease["metadata"]["resourceVersion"].as_str().is_some_and(|version| !version.is_empty());
        let reply = self
            .inner
            .api
            .lease(if is_update { Method::PUT } else { Method::POST }, name, Some(lease), answer_by)
            .await?;
        // On an update, "not found" means that the Lease was deleted. On a create, it means that the namespace does not
        // exist.
        if reply.status == StatusCode::CONFLICT || (is_not_found(&reply) && is_update) {
            return Ok(None);
        }
        Ok(Some((self.inner.api.read(name, &reply)?, read_clock(&reply))))
    }

    /// The Leases that match the label `selector`.
    pub(crate) fn leases(&self, selector: &'static str) -> BoxStream<'static, Result<Found>> {
        let this = self.clone();
        let pages = stream::try_unfold(Some(String::new()), move |page| {
            let this = this.clone();
            async move {
                let Some(page) = page else { return Ok::<_, Error>(None) };
                let reply = this.inner.api.list(selector, &page, this.default_answer_by()).await?;
                let reading = read_clock(&reply);
                let LeaseList { items, metadata } = this.inner.api.read("", &reply)?;
                let next = metadata["continue"].as_str().filter(|next| !next.is_empty()).map(str::to_owned);
                Ok(Some((stream::iter(items).map(move |lease| Ok((lease, reading))), next)))
            }
        });
        pages.try_flatten().boxed()
    }

    /// Fetches the Lease with this name, if it exists. Also returns a reading of the server's clock.
    pub(crate) async fn get(
        &self,
        name: &str,
        answer_by: Moment,
    ) -> Result<(Option<LeaseObject>, Option<ClockReading>)> {
        let reply = self.inner.api.lease(Method::GET, name, None, answer_by).await?;
        let lease = if is_not_found(&reply) { None } else { Some(self.inner.api.read(name, &reply)?) };
        Ok((lease, read_clock(&reply)))
    }
}

#[async_trait]
impl RecordStore for KubeStore {
    type Version = LeaseObject;

    fn name(&self) -> &'static str {
        "kube"
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.settings.polling.capabilities()
    }

    fn clock(&self) -> Clock {
        self.inner.api.clock.clone()
    }

    fn clock_margin(&self) -> Duration {
        self.inner.settings.polling.clock_margin
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<LeaseObject>> {
        let (lease, reading) = self.get(&name_of(key), answer_by.min(self.default_answer_by())).await?;
        lease.map_or_else(|| Ok(Snapshot::new(None, reading)), |lease| lease.into_snapshot(reading))
    }

    async fn swap(&self, change: &Change<LeaseObject>) -> Result<SwapOutcome<LeaseObject>> {
        let lease = lease_for(change);
        let Some((mut version, reading)) = self.put(&lease, change.answer_by).await? else {
            return Ok(SwapOutcome::Conflict(None));
        };
        version.take_record();
        Ok(SwapOutcome::Written { version: Some(version), reading })
    }

    async fn wait_for_change(
        &self,
        key: &LockKey,
        waiter: &HolderId,
        since: Option<&LeaseObject>,
        at_most: Duration,
    ) -> Result<()> {
        let StoreInner { api, settings } = &*self.inner;
        let name = name_of(key);
        let selector = selector(waiter);
        let limit = CONFIRM_WATCH.min(settings.op_timeout);
        let watch = api.watch(&name, &selector, since.map_or("", LeaseObject::revision), limit);
        match api.clock.timeout_at(api.clock.now() + at_most, watch).await {
            None | Some(Ok(true)) => {}
            Some(_) => settings.polling.pause(&api.clock).await,
        }
        Ok(())
    }

    /// Returns `None`, because a watch usually notifies the waiters. They poll only if the watch fails.
    fn poll_interval(&self) -> Option<Duration> {
        None
    }

    async fn diagnose(&self) -> Result<Diagnosis> {
        let mut diagnosis = Diagnosis::default();
        if self.inner.api.cluster.is_unverified {
            let message = "anybody on the network can pose as the API server; replace insecure-skip-tls-verify in the \
                           kubeconfig by certificate-authority";
            diagnosis.warn("certificate", message);
        }
        Ok(diagnosis)
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(self)
    }

    async fn close(&self) -> Result<()> {
        self.purger.stop();
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<LeaseObject>)>> {
        let prefix = prefix.to_owned();
        let lock = move |(lease, reading): Found| {
            let key = lease.key().filter(|key| key.as_str().starts_with(&prefix))?;
            Some(
                lease
                    .into_snapshot(reading)
                    .map_err(|error| error.during("list", Some(&key)))
                    .map(|snapshot| (key, snapshot)),
            )
        };
        self.leases("").try_filter_map(move |found| ready(lock(found).transpose())).boxed()
    }
}
