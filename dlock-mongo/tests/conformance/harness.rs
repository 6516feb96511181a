//! Connects the conformance suite to MongoDB.

use crate::common::{as_user, raw_client, root, run, with_users};
use async_trait::async_trait;
use dlock_conformance::{AnyPurge, AnyRecordStore, Fault, Harness, Proxy, any_store};
use dlock_core::backend::LockBackend;
use dlock_core::{LockKey, Result};
use dlock_fixtures::{Certificate, MongoOptions, MongoServer};
use dlock_mongo::{MongoBackend, MongoStore};
use mongodb::bson::{Document, doc};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The environment variable that contains the server's URL in worker processes.
pub(crate) const URL: &str = "DLOCK_MONGO_TEST_SERVER";

#[derive(Debug)]
pub(crate) struct Mongo {
    url: String,
    /// Clients connect to the first one. A worker process has none.
    servers: Mutex<Vec<MongoServer>>,
}

impl Mongo {
    pub(crate) fn at(url: String) -> Self {
        Self { url, servers: Mutex::default() }
    }

    pub(crate) fn on(servers: Vec<MongoServer>) -> Self {
        Self { url: servers[0].url(), servers: Mutex::new(servers) }
    }

    async fn run(&self, command: Document) -> Document {
        run(&raw_client(&self.url).await, "test", command).await
    }
}

async fn connect(url: &str) -> Result<MongoStore> {
    MongoStore::connect(&format!("{url}&clock_margin=0s&poll=100ms").parse()?).await
}

fn with_limit(url: &str, op_timeout: Duration) -> String {
    format!("{url}&op_timeout={}ms", op_timeout.as_millis())
}

fn url_of(proxy: &Proxy) -> String {
    MongoServer::url_at(&proxy.address().to_string())
}

fn backend(store: MongoStore) -> Arc<dyn LockBackend> {
    Arc::new(MongoBackend::with_store(store))
}

async fn standalone(options: MongoOptions) -> MongoServer {
    tokio::task::spawn_blocking(move || MongoServer::start_standalone(&options)).await.unwrap()
}

#[async_trait]
impl Harness for Mongo {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        Ok(backend(connect(&self.url).await?))
    }

    /// With the default, the server and the unoptimized driver need two whole cores.
    fn cases_at_once(&self) -> usize {
        6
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
            Fault::Password,
            Fault::Tls,
        ]
    }

    async fn restart(&self) -> Result<()> {
        self.servers.lock().unwrap()[0].restart();
        Ok(())
    }

    async fn lose_data(&self) -> Result<()> {
        self.run(doc! { "dropDatabase": 1 }).await;
        Ok(())
    }

    async fn purge(&self, key: &LockKey) -> Result<()> {
        self.run(doc! { "delete": "dlock_locks", "deletes": [{ "q": { "_id": key.as_str() }, "limit": 1 }] }).await;
        Ok(())
    }

    async fn put_garbage(&self, key: &LockKey) -> Result<()> {
        let update = doc! { "q": { "_id": key.as_str() }, "u": { "owner": "another program" }, "upsert": true };
        self.run(doc! { "update": "dlock_locks", "updates": [update] }).await;
        Ok(())
    }

    async fn raw(&self, key: &LockKey) -> Result<Vec<u8>> {
        let found = self.run(doc! { "find": "dlock_locks", "filter": { "_id": key.as_str() } }).await;
        Ok(found.get_document("cursor").unwrap().to_string().into_bytes())
    }

    async fn leftovers(&self, prefix: &str) -> Result<usize> {
        let has_prefix = doc! { "$eq": [{ "$indexOfBytes": ["$_id", { "$literal": prefix }] }, 0] };
        let counted = self.run(doc! { "count": "dlock_locks", "query": { "idle": false, "$expr": has_prefix } }).await;
        Ok(counted.get_i32("n").unwrap().try_into().unwrap())
    }

    async fn requests(&self) -> Result<u64> {
        let status = self.run(doc! { "serverStatus": 1 }).await;
        let commands = status.get_document("metrics").unwrap().get_document("commands").unwrap();
        let total = |name| commands.get_document(name).unwrap().get_i64("total").unwrap().unsigned_abs();
        Ok(["aggregate", "find", "findAndModify", "delete"].into_iter().map(total).sum())
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        Ok(any_store(connect(&self.url).await?))
    }

    async fn purging_store(&self, proxy: Option<&Proxy>, op_timeout: Duration) -> Result<Option<AnyPurge>> {
        let url = proxy.map_or_else(|| self.url.clone(), url_of);
        Ok(Some(AnyPurge::new(connect(&with_limit(&url, op_timeout)).await?)))
    }

    async fn refuse_writes(&self, _refusal: &str, is_on: bool) -> Result<()> {
        // A validator that no document passes. The server reports its refusal within a reply that says `ok`.
        let validator = if is_on {
            doc! { "never": { "$exists": true } }
        } else {
            doc! {}
        };
        let database = raw_client(&self.url).await.database("test");
        for name in database.list_collection_names().await.unwrap() {
            database.run_command(doc! { "collMod": name, "validator": &validator }).await.unwrap();
        }
        Ok(())
    }

    async fn proxy(&self) -> Result<Proxy> {
        let address = self.servers.lock().unwrap()[0].address();
        Ok(Proxy::any_protocol(address).await.unwrap())
    }

    async fn proxied_client(&self, proxy: &Proxy, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        Ok(backend(connect(&with_limit(&url_of(proxy), op_timeout)).await?))
    }

    async fn client_with_password(&self, password: &str, right: &str) -> Result<Arc<dyn LockBackend>> {
        let server = standalone(with_users()).await;
        root(&server.url(), right).await;
        Ok(backend(connect(&as_user(&server.url(), "root", password)).await?))
    }

    async fn client_by_tls(&self, password: &str) -> Result<Arc<dyn LockBackend>> {
        let folder = tempfile::TempDir::new().unwrap();
        let server =
            standalone(MongoOptions { certificate: Some(Certificate::make(folder.path())), ..with_users() }).await;
        Ok(backend(connect(&format!("{}&tls=true", as_user(&server.url(), "root", password))).await?))
    }

    fn worker_environment(&self) -> Vec<(String, String)> {
        vec![(URL.into(), self.url.clone())]
    }
}
