//! [`KubeStore`].

use crate::api::Api;
use crate::cluster::Cluster;
use crate::config::Settings;
use crate::error::{is_from_server, is_not_found};
use crate::lease::{LeaseObject, lease_for, name_of, selector};
use async_trait::async_trait;
use dlock_core::backend::retry_connect;
use dlock_core::record::{Change, ClockReading, Connect, RecordBackend, RecordStore, Snapshot, SwapOutcome};
use dlock_core::{Capabilities, Clock, Diagnosis, Error, ErrorKind, HolderId, LockKey, Moment, Result, StoreUrl};
use dlock_http::Reply;
use dlock_http::http::{Method, StatusCode};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use std::sync::Arc;
use std::time::Duration;

/// Locks in Kubernetes.
pub type KubeBackend = RecordBackend<KubeStore>;

/// Stores lock records in the Leases of a namespace. Clones share the connections.
#[derive(Clone, Debug)]
pub struct KubeStore(Arc<StoreInner>);

#[derive(Debug)]
struct StoreInner {
    api: Api,
    settings: Settings,
}

#[derive(Deserialize)]
struct LeaseList {
    items: Vec<LeaseObject>,
}

/// How far a `Date` header may be off, in addition to being rounded to whole seconds.
const DATE_DIFFERENCE: Duration = Duration::from_millis(250);
/// How long the server may take to confirm a watch. After that, the waiter polls once and starts a new watch. Without this limit, the waiter
/// would notice its grant only when it refreshes its queue entry, up to five seconds later.
const CONFIRM_WATCH: Duration = Duration::from_secs(1);

fn read_clock(reply: &Reply) -> Option<ClockReading> {
    reply.read_clock(DATE_DIFFERENCE)
}

impl KubeStore {
    /// Connects to the cluster specified by a `kube:` URL.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// Fails if the URL is invalid or no cluster is found. Also fails if the API server rejects the credentials or does not reply within
    /// `op_timeout`. The time that a credential plugin needs comes on top: up to 30 s, or five minutes on a terminal.
    pub async fn connect(url: &StoreUrl) -> Result<Self> {
        let settings = Settings::read(url)?;
        let clock = Clock::system();
        let answer_by = clock.now() + settings.op_timeout;
        let cluster = clock.timeout_at(answer_by, Cluster::find(&settings, &clock)).await;
        let late = || Err(Error::new(ErrorKind::Unavailable, "`kubectl config view` took too long"));
        let cluster = cluster.unwrap_or_else(late)?;
        let time_left = answer_by.since(clock.now());
        cluster.credentials.log_in(&clock, answer_by).await?;
        let answer_by = clock.now() + time_left;
        let api = Api::new(cluster, settings.namespace.clone());
        retry_connect(&clock, answer_by, is_from_server, || api.check(answer_by)).await?;
        Ok(Self(Arc::new(StoreInner { api, settings })))
    }

    fn default_answer_by(&self) -> Moment {
        self.0.api.clock.now() + self.0.settings.op_timeout
    }

    /// Fetches the Lease with this name, if it exists. Also returns a reading of the server's clock.
    async fn get(&self, name: &str, answer_by: Moment) -> Result<(Option<LeaseObject>, Option<ClockReading>)> {
        let reply = self.0.api.lease(Method::GET, name, None, answer_by).await?;
        let lease = if is_not_found(&reply) { None } else { Some(self.0.api.read(name, &reply)?) };
        Ok((lease, read_clock(&reply)))
    }
}

#[async_trait]
impl Connect for KubeStore {
    const CAPABILITIES: Capabilities = crate::KUBE_CAPABILITIES;

    async fn connect(url: &StoreUrl) -> Result<Self> {
        Self::connect(url).await
    }
}

#[async_trait]
impl RecordStore for KubeStore {
    type Version = LeaseObject;

    fn name(&self) -> &'static str {
        "kube"
    }

    fn capabilities(&self) -> Capabilities {
        self.0.settings.polling.capabilities()
    }

    fn clock(&self) -> Clock {
        self.0.api.clock.clone()
    }

    fn clock_margin(&self) -> Duration {
        self.0.settings.polling.clock_margin
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<LeaseObject>> {
        let (lease, reading) = self.get(&name_of(key), answer_by.min(self.default_answer_by())).await?;
        lease.map_or_else(|| Ok(Snapshot::new(None, reading)), |lease| lease.into_snapshot(reading))
    }

    async fn swap(&self, change: &Change<LeaseObject>) -> Result<SwapOutcome<LeaseObject>> {
        let api = &self.0.api;
        let name = name_of(&change.key);
        let method = if change.expected.is_some() { Method::PUT } else { Method::POST };
        let reply = api.lease(method, &name, Some(&lease_for(change)), change.answer_by).await?;
        // On an update, "not found" means that the Lease was deleted. On a create, it means that the namespace does not exist.
        if reply.status == StatusCode::CONFLICT || (is_not_found(&reply) && change.expected.is_some()) {
            return Ok(SwapOutcome::Conflict(None));
        }
        let mut version: LeaseObject = api.read(&name, &reply)?;
        version.take_record();
        Ok(SwapOutcome::Written { version: Some(version), reading: read_clock(&reply) })
    }

    async fn wait_for_change(
        &self,
        key: &LockKey,
        waiter: &HolderId,
        since: Option<&LeaseObject>,
        at_most: Duration,
    ) -> Result<()> {
        let StoreInner { api, settings } = &*self.0;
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
        if self.0.api.cluster.is_unverified {
            let message = "anybody on the network can pose as the API server; replace insecure-skip-tls-verify in the kubeconfig by \
                           certificate-authority";
            diagnosis.warn("certificate", message);
        }
        Ok(diagnosis)
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<LeaseObject>)>> {
        let this = self.clone();
        let prefix = prefix.to_owned();
        let leases = async move {
            let api = &this.0.api;
            let reply = api.lease(Method::GET, "", None, this.default_answer_by()).await?;
            let reading = read_clock(&reply);
            let locks = api.read::<LeaseList>("", &reply)?.items.into_iter().filter_map(move |lease| {
                let key = lease.key().filter(|key| key.as_str().starts_with(&prefix))?;
                let snapshot = lease.into_snapshot(reading).map_err(|error| error.during("list", Some(&key)));
                Some(snapshot.map(|snapshot| (key, snapshot)))
            });
            Ok::<_, Error>(stream::iter(locks))
        };
        stream::once(leases).try_flatten().boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::credentials::Credentials;

    #[tokio::test]
    async fn waiter_does_not_rely_on_a_watch_that_is_not_confirmed() {
        // This server accepts connections, but never replies.
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("http://{}", server.local_addr().unwrap());
        let cluster = Cluster::new(address, None, Credentials::NoToken);
        let settings = Settings::read(&"kube:?op_timeout=1m".parse().unwrap()).unwrap();
        let store = KubeStore(Arc::new(StoreInner { api: Api::new(cluster, None), settings }));
        let (key, waiter) = (LockKey::new("k").unwrap(), HolderId::random());
        let wait = store.wait_for_change(&key, &waiter, None, Duration::from_secs(60));
        tokio::time::timeout(Duration::from_secs(20), wait).await.expect("the wait ends early").unwrap();
    }
}
