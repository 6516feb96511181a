//! A record store on a TCP server, with a protocol that the suite does not know, and the harness that the guide
//! recommends.

mod client;
mod purge;
mod server;
mod subscription;

use super::{Flaw, Waiters};
use async_trait::async_trait;
use client::Client;
use dlock_conformance::{AnyPurge, AnyRecordStore, Fault, Harness, Proxy, any_store};
use dlock_core::backend::LockBackend;
use dlock_core::backend::record::RecordBackend;
use dlock_core::{LocksBuilder, Result};
use server::{REFUSAL, Server};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// This environment variable gives a worker process the server's address, its bug and its waiters, for example
/// `127.0.0.1:4000|Some(NeverInDoubt)|Queue`.
const WORKER: &str = "DLOCK_BROKEN_REMOTE";

#[derive(Debug)]
pub(crate) struct Remote {
    address: String,
    /// `None` in a worker process.
    server: Option<Server>,
    flaw: Option<Flaw>,
    hides_keys: bool,
    has_subscriptions: bool,
    waiters: Waiters,
}

impl Remote {
    pub(crate) fn new(flaw: Option<Flaw>) -> Self {
        let server = Server::start(flaw);
        let remote = Self::at(server.address.clone(), flaw);
        Self { server: Some(server), ..remote }
    }

    fn at(address: String, flaw: Option<Flaw>) -> Self {
        let has_subscriptions = flaw.is_some_and(Flaw::needs_a_subscription);
        Self { address, server: None, flaw, hides_keys: false, has_subscriptions, waiters: Waiters::Queue }
    }

    /// Returns `None` unless this process is a worker of such a harness.
    pub(crate) fn of_worker() -> Option<Self> {
        let order = std::env::var(WORKER).ok()?;
        let [address, flaw, waiters] = order.split('|').collect::<Vec<_>>()[..] else { panic!("{WORKER}: {order}") };
        let flaw = Flaw::ALL.iter().copied().find(|known| format!("{:?}", Some(known)) == flaw);
        let waiters = if waiters == "Poll" { Waiters::Poll } else { Waiters::Queue };
        Some(Self::at(address.to_owned(), flaw).with_waiters(waiters))
    }

    /// Without subscriptions, waiters poll.
    pub(crate) fn with_subscriptions(self, has_subscriptions: bool) -> Self {
        Self { has_subscriptions, ..self }
    }

    pub(crate) fn with_waiters(self, waiters: Waiters) -> Self {
        Self { waiters, ..self }
    }

    /// Returns a correct store whose requests contain their keys backwards.
    pub(crate) fn with_hidden_keys() -> Self {
        Self { hides_keys: true, ..Self::new(None) }
    }

    async fn connect(&self, address: &str, op_timeout: Duration) -> Result<Client> {
        let client = Client::connect(address, op_timeout, self.flaw, self.hides_keys).await?;
        if self.has_subscriptions { client.subscribed().await } else { Ok(client) }
    }
}

#[async_trait]
impl Harness for Remote {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        let store = self.connect(&self.address, LocksBuilder::OP_TIMEOUT).await?;
        Ok(self.waiters.apply(Arc::new(RecordBackend::with_store(store))))
    }

    fn faults(&self) -> &'static [Fault] {
        &[Fault::RecordStore, Fault::Proxy, Fault::Processes]
    }

    fn worker_environment(&self) -> Vec<(String, String)> {
        vec![(WORKER.to_owned(), format!("{}|{:?}|{:?}", self.address, self.flaw, self.waiters))]
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        Ok(any_store(self.connect(&self.address, LocksBuilder::OP_TIMEOUT).await?))
    }

    async fn purging_store(&self, proxy: Option<&Proxy>, op_timeout: Duration) -> Result<Option<AnyPurge>> {
        let address = proxy.map_or_else(|| self.address.clone(), |proxy| proxy.address().to_string());
        Ok(Some(AnyPurge::new(self.connect(&address, op_timeout).await?)))
    }

    fn refusals(&self) -> &'static [&'static str] {
        &[REFUSAL]
    }

    async fn refuse_writes(&self, _refusal: &str, is_on: bool) -> Result<()> {
        self.server.as_ref().unwrap().refuses_writes.store(is_on, Ordering::SeqCst);
        Ok(())
    }

    async fn proxy(&self) -> Result<Proxy> {
        Ok(Proxy::any_protocol(&self.address).await.unwrap())
    }

    async fn proxied_client(&self, proxy: &Proxy, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        let store = self.connect(&proxy.address().to_string(), op_timeout).await?;
        Ok(self.waiters.apply(Arc::new(RecordBackend::with_store(store))))
    }
}

/// A harness that leaves the faults to the suite, so that they never reach a connection.
#[derive(Debug)]
pub(crate) struct WithoutProxy(pub(crate) Remote);

#[async_trait]
impl Harness for WithoutProxy {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        self.0.client().await
    }

    fn faults(&self) -> &'static [Fault] {
        &[Fault::RecordStore, Fault::LateRequests]
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        self.0.record_store().await
    }
}
