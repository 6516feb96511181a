//! Starts a ZooKeeper server, and runs the conformance suite on it.
#![allow(clippy::unwrap_used)]

mod support;

use async_trait::async_trait;
use dlock_conformance::proxy::{Framing, wire};
use dlock_conformance::{AnySessionStore, Fault, Harness, Proxy, run};
use dlock_core::backend::LockBackend;
use dlock_core::backend::session::SessionStore;
use dlock_core::{LockKey, Result};
use dlock_fixtures::ZooKeeperServer;
use dlock_zk::{ZkBackend, ZkStore};
use std::process::ExitCode;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use zookeeper_client::{Acl, Acls, AuthId, Client, CreateMode, Error, Permission};

/// The environment variable that passes the server's URL to worker processes.
const URL: &str = "DLOCK_ZK_TEST_SERVER";

#[derive(Debug)]
struct Zk {
    url: String,
    server: Option<Mutex<ZooKeeperServer>>,
    clients: Mutex<Vec<Made>>,
    /// The clients used by `put_garbage`. Their nodes disappear when the clients are dropped.
    garbage: tokio::sync::Mutex<Vec<Client>>,
}

/// A client, and the proxy between the client and the server.
#[derive(Debug)]
struct Made {
    backend: Weak<ZkBackend>,
    line: Proxy,
}

impl Zk {
    fn new() -> Self {
        let (url, server) = match std::env::var(URL) {
            Ok(url) => (url, None),
            Err(_) => {
                let server = ZooKeeperServer::start();
                (server.url(), Some(Mutex::new(server)))
            }
        };
        Self { url, server, clients: Mutex::default(), garbage: tokio::sync::Mutex::default() }
    }

    fn address(&self) -> &str {
        self.url.strip_prefix("zk://").unwrap().split('/').next().unwrap()
    }

    /// Connects to ZooKeeper directly, without dlock.
    async fn raw(&self) -> Client {
        Client::connector().connect(self.address()).await.unwrap()
    }

    fn lead_clients_to(&self, address: &str) {
        for made in self.clients.lock().unwrap().iter() {
            wire::lead_to(&made.line, address.to_owned());
        }
    }

    fn made<T>(&self, client: &Arc<dyn LockBackend>, with: impl FnOnce(&Made) -> T) -> T {
        let clients = self.clients.lock().unwrap();
        let made = clients.iter().find(|made| std::ptr::addr_eq(made.backend.as_ptr(), Arc::as_ptr(client)));
        with(made.unwrap())
    }
}

fn path(key: &LockKey) -> String {
    format!("/dlock/{}", key.to_segment())
}

