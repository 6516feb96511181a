//! Runs the conformance suite on its own Consul server.
#![allow(clippy::unwrap_used)]

use async_trait::async_trait;
use dlock_conformance::proxy::Framing;
use dlock_conformance::{AnySessionStore, Fault, Harness, Proxy, run};
use dlock_consul::{ConsulBackend, ConsulStore};
use dlock_core::backend::LockBackend;
use dlock_core::backend::session::SessionStore;
use dlock_core::{LockKey, Result};
use dlock_fixtures::{ConsulOptions, ConsulServer, Gateway, HttpRequest};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The environment variable that contains the server's URL in worker processes.
const URL: &str = "DLOCK_CONSUL_TEST_SERVER";

#[derive(Debug)]
struct Consul {
    url: String,
    server: Mutex<Option<ConsulServer>>,
    gateway: Gateway,
}

async fn connect(url: &str) -> Result<Arc<dyn LockBackend>> {
    Ok(Arc::new(ConsulBackend::connect(&url.parse()?).await?))
}

impl Consul {
    fn new() -> Self {
        if let Ok(url) = std::env::var(URL) {
            return Self { url, server: Mutex::new(None), gateway: Gateway::default() };
        }
        let server = ConsulServer::start();
        Self { url: server.url(), server: Mutex::new(Some(server)), gateway: Gateway::default() }
    }

    fn with<T>(&self, what: impl FnOnce(&mut ConsulServer) -> T) -> T {
        what(self.server.lock().unwrap().as_mut().unwrap())
    }
}

#[async_trait]
impl Harness for Consul {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        connect(&self.gateway.route(&self.url)).await
    }

    fn faults(&self) -> &'static [Fault] {
        &[
            Fault::Restart,
            Fault::Leftovers,
            Fault::Requests,
            Fault::Processes,
            Fault::EndSession,
            // If a client is dropped without `close`, its session lasts until the server ends it.
            Fault::Death,
            Fault::Proxy,
            Fault::Password,
            Fault::Tls,
        ]
    }

    fn impossible_faults(&self) -> &'static [Fault] {
        // Invalid values do no harm, and an unused lock has no keys.
        &[Fault::Garbage, Fault::Purge]
    }

    async fn restart(&self) -> Result<()> {
        self.with(ConsulServer::restart);
        Ok(())
    }

    async fn compact(&self) -> Result<()> {
        // Consul keeps no history.
        Ok(())
    }

    async fn leftovers(&self, prefix: &str) -> Result<usize> {
        let entry_prefix = format!("dlock/{}", LockKey::new(prefix)?.to_plain_text(""));
        Ok(self.with(|server| server.keys(&entry_prefix).len()))
    }

    async fn requests(&self) -> Result<u64> {
        Ok(self.with(|server| server.requests(None)))
    }

    async fn refuse_writes(&self, _refusal: &str, is_on: bool) -> Result<()> {
        let is_write = |request: &HttpRequest| {
            let verbs = request.text().matches(r#""Verb":""#).count();
            verbs > request.text().matches(r#""Verb":"get"#).count()
                || ["PUT /v1/kv/", "DELETE "].iter().any(|start| request.first_line().starts_with(start))
        };
        let body = "Permission denied";
        self.gateway.refuse(self.with(|server| server.port()), is_on, is_write, body);
        Ok(())
    }

    async fn proxy(&self) -> Result<Proxy> {
        let port = self.with(|server| server.port());
        Ok(Proxy::tcp(Framing::Http1, format!("127.0.0.1:{port}")).await.unwrap())
    }

    async fn proxied_client(&self, proxy: &Proxy, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        let op_timeout = op_timeout.as_millis();
        connect(&format!("consul://{}?session_ttl_min=1s&op_timeout={op_timeout}ms", proxy.address())).await
    }

    async fn session_store(&self, _: Option<&Proxy>, _: Duration) -> Result<Option<AnySessionStore>> {
        // The store has no `watch_hand_over`, so no case sends it a request.
        Ok(Some(AnySessionStore::new(ConsulStore::connect(&self.url.parse()?).await?)))
    }

    fn worker_environment(&self) -> Vec<(String, String)> {
        vec![(URL.into(), self.url.clone())]
    }

    async fn end_session(&self, client: &Arc<dyn LockBackend>) -> Result<()> {
        let shown = format!("{client:?}");
        let sessions = shown.split_once("sessions: [").unwrap().1.split_once(']').unwrap().0;
        assert!(!sessions.is_empty(), "{shown}");
        for session in sessions.split(", ") {
            self.with(|server| server.api("PUT", &format!("/v1/session/destroy/{session}"), ""));
        }
        Ok(())
    }

    async fn client_with_password(&self, password: &str, right: &str) -> Result<Arc<dyn LockBackend>> {
        let server =
            ConsulServer::start_with(ConsulOptions { token: Some(right.to_owned()), ..ConsulOptions::default() });
        connect(&server.url().replace(right, password)).await
    }

    async fn client_by_tls(&self, password: &str) -> Result<Arc<dyn LockBackend>> {
        let options = ConsulOptions { tls: true, token: Some(password.to_owned()), ..ConsulOptions::default() };
        let server = ConsulServer::start_with(options);
        connect(&server.url()).await
    }
}

fn main() -> ExitCode {
    run("consul", || Ok(Consul::new()))
}
