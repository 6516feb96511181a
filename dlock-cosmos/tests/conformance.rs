//! Runs the conformance suite against Microsoft's Cosmos DB emulator.
#![allow(clippy::unwrap_used)]

mod support;

use async_trait::async_trait;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use dlock_conformance::proxy::Framing;
use dlock_conformance::{AnyPurge, AnyRecordStore, Fault, Harness, Proxy, any_store, run};
use dlock_core::backend::LockBackend;
use dlock_core::{LockKey, Result};
use dlock_cosmos::{CosmosBackend, CosmosStore};
use dlock_fixtures::{CosmosServer, Gateway, HttpRequest};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use support::{Container, is_in_use};

/// The environment variable that passes the server's address to worker processes.
const ADDRESS: &str = "DLOCK_COSMOS_TEST_SERVER";

#[derive(Debug)]
struct Cosmos {
    address: String,
    container: Container,
    server: Mutex<Option<CosmosServer>>,
    gateway: Gateway,
}

impl Cosmos {
    fn new() -> std::result::Result<Self, String> {
        let (address, server) = match std::env::var(ADDRESS) {
            Ok(address) => (address, None),
            Err(_) => {
                CosmosServer::program()?;
                let server = CosmosServer::start();
                (server.address(), Some(server))
            }
        };
        Ok(Self {
            container: Container::at(&address),
            address,
            server: Mutex::new(server),
            gateway: Gateway::default(),
        })
    }
}

async fn store(address: &str, op_timeout: Duration) -> Result<CosmosStore> {
    let url =
        format!("{}&create=true&poll=50ms&op_timeout={}ms", CosmosServer::url_at(address), op_timeout.as_millis());
    CosmosStore::connect(&url.parse()?).await
}

async fn connect(address: &str, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
    Ok(Arc::new(CosmosBackend::with_store(store(address, op_timeout).await?)))
}

#[async_trait]
impl Harness for Cosmos {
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
            Fault::Password,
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
            Fault::Password,
        ];
        // Only the process that started the server can restart it.
        if self.server.lock().unwrap().is_some() { ON_OWN_SERVER } else { ON_ANY_SERVER }
    }

    async fn restart(&self) -> Result<()> {
        self.server.lock().unwrap().as_mut().unwrap().restart();
        Ok(())
    }

    async fn lose_data(&self) -> Result<()> {
        self.container.remove(&self.container.items("").await).await;
        Ok(())
    }

    async fn purge(&self, key: &LockKey) -> Result<()> {
        self.container.remove(&self.container.items(&key.to_plain_text("")).await).await;
        Ok(())
    }

    async fn put_garbage(&self, key: &LockKey) -> Result<()> {
        self.container.put(&key.to_plain_text(""), "{ no record").await;
        Ok(())
    }

    async fn raw(&self, key: &LockKey) -> Result<Vec<u8>> {
        Ok(self.container.items(&key.to_plain_text("")).await.remove(0).to_string().into_bytes())
    }

    async fn leftovers(&self, prefix: &str) -> Result<usize> {
        // Items for unused locks are deliberately kept.
        let prefix = LockKey::new(prefix)?.to_plain_text("");
        Ok(self.container.items(&prefix).await.iter().filter(|item| is_in_use(item)).count())
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        Ok(any_store(store(&self.gateway.route(&self.address), Duration::from_secs(5)).await?))
    }

    async fn purging_store(&self, proxy: Option<&Proxy>, op_timeout: Duration) -> Result<Option<AnyPurge>> {
        let address = proxy.map_or_else(|| self.gateway.route(&self.address), |proxy| proxy.address().to_string());
        Ok(Some(AnyPurge::new(store(&address, op_timeout).await?)))
    }

    async fn refuse_writes(&self, _refusal: &str, is_on: bool) -> Result<()> {
        let is_write = |request: &HttpRequest| {
            !request.first_line().starts_with("GET ") && request.header("x-ms-documentdb-isquery").is_none()
        };
        let body = r#"{"code":"Forbidden","message":"refused by the test"}"#;
        self.gateway.refuse(self.server.lock().unwrap().as_ref().unwrap().port(), is_on, is_write, body);
        Ok(())
    }

    async fn proxy(&self) -> Result<Proxy> {
        Ok(Proxy::tcp(Framing::Http1, self.address.clone()).await.unwrap())
    }

    async fn proxied_client(&self, proxy: &Proxy, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        connect(&proxy.address().to_string(), op_timeout).await
    }

    async fn client_with_password(&self, password: &str, right: &str) -> Result<Arc<dyn LockBackend>> {
        let server = CosmosServer::start_with_key(&BASE64_STANDARD.encode(right));
        let key = utf8_percent_encode(&BASE64_STANDARD.encode(password), NON_ALPHANUMERIC).to_string();
        let url = format!("cosmos://:{key}@test/test/locks?create=true&endpoint=http://{}", server.address());
        Ok(Arc::new(CosmosBackend::with_store(CosmosStore::connect(&url.parse()?).await?)))
    }

    fn worker_environment(&self) -> Vec<(String, String)> {
        vec![(ADDRESS.into(), self.address.clone())]
    }
}

fn main() -> ExitCode {
    run("cosmos", Cosmos::new)
}
