//! Starts an etcd server, and runs the conformance suite on it.
#![allow(clippy::unwrap_used)]

use async_trait::async_trait;
use dlock_conformance::proxy::Framing;
use dlock_conformance::{AnySessionStore, Fault, Harness, Proxy, run};
use dlock_core::backend::LockBackend;
use dlock_core::backend::session::SessionStore;
use dlock_core::{LockKey, Result};
use dlock_etcd::{EtcdBackend, EtcdStore};
use dlock_fixtures::EtcdServer;
use etcd_client::{AlarmAction, AlarmType, Client};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The environment variable that contains the server's URL in worker processes.
const URL: &str = "DLOCK_ETCD_TEST_SERVER";

#[derive(Debug)]
struct Etcd {
    url: String,
    server: Mutex<Option<EtcdServer>>,
}

impl Etcd {
    fn new() -> Self {
        if let Ok(url) = std::env::var(URL) {
            return Self { url, server: Mutex::new(None) };
        }
        let server = EtcdServer::start();
        Self { url: server.url(), server: Mutex::new(Some(server)) }
    }

    fn with<T>(&self, what: impl FnOnce(&mut EtcdServer) -> T) -> T {
        what(self.server.lock().unwrap().as_mut().unwrap())
    }
}

#[async_trait]
impl Harness for Etcd {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        Ok(Arc::new(EtcdBackend::connect(&self.url.parse()?).await?))
    }

    fn faults(&self) -> &'static [Fault] {
        &[
            Fault::Restart,
            Fault::Purge,
            Fault::Leftovers,
            Fault::Requests,
            Fault::Processes,
            Fault::EndSession,
            // If a client is dropped without `close`, its session lasts until the server ends it.
            Fault::Death,
            Fault::Proxy,
        ]
    }

    fn impossible_faults(&self) -> &'static [Fault] {
        // Any key in a lock's folder is a valid entry, and a gRPC stream carries its request only once.
        &[Fault::Garbage, Fault::Twice]
    }

    async fn restart(&self) -> Result<()> {
        self.with(EtcdServer::restart);
        Ok(())
    }

    async fn purge(&self, key: &LockKey) -> Result<()> {
        self.with(|server| server.ctl(&["del", "--prefix", &format!("dlock/{}/", key.to_segment())]));
        // Compaction removes the old versions of the deleted keys.
        self.compact().await
    }

    async fn compact(&self) -> Result<()> {
        self.with(|server| {
            let put: String = server.ctl(&["put", "elsewhere", "", "-w", "json"]);
            let revision = put.split("\"revision\":").nth(1).unwrap().split(',').next().unwrap().to_owned();
            server.ctl(&["compact", &revision]);
        });
        Ok(())
    }

    async fn leftovers(&self, prefix: &str) -> Result<usize> {
        Ok(self.with(|server| server.keys(&format!("dlock/{prefix}")).len()))
    }

    async fn requests(&self) -> Result<u64> {
        Ok(self.with(|server| server.messages(None)))
    }

    fn refusals(&self) -> &'static [&'static str] {
        &["space"]
    }

    async fn refuse_writes(&self, _refusal: &str, is_on: bool) -> Result<()> {
        // The server raises this alarm when its database is full.
        let action = if is_on { AlarmAction::Activate } else { AlarmAction::Deactivate };
        let mut client = Client::connect([self.url.replace("etcd://", "http://")], None).await.unwrap();
        client.alarm(action, AlarmType::Nospace, None).await.unwrap();
        Ok(())
    }

    async fn proxy(&self) -> Result<Proxy> {
        Ok(Proxy::tcp(Framing::Http2, self.url.trim_start_matches("etcd://")).await.unwrap())
    }

    async fn proxied_client(&self, proxy: &Proxy, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        let url = format!("etcd://{}?op_timeout={}ms", proxy.address(), op_timeout.as_millis());
        Ok(Arc::new(EtcdBackend::connect(&url.parse()?).await?))
    }

    async fn session_store(&self, proxy: Option<&Proxy>, op_timeout: Duration) -> Result<Option<AnySessionStore>> {
        let url = proxy.map_or_else(|| self.url.clone(), |proxy| format!("etcd://{}", proxy.address()));
        let url = format!("{url}?op_timeout={}ms", op_timeout.as_millis());
        Ok(Some(AnySessionStore::new(EtcdStore::connect(&url.parse()?).await?)))
    }

    async fn watches(&self) -> Result<Option<usize>> {
        Ok(Some(self.with(|server| server.watches())))
    }

    fn worker_environment(&self) -> Vec<(String, String)> {
        vec![(URL.into(), self.url.clone())]
    }

    async fn end_session(&self, client: &Arc<dyn LockBackend>) -> Result<()> {
        let shown = format!("{client:?}");
        let leases = shown.split_once("sessions: [").unwrap().1.split_once(']').unwrap().0;
        assert!(!leases.is_empty(), "{shown}");
        for lease in leases.split(", ") {
            self.with(|server| server.ctl(&["lease", "revoke", lease]));
        }
        Ok(())
    }
}

fn main() -> ExitCode {
    run("etcd", || Ok(Etcd::new()))
}
