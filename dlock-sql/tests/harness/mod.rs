//! The test harness that runs the conformance suite against the databases.
#![allow(clippy::unwrap_used, reason = "a harness that can't be set up ends its test")]

use crate::common::{Server, connect_backend};
use async_trait::async_trait;
use dlock_conformance::proxy::Framing;
use dlock_conformance::{AnyPurge, AnyRecordStore, Fault, Harness, Proxy, any_store};
use dlock_core::backend::LockBackend;
use dlock_core::{LockKey, Result};
use dlock_fixtures::{Certificate, MariaDbServer, PgBouncer, PostgresServer, wait_until};
use dlock_sql::{MySqlStore, PostgresStore};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// The variable that gives worker processes the server's URL.
const URL: &str = "DLOCK_SQL_TEST_SERVER";

const POSTGRES_FAULTS: &[Fault] = &[
    Fault::Restart,
    Fault::LoseData,
    Fault::Purge,
    Fault::Garbage,
    Fault::Leftovers,
    Fault::Processes,
    Fault::RecordStore,
    Fault::Proxy,
    Fault::Password,
    Fault::Tls,
    Fault::Twice,
];

const MYSQL_FAULTS: &[Fault] = &[
    Fault::Restart,
    Fault::LoseData,
    Fault::Purge,
    Fault::Garbage,
    Fault::Leftovers,
    Fault::Processes,
    Fault::RecordStore,
    Fault::Proxy,
    Fault::Password,
    Fault::Tls,
];

const POOLER_FAULTS: &[Fault] = &[
    Fault::Restart,
    Fault::LoseData,
    Fault::Purge,
    Fault::Garbage,
    Fault::Leftovers,
    Fault::Processes,
    Fault::RecordStore,
];

#[derive(Debug)]
pub(crate) struct Database {
    url: String,
    /// `None` in a worker process.
    servers: Mutex<Option<(Server, Option<PgBouncer>)>>,
}

impl Database {
    pub(crate) fn new(start: impl FnOnce() -> (Server, Option<PgBouncer>)) -> Self {
        if let Ok(url) = std::env::var(URL) {
            return Self { url, servers: Mutex::new(None) };
        }
        let (server, pooler) = start();
        if let Server::Postgres(server) = &server {
            server.create_guarded_user();
        }
        let url = pooler.as_ref().map_or_else(|| server.url(), PgBouncer::url);
        let is_pooled = pooler.is_some();
        let url = format!("{url}?create=true&clock_margin=0s&pool=3&pooler={is_pooled}");
        Self { url, servers: Mutex::new(Some((server, pooler))) }
    }

    fn servers(&self) -> MutexGuard<'_, Option<(Server, Option<PgBouncer>)>> {
        self.servers.lock().unwrap()
    }

    fn server<T>(&self, ask: impl FnOnce(&Server) -> T) -> T {
        ask(&self.servers().as_ref().unwrap().0)
    }

    fn url_through(&self, proxy: &Proxy) -> String {
        let url = self.server(|server| {
            server.url().replace(&format!("127.0.0.1:{}", server.port()), &proxy.address().to_string())
        });
        format!("{url}?clock_margin=0s&pool=3&tls=disable")
    }

    fn sql(&self, sql: &str) -> String {
        self.server(|server| server.sql(sql))
    }
}

