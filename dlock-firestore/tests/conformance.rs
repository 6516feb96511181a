//! Runs the conformance suite against a test server that behaves like Firestore.
#![allow(clippy::unwrap_used)]

mod support;

use async_trait::async_trait;
use dlock_conformance::proxy::Framing;
use dlock_conformance::{AnyPurge, AnyRecordStore, Fault, Harness, Proxy, any_store, run};
use dlock_core::backend::LockBackend;
use dlock_core::{LockKey, Result};
use dlock_firestore::{FirestoreBackend, FirestoreStore};
use dlock_fixtures::{FirestoreServer, Gateway, HttpRequest};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use support::{Database, is_in_use};

/// The variable that gives worker processes the server's address.
const ADDRESS: &str = "DLOCK_FIRESTORE_TEST_SERVER";

#[derive(Debug)]
struct Firestore {
    address: String,
    database: Database,
    server: Mutex<Option<FirestoreServer>>,
    gateway: Gateway,
}

impl Firestore {
    fn new() -> std::result::Result<Self, String> {
        let (address, server) = match std::env::var(ADDRESS) {
            Ok(address) => (address, None),
            Err(_) => {
                FirestoreServer::program()?;
                let server = FirestoreServer::start();
                (server.address(), Some(server))
            }
        };
        Ok(Self { database: Database::at(&address), address, server: Mutex::new(server), gateway: Gateway::default() })
    }
}

async fn store(address: &str, op_timeout: Duration) -> Result<FirestoreStore> {
    let url = format!("{}&poll=50ms&op_timeout={}ms", FirestoreServer::url_at(address), op_timeout.as_millis());
    FirestoreStore::connect(&url.parse()?).await
}

async fn connect(address: &str, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
    Ok(Arc::new(FirestoreBackend::with_store(store(address, op_timeout).await?)))
}

#[async_trait]
impl Harness for Firestore {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        connect(&self.gateway.route(&self.address), Duration::from_secs(5)).await
    }

    fn faults(&self) -> &'static [Fault] {
        const ON_OWN_SERVER: &[Fault] = &[
            Fault::LoseData,
            Fault::Purge,
            Fault::Garbage,
            Fault::Leftovers,
            Fault::Processes,
            Fault::RecordStore,
            Fault::Proxy,
            Fault::Twice,
            Fault::Restart,
        ];
        const ON_ANY_SERVER: &[Fault] = &[
            Fault::LoseData,
            Fault::Purge,
            Fault::Garbage,
            Fault::Leftovers,
            Fault::Processes,
            Fault::RecordStore,
            Fault::Proxy,
            Fault::Twice,
        ];
        // Only the process that started the server can restart it.
        if self.server.lock().unwrap().is_some() { ON_OWN_SERVER } else { ON_ANY_SERVER }
    }

    async fn restart(&self) -> Result<()> {
        self.server.lock().unwrap().as_mut().unwrap().restart();
        Ok(())
    }

    async fn lose_data(&self) -> Result<()> {
        self.database.remove(&self.database.documents("").await).await;
        Ok(())
    }

    async fn purge(&self, key: &LockKey) -> Result<()> {
        self.database.remove(&self.database.documents(&key.to_segment()).await).await;
        Ok(())
    }

    async fn put_garbage(&self, key: &LockKey) -> Result<()> {
        self.database.put(&key.to_segment(), "{ no record").await;
        Ok(())
    }

    async fn raw(&self, key: &LockKey) -> Result<Vec<u8>> {
        Ok(self.database.documents(&key.to_segment()).await.remove(0).to_string().into_bytes())
    }

    async fn leftovers(&self, prefix: &str) -> Result<usize> {
        // Documents for unused locks are deliberately kept.
        let prefix = LockKey::new(prefix)?.to_segment();
        Ok(self.database.documents(&prefix).await.iter().filter(|document| is_in_use(document)).count())
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        Ok(any_store(store(&self.gateway.route(&self.address), Duration::from_secs(5)).await?))
    }

    async fn purging_store(&self, proxy: Option<&Proxy>, op_timeout: Duration) -> Result<Option<AnyPurge>> {
        let address = proxy.map_or_else(|| self.gateway.route(&self.address), |proxy| proxy.address().to_string());
        Ok(Some(AnyPurge::new(store(&address, op_timeout).await?)))
    }

    async fn refuse_writes(&self, _refusal: &str, is_on: bool) -> Result<()> {
        let is_write = |request: &HttpRequest| request.first_line().contains(":commit");
        let body = r#"{"error":{"code":403,"message":"refused by the test","status":"PERMISSION_DENIED"}}"#;
        self.gateway.refuse(self.server.lock().unwrap().as_ref().unwrap().port(), is_on, is_write, body);
        Ok(())
    }

    async fn proxy(&self) -> Result<Proxy> {
        Ok(Proxy::tcp(Framing::Http1, self.address.clone()).await.unwrap())
    }

    async fn proxied_client(&self, proxy: &Proxy, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        connect(&proxy.address().to_string(), op_timeout).await
    }

    fn worker_environment(&self) -> Vec<(String, String)> {
        vec![(ADDRESS.into(), self.address.clone())]
    }
}

fn main() -> ExitCode {
    run("firestore", Firestore::new)
}
