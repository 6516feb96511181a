//! Runs the conformance suite on a Kubernetes API server.
#![allow(clippy::unwrap_used)]

use async_trait::async_trait;
use dlock_conformance::proxy::Framing;
use dlock_conformance::{AnyPurge, AnyRecordStore, Fault, Harness, Proxy, any_store, run};
use dlock_core::backend::LockBackend;
use dlock_core::backend::record::RecordStore;
use dlock_core::{LockKey, Result};
use dlock_fixtures::{Gateway, HttpRequest, KubeServer};
use dlock_kube::{KubeBackend, KubeStore};
use futures_util::StreamExt;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

/// The environment variable that contains the server's URL in worker processes.
const URL: &str = "DLOCK_KUBE_TEST_SERVER";

#[derive(Debug)]
struct Kube {
    url: String,
    /// `None` in a worker process.
    server: Mutex<Option<KubeServer>>,
    gateway: Gateway,
}

async fn connect(url: &str) -> Result<Arc<dyn LockBackend>> {
    Ok(Arc::new(KubeBackend::with_store(KubeStore::connect(&url.parse()?).await?)))
}

impl Kube {
    fn new() -> Self {
        if let Ok(url) = std::env::var(URL) {
            return Self { url, server: Mutex::new(None), gateway: Gateway::default() };
        }
        let server = KubeServer::start();
        Self { url: server.url(), server: Mutex::new(Some(server)), gateway: Gateway::default() }
    }

    fn with<T>(&self, what: impl FnOnce(&mut KubeServer) -> T) -> T {
        what(self.server.lock().unwrap().as_mut().unwrap())
    }

    async fn store(&self) -> Result<KubeStore> {
        KubeStore::connect(&self.url().parse()?).await
    }

    /// The gateway speaks no TLS.
    fn url(&self) -> String {
        self.gateway.address().map_or_else(|| self.url.clone(), |address| KubeServer::url_at(&address))
    }

    /// Waits until the records with this prefix may be deleted, and returns their number. Tokens are timestamps, so the
    /// clock must have passed the latest token. Otherwise, the next token could be smaller (rule F1).
    async fn outwait_tokens(&self, prefix: &str) -> Result<usize> {
        let records: Vec<_> = self.store().await?.scan(prefix).collect().await;
        let last = records.iter().flatten().map(|(_, found)| found.record.last_token).max().unwrap_or_default();
        let past = SystemTime::UNIX_EPOCH + Duration::from_micros(last);
        if let Ok(left) = past.duration_since(SystemTime::now()) {
            tokio::time::sleep(left).await;
        }
        Ok(records.len())
    }
}

#[async_trait]
impl Harness for Kube {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        connect(&self.url()).await
    }

    fn faults(&self) -> &'static [Fault] {
        &[
            Fault::Restart,
            Fault::LoseData,
            Fault::Purge,
            Fault::Garbage,
            Fault::Leftovers,
            Fault::Processes,
            Fault::RecordStore,
            Fault::Proxy,
            Fault::Twice,
            Fault::Password,
            Fault::Tls,
        ]
    }

    async fn restart(&self) -> Result<()> {
        self.with(KubeServer::restart);
        Ok(())
    }

    async fn lose_data(&self) -> Result<()> {
        // `kubectl delete --all` would take minutes, because it sends a request for each Lease. A single request for
        // thousands of them can exceed the server's time limit.
        const AT_ONCE: usize = 200;
        let all = "--raw=/apis/coordination.k8s.io/v1/namespaces/default/leases";
        for _ in 0..self.outwait_tokens("").await? / AT_ONCE {
            self.with(|server| server.kubectl(&["delete", &format!("{all}?limit={AT_ONCE}")], ""));
        }
        self.with(|server| server.kubectl(&["delete", all], ""));
        Ok(())
    }

    async fn purge(&self, key: &LockKey) -> Result<()> {
        self.outwait_tokens(key.as_str()).await?;
        self.with(|server| server.kubectl(&["delete", "lease", key.as_str()], ""));
        Ok(())
    }

    async fn put_garbage(&self, key: &LockKey) -> Result<()> {
        let metadata = format!(r#"{{"name": "{key}", "annotations": {{"dlock/record": "no record"}}}}"#);
        let lease = format!(r#"{{"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {metadata}}}"#);
        self.with(|server| server.kubectl(&["apply", "--filename=-"], &lease));
        Ok(())
    }

    async fn raw(&self, key: &LockKey) -> Result<Vec<u8>> {
        let get = ["get", "lease", key.as_str(), "--output=json"];
        Ok(self.with(|server| server.kubectl(&get, "")).into_bytes())
    }

    async fn leftovers(&self, prefix: &str) -> Result<usize> {
        // The Leases of unused locks stay in the cluster, because they contain the last tokens.
        let records: Vec<_> = self.store().await?.scan(prefix).collect().await;
        Ok(records.into_iter().filter(|record| !record.as_ref().unwrap().1.record.is_idle()).count())
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        Ok(any_store(self.store().await?))
    }

    async fn purging_store(&self, proxy: Option<&Proxy>, op_timeout: Duration) -> Result<Option<AnyPurge>> {
        let url = proxy.map_or_else(|| self.url(), |proxy| KubeServer::url_at(&proxy.address().to_string()));
        let url = format!("{url}&op_timeout={}ms", op_timeout.as_millis());
        Ok(Some(AnyPurge::new(KubeStore::connect(&url.parse()?).await?)))
    }

    async fn refuse_writes(&self, _refusal: &str, is_on: bool) -> Result<()> {
        let is_write = |request: &HttpRequest| !request.first_line().starts_with("GET ");
        let body =
            r#"{"kind":"Status","status":"Failure","message":"refused by the test","reason":"Forbidden","code":403}"#;
        self.gateway.refuse(self.with(|server| server.port()), is_on, is_write, body);
        Ok(())
    }

    async fn proxy(&self) -> Result<Proxy> {
        let port = self.with(|server| server.port());
        Ok(Proxy::tcp(Framing::Http1, format!("127.0.0.1:{port}")).await.unwrap())
    }

    async fn proxied_client(&self, proxy: &Proxy, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        let url = KubeServer::url_at(&proxy.address().to_string());
        connect(&format!("{url}&op_timeout={}ms", op_timeout.as_millis())).await
    }

    async fn client_with_password(&self, password: &str, right: &str) -> Result<Arc<dyn LockBackend>> {
        let server = KubeServer::start_with_token(right);
        std::fs::write(server.token_file(), password).unwrap();
        connect(&server.url()).await
    }

    async fn client_by_tls(&self, password: &str) -> Result<Arc<dyn LockBackend>> {
        let server = KubeServer::start_with_token(password);
        let url = server.url();
        let (start, rest) = url.split_once("&ca=").unwrap();
        connect(&format!("{start}&{}", rest.split_once('&').unwrap().1)).await
    }

    fn worker_environment(&self) -> Vec<(String, String)> {
        // Connect without TLS. One worker's clock is an hour behind, so that worker would reject the server's new
        // certificate.
        let address = self.with(|server| format!("127.0.0.1:{}", server.port()));
        vec![(URL.into(), KubeServer::url_at(&address))]
    }
}

fn main() -> ExitCode {
    run("kube", || Ok(Kube::new()))
}
