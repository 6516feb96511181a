//! Runs the conformance suite on a NATS server.
#![allow(clippy::unwrap_used)]

mod common;

use async_trait::async_trait;
use common::{api, raw_client};
use dlock_conformance::proxy::Framing;
use dlock_conformance::{AnyPurge, AnyRecordStore, Fault, Harness, Proxy, any_store, run};
use dlock_core::backend::LockBackend;
use dlock_core::backend::record::RecordStore;
use dlock_core::{LockKey, Result};
use dlock_fixtures::{Certificate, NatsOptions, NatsServer};
use dlock_nats::{NatsBackend, NatsStore};
use futures_util::StreamExt;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The environment variable that contains the server's URL in worker processes.
const URL: &str = "DLOCK_NATS_TEST_SERVER";

#[derive(Debug)]
struct Nats {
    url: String,
    /// `None` in a worker process.
    server: Mutex<Option<NatsServer>>,
}

impl Nats {
    fn new() -> Self {
        if let Ok(url) = std::env::var(URL) {
            return Self { url, server: Mutex::new(None) };
        }
        let server = NatsServer::start();
        Self { url: server.url(), server: Mutex::new(Some(server)) }
    }

    async fn store(&self) -> Result<NatsStore> {
        connect(&self.url, "").await
    }
}

async fn connect(url: &str, parameters: &str) -> Result<NatsStore> {
    NatsStore::connect(&format!("{url}/locks?create=true&clock_margin=0s{parameters}").parse()?).await
}

fn backend(store: NatsStore) -> Arc<dyn LockBackend> {
    Arc::new(NatsBackend::with_store(store))
}

/// Starts a server that requires this password, and TLS if a certificate is given.
fn guarded(password: &str, certificate: Option<Certificate>) -> NatsServer {
    let configuration = format!("authorization {{ user: app, password: {password:?} }}");
    NatsServer::start_with(&NatsOptions { configuration, certificate, ..Default::default() })
}

fn with_login(server: &NatsServer, password: &str) -> String {
    server.url().replace("://", &format!("://app:{password}@"))
}

#[async_trait]
impl Harness for Nats {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        Ok(backend(self.store().await?))
    }

    fn faults(&self) -> &'static [Fault] {
        &[
            Fault::Restart,
            Fault::LoseData,
            Fault::Purge,
            Fault::Garbage,
            Fault::Leftovers,
            Fault::Requests,
            Fault::Processes,
            Fault::RecordStore,
            Fault::Proxy,
            Fault::Twice,
            Fault::Password,
            Fault::Tls,
        ]
    }

    async fn restart(&self) -> Result<()> {
        self.server.lock().unwrap().as_mut().unwrap().restart();
        Ok(())
    }

    async fn lose_data(&self) -> Result<()> {
        api(&raw_client(&self.url).await, "STREAM.PURGE.KV_locks", "").await;
        Ok(())
    }

    async fn purge(&self, key: &LockKey) -> Result<()> {
        let request = format!(r#"{{"filter":"$KV.locks.{key}"}}"#);
        api(&raw_client(&self.url).await, "STREAM.PURGE.KV_locks", &request).await;
        Ok(())
    }

    async fn put_garbage(&self, key: &LockKey) -> Result<()> {
        let client = raw_client(&self.url).await;
        client.request(format!("$KV.locks.{key}"), "{ no record".into()).await.unwrap();
        Ok(())
    }

    async fn raw(&self, key: &LockKey) -> Result<Vec<u8>> {
        let request = format!(r#"{{"last_by_subj":"$KV.locks.{key}"}}"#);
        Ok(api(&raw_client(&self.url).await, "STREAM.MSG.GET.KV_locks", &request).await.into_bytes())
    }

    async fn leftovers(&self, prefix: &str) -> Result<usize> {
        // The records of unused locks stay in the store, because they contain the last tokens.
        let records: Vec<_> = self.store().await?.scan(prefix).collect().await;
        Ok(records.into_iter().filter(|record| !record.as_ref().unwrap().1.record.is_idle()).count())
    }

    async fn requests(&self) -> Result<u64> {
        Ok(self.server.lock().unwrap().as_ref().unwrap().messages())
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        Ok(any_store(self.store().await?))
    }

    async fn purging_store(&self, proxy: Option<&Proxy>, op_timeout: Duration) -> Result<Option<AnyPurge>> {
        let url = proxy.map_or_else(|| self.url.clone(), |proxy| format!("nats://{}", proxy.address()));
        Ok(Some(AnyPurge::new(connect(&url, &format!("&op_timeout={}ms", op_timeout.as_millis())).await?)))
    }

    async fn refuse_writes(&self, _refusal: &str, is_on: bool) -> Result<()> {
        let client = raw_client(&self.url).await;
        let mut stream: serde_json::Value =
            serde_json::from_str(&api(&client, "STREAM.INFO.KV_locks", "").await).unwrap();
        stream["config"]["max_msg_size"] = if is_on { 1 } else { -1 }.into();
        let reply = api(&client, "STREAM.UPDATE.KV_locks", &stream["config"].to_string()).await;
        assert!(!reply.contains("\"error\""), "{reply}");
        Ok(())
    }

    async fn proxy(&self) -> Result<Proxy> {
        Ok(Proxy::tcp(Framing::Nats, self.url.trim_start_matches("nats://")).await.unwrap())
    }

    async fn proxied_client(&self, proxy: &Proxy, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        let timeout = format!("&op_timeout={}ms", op_timeout.as_millis());
        Ok(backend(connect(&format!("nats://{}", proxy.address()), &timeout).await?))
    }

    async fn client_with_password(&self, password: &str, right: &str) -> Result<Arc<dyn LockBackend>> {
        let server = guarded(right, None);
        Ok(backend(connect(&with_login(&server, password), "").await?))
    }

    async fn client_by_tls(&self, password: &str) -> Result<Arc<dyn LockBackend>> {
        let folder = tempfile::TempDir::new().unwrap();
        let server = guarded(password, Some(Certificate::make(folder.path())));
        Ok(backend(connect(&with_login(&server, password), "").await?))
    }

    fn worker_environment(&self) -> Vec<(String, String)> {
        vec![(URL.into(), self.url.clone())]
    }
}

fn main() -> ExitCode {
    run("nats", || Ok(Nats::new()))
}