#[async_trait]
impl Harness for Zk {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        self.proxied_client(&self.proxy().await?, Duration::from_secs(5)).await
    }

    fn faults(&self) -> &'static [Fault] {
        &[
            Fault::Restart,
            Fault::Purge,
            Fault::Garbage,
            Fault::Leftovers,
            Fault::Requests,
            Fault::Processes,
            Fault::EndSession,
            Fault::Death,
            Fault::Proxy,
        ]
    }

    fn impossible_faults(&self) -> &'static [Fault] {
        // Nothing between the driver and the server repeats a request within a connection.
        &[Fault::Twice]
    }

    async fn crash(&self, client: Arc<dyn LockBackend>) {
        // A crashed client and a broken connection look the same to the server.
        let line = self.made(&client, |made| made.line.clone());
        line.cut().await;
    }

    async fn restart(&self) -> Result<()> {
        // A starting server may leave a connection unanswered, which costs more time than the cases allow. So the
        // clients are refused until it is ready.
        self.lead_clients_to("127.0.0.1:0");
        tokio::task::block_in_place(|| self.server.as_ref().unwrap().lock().unwrap().restart());
        self.lead_clients_to(self.address());
        Ok(())
    }

    async fn purge(&self, key: &LockKey) -> Result<()> {
        match self.raw().await.delete(&path(key), None).await {
            // The server may already have removed the empty container.
            Ok(()) | Err(Error::NoNode) => Ok(()),
            Err(error) => panic!("{error}"),
        }
    }

    async fn compact(&self) -> Result<()> {
        // A watch of ZooKeeper always starts at the present.
        Ok(())
    }

    async fn put_garbage(&self, key: &LockKey) -> Result<()> {
        let client = self.raw().await;
        let options = CreateMode::Ephemeral.with_acls(Acls::anyone_all());
        client.create(&path(key), b"not a lock", &options).await.unwrap();
        self.garbage.lock().await.push(client);
        Ok(())
    }

    async fn raw(&self, key: &LockKey) -> Result<Vec<u8>> {
        let (mut data, stat) = Zk::raw(self).await.get_data(&path(key)).await.unwrap();
        data.extend(stat.mzxid.to_be_bytes());
        Ok(data)
    }

    async fn leftovers(&self, prefix: &str) -> Result<usize> {
        let client = Zk::raw(self).await;
        let mut count = 0;
        for folder in client.list_children("/dlock").await.unwrap() {
            if folder.starts_with(prefix) {
                // The server may have removed the empty container in the meantime.
                match client.list_children(&format!("/dlock/{folder}")).await {
                    Ok(nodes) => count += nodes.len(),
                    Err(Error::NoNode) => {}
                    Err(error) => panic!("{error}"),
                }
            }
        }
        Ok(count)
    }

    async fn requests(&self) -> Result<u64> {
        let server = self.server.as_ref().unwrap().lock().unwrap();
        Ok(server.metric("zk_packets_received"))
    }

    fn refusals(&self) -> &'static [&'static str] {
        &["ACL"]
    }

    async fn refuse_writes(&self, _refusal: &str, is_on: bool) -> Result<()> {
        let rights = if is_on { Permission::READ | Permission::ADMIN } else { Permission::ALL };
        let acl = [Acl::new(rights, AuthId::anyone())];
        let client = Zk::raw(self).await;
        // Each node has its own ACL. The server removes empty folders at any time.
        let mut paths = vec!["/dlock".to_owned()];
        while !paths.is_empty() {
            let changes = paths.iter().map(async |path| match client.set_acl(path, &acl, None).await {
                Ok(stat) if stat.num_children > 0 => {
                    let names = client.list_children(path).await.unwrap_or_default();
                    names.iter().map(|name| format!("{path}/{name}")).collect()
                }
                Ok(_) | Err(Error::NoNode) => Vec::new(),
                Err(error) => panic!("{error}"),
            });
            paths = futures_util::future::join_all(changes).await.concat();
        }
        Ok(())
    }

    async fn proxy(&self) -> Result<Proxy> {
        Ok(Proxy::tcp(Framing::ZooKeeper, self.address()).await.unwrap())
    }

    async fn proxied_client(&self, line: &Proxy, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        let url = format!("zk://{}/dlock?op_timeout={}ms", line.address(), op_timeout.as_millis());
        let backend = Arc::new(ZkBackend::connect(&url.parse()?).await?);
        let made = Made { backend: Arc::downgrade(&backend), line: line.clone() };
        self.clients.lock().unwrap().push(made);
        Ok(backend)
    }

    async fn session_store(&self, proxy: Option<&Proxy>, op_timeout: Duration) -> Result<Option<AnySessionStore>> {
        let address = proxy.map_or_else(|| self.address().to_owned(), |proxy| proxy.address().to_string());
        let url = format!("zk://{address}/dlock?op_timeout={}ms", op_timeout.as_millis());
        Ok(Some(AnySessionStore::new(ZkStore::connect(&url.parse()?).await?)))
    }

    async fn watches(&self) -> Result<Option<usize>> {
        let server = self.server.as_ref().unwrap().lock().unwrap();
        Ok(server.metric("zk_watch_count").try_into().ok())
    }

    fn worker_environment(&self) -> Vec<(String, String)> {
        vec![(URL.into(), self.url.clone())]
    }

    async fn end_session(&self, client: &Arc<dyn LockBackend>) -> Result<()> {
        let server = self.server.as_ref().unwrap().lock().unwrap();
        for id in support::session_ids(client) {
            server.end_session(id);
        }
        Ok(())
    }
}

fn main() -> ExitCode {
    run("zookeeper", || Ok(Zk::new()))
}