#[async_trait]
impl Harness for Database {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        connect_backend(&self.url).await
    }

    fn faults(&self) -> &'static [Fault] {
        match &self.url {
            url if url.contains("pooler=true") => POOLER_FAULTS,
            url if url.starts_with("mysql") => MYSQL_FAULTS,
            _ => POSTGRES_FAULTS,
        }
    }

    async fn restart(&self) -> Result<()> {
        let mut servers = self.servers();
        let (server, pooler) = servers.as_mut().unwrap();
        server.restart();
        if let Some(pooler) = pooler {
            pooler.wait_for_server();
        }
        Ok(())
    }

    async fn lose_data(&self) -> Result<()> {
        self.sql("DELETE FROM dlock_locks");
        Ok(())
    }

    async fn purge(&self, key: &LockKey) -> Result<()> {
        self.sql(&format!("DELETE FROM dlock_locks WHERE dlock_locks.key = '{key}'"));
        Ok(())
    }

    async fn put_garbage(&self, key: &LockKey) -> Result<()> {
        self.sql(&format!("INSERT INTO dlock_locks VALUES ('{key}', 7, '{{ no record', '', NULL, 0, now())"));
        Ok(())
    }

    async fn raw(&self, key: &LockKey) -> Result<Vec<u8>> {
        let sql = format!("SELECT concat(version, record) FROM dlock_locks WHERE dlock_locks.key = '{key}'");
        Ok(self.sql(&sql).into_bytes())
    }

    async fn leftovers(&self, prefix: &str) -> Result<usize> {
        // Rows for unused locks are deliberately kept.
        let count = self.sql(&format!(
            "SELECT count(*) FROM dlock_locks WHERE left(dlock_locks.key, length('{prefix}')) = '{prefix}' AND \
             (record LIKE '%\"holders\"%' OR record LIKE '%\"queue\"%')"
        ));
        Ok(count.parse().unwrap())
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        let url = self.url.parse()?;
        Ok(if self.url.starts_with("mysql") {
            any_store(MySqlStore::connect(&url).await?)
        } else {
            any_store(PostgresStore::connect(&url).await?)
        })
    }

    async fn purging_store(&self, proxy: Option<&Proxy>, op_timeout: Duration) -> Result<Option<AnyPurge>> {
        let url = proxy.map_or_else(|| self.url.clone(), |proxy| self.url_through(proxy));
        let url = format!("{url}&op_timeout={}ms", op_timeout.as_millis()).parse()?;
        Ok(Some(if self.url.starts_with("mysql") {
            AnyPurge::new(MySqlStore::connect(&url).await?)
        } else {
            AnyPurge::new(PostgresStore::connect(&url).await?)
        }))
    }

    fn refusals(&self) -> &'static [&'static str] {
        &["read-only"]
    }

    async fn refuse_writes(&self, _refusal: &str, is_on: bool) -> Result<()> {
        if self.url.starts_with("mysql") {
            self.sql(&format!("SET GLOBAL read_only = {}", u8::from(is_on)));
            return Ok(());
        }
        let value = if is_on { "on" } else { "off" };
        self.sql(&format!("ALTER SYSTEM SET default_transaction_read_only = {value}"));
        self.sql("SELECT pg_reload_conf()");
        // The server has signalled the open connections before it gives the setting to a new one.
        let is_set = || self.sql("SHOW default_transaction_read_only") == value;
        wait_until("the server has read its settings", Duration::from_secs(30), is_set);
        Ok(())
    }

    async fn proxy(&self) -> Result<Proxy> {
        let (framing, port) = self.server(|server| match server {
            Server::Postgres(server) => (Framing::Postgres, server.port()),
            Server::MariaDb(server) => (Framing::MySql, server.port()),
        });
        Ok(Proxy::tcp(framing, format!("127.0.0.1:{port}")).await.unwrap())
    }

    async fn proxied_client(&self, proxy: &Proxy, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        connect_backend(&format!("{}&op_timeout={}ms", self.url_through(proxy), op_timeout.as_millis())).await
    }

    async fn client_with_password(&self, password: &str, right: &str) -> Result<Arc<dyn LockBackend>> {
        // Test cases run concurrently, so each call creates its own user.
        static USERS: AtomicUsize = AtomicUsize::new(0);
        let user = format!("guarded{}", USERS.fetch_add(1, Ordering::Relaxed));
        let url = self.server(|server| {
            server.sql(&match server {
                Server::Postgres(_) => format!("CREATE ROLE {user} SUPERUSER LOGIN PASSWORD '{right}' IN ROLE guarded"),
                Server::MariaDb(_) => {
                    format!("CREATE USER {user} IDENTIFIED BY '{right}'; GRANT ALL ON test.* TO {user}")
                }
            });
            server.url_as(&format!("{user}:{password}"))
        });
        connect_backend(&format!("{url}?op_timeout=30s")).await
    }

    async fn client_by_tls(&self, password: &str) -> Result<Arc<dyn LockBackend>> {
        let is_postgres = self.server(|server| matches!(server, Server::Postgres(_)));
        let (server, user) = if is_postgres {
            let server = PostgresServer::start();
            server.turn_tls_on();
            (Server::Postgres(server), "postgres")
        } else {
            let folder = tempfile::TempDir::new().unwrap();
            (Server::MariaDb(MariaDbServer::start_with_tls(&Certificate::make(folder.path()))), "root")
        };
        connect_backend(&format!("{}?tls=verify-full", server.url_as(&format!("{user}:{password}")))).await
    }

    fn worker_environment(&self) -> Vec<(String, String)> {
        vec![(URL.into(), self.url.clone())]
    }
}
