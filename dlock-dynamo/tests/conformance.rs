//! Runs the conformance suite against a real server.
#![allow(clippy::unwrap_used)]

mod support;

use async_trait::async_trait;
use dlock_conformance::proxy::Framing;
use dlock_conformance::{AnyPurge, AnyRecordStore, Fault, Harness, Proxy, any_store, run};
use dlock_core::backend::LockBackend;
use dlock_core::{LockKey, Result};
use dlock_dynamo::{DynamoBackend, DynamoStore};
use dlock_fixtures::{DynamoServer, Gateway, HttpRequest};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use support::{is_in_use, items, outlive, raw, remove, text};

/// The variable that gives worker processes the server's URL.
const ENDPOINT: &str = "DLOCK_DYNAMO_TEST_SERVER";

#[derive(Debug)]
struct Dynamo {
    endpoint: String,
    server: Mutex<Option<DynamoServer>>,
    gateway: Gateway,
}

impl Dynamo {
    fn new() -> std::result::Result<Self, String> {
        if let Ok(endpoint) = std::env::var(ENDPOINT) {
            return Ok(Self { endpoint, server: Mutex::new(None), gateway: Gateway::default() });
        }
        DynamoServer::program()?;
        let server = DynamoServer::start();
        Ok(Self { endpoint: server.endpoint(), server: Mutex::new(Some(server)), gateway: Gateway::default() })
    }
}

async fn store(endpoint: &str, op_timeout: Duration) -> Result<DynamoStore> {
    let place = format!("dynamodb://test:secret@locks?create=true&poll=50ms&endpoint={endpoint}");
    let url = format!("{place}&op_timeout={}ms", op_timeout.as_millis());
    DynamoStore::connect(&url.parse()?).await
}

async fn connect(endpoint: &str, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
    Ok(Arc::new(DynamoBackend::with_store(store(endpoint, op_timeout).await?)))
}

#[async_trait]
impl Harness for Dynamo {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        connect(&self.gateway.route(&self.endpoint), Duration::from_secs(5)).await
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
        let client = raw(&self.endpoint);
        let all = items(&client, "").await;
        outlive(&all).await;
        remove(&client, &all).await;
        Ok(())
    }

    async fn purge(&self, key: &LockKey) -> Result<()> {
        let client = raw(&self.endpoint);
        let one = items(&client, key.as_str()).await;
        outlive(&one).await;
        remove(&client, &one).await;
        Ok(())
    }

    async fn put_garbage(&self, key: &LockKey) -> Result<()> {
        let put = raw(&self.endpoint).put_item().table_name("locks").item("lock_key", text(key.as_str()));
        put.item("version", text("00000000000000ab")).item("record", text("{ no record")).send().await.unwrap();
        Ok(())
    }

    async fn raw(&self, key: &LockKey) -> Result<Vec<u8>> {
        let mut found: Vec<_> = items(&raw(&self.endpoint), key.as_str()).await.remove(0).into_iter().collect();
        found.sort_by(|one, other| one.0.cmp(&other.0));
        Ok(format!("{found:?}").into_bytes())
    }

    async fn leftovers(&self, prefix: &str) -> Result<usize> {
        // Items for unused locks are deliberately kept.
        Ok(items(&raw(&self.endpoint), prefix).await.iter().filter(|item| is_in_use(item)).count())
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        Ok(any_store(store(&self.gateway.route(&self.endpoint), Duration::from_secs(5)).await?))
    }

    async fn purging_store(&self, proxy: Option<&Proxy>, op_timeout: Duration) -> Result<Option<AnyPurge>> {
        let endpoint =
            proxy.map_or_else(|| self.gateway.route(&self.endpoint), |proxy| format!("http://{}", proxy.address()));
        Ok(Some(AnyPurge::new(store(&endpoint, op_timeout).await?)))
    }

    async fn refuse_writes(&self, _refusal: &str, is_on: bool) -> Result<()> {
        let is_write = |request: &HttpRequest| {
            let operation = request.header("x-amz-target").unwrap_or_default();
            ["Put", "Update", "Delete", "Write"].iter().any(|word| operation.contains(word))
        };
        let body = r#"{"__type":"com.amazon.coral.service#AccessDeniedException","message":"refused by the test"}"#;
        self.gateway.refuse(self.server.lock().unwrap().as_ref().unwrap().port(), is_on, is_write, body);
        Ok(())
    }

    async fn proxy(&self) -> Result<Proxy> {
        let address = self.endpoint.strip_prefix("http://").unwrap();
        Ok(Proxy::tcp(Framing::Http1, address.to_owned()).await.unwrap())
    }

    async fn proxied_client(&self, proxy: &Proxy, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        connect(&format!("http://{}", proxy.address()), op_timeout).await
    }

    fn worker_environment(&self) -> Vec<(String, String)> {
        vec![(ENDPOINT.into(), self.endpoint.clone())]
    }
}

fn main() -> ExitCode {
    run("dynamodb", Dynamo::new)
}
