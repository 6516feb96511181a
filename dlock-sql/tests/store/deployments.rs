//! Runs the conformance suite's cases for records, crowds and inboxes on a shared pool, and on a Galera cluster.
#![allow(clippy::unwrap_used)]

use async_trait::async_trait;
use dlock_conformance::{AnyRecordStore, Fault, Harness, Outcome, any_store, check};
use dlock_core::Result;
use dlock_core::backend::LockBackend;
use dlock_core::backend::record::RecordBackend;
use dlock_fixtures::{MariaDbServer, PostgresServer};
use dlock_sql::{SqlDatabase, SqlOptions, SqlStore};
use sqlx::pool::PoolOptions;
use sqlx::{MySql, Postgres};
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const GROUPS: [&str; 6] = ["inboxes::", "record_store::", "atomicity::", "exclusion::", "modes::", "cancellation::"];

#[derive(Debug)]
struct Deployment<DB> {
    /// The clients take turns among these servers.
    urls: Vec<String>,
    shares_pool: bool,
    clients: AtomicUsize,
    database: PhantomData<fn() -> DB>,
}

impl<DB: SqlDatabase> Deployment<DB> {
    async fn store(&self) -> Result<SqlStore<DB>> {
        let url = &self.urls[self.clients.fetch_add(1, Ordering::Relaxed) % self.urls.len()];
        if self.shares_pool {
            let pool = PoolOptions::<DB>::new().max_connections(3).connect_lazy(url).unwrap();
            SqlStore::from_pool(pool, SqlOptions::new().create(true)).await
        } else {
            SqlStore::connect(&format!("{url}?create=true&pool=3&op_timeout=30s").parse()?).await
        }
    }
}

#[async_trait]
impl<DB: SqlDatabase> Harness for Deployment<DB> {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        Ok(Arc::new(RecordBackend::with_store(self.store().await?)))
    }

    fn faults(&self) -> &'static [Fault] {
        &[Fault::RecordStore]
    }

    fn cases_at_once(&self) -> usize {
        2
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        Ok(any_store(self.store().await?))
    }
}

fn passes<DB: SqlDatabase>(urls: Vec<String>, shares_pool: bool) {
    let harness = Arc::new(Deployment::<DB> { urls, shares_pool, clients: AtomicUsize::new(0), database: PhantomData });
    let mut failures = Vec::new();
    for group in GROUPS {
        let results = check("sql", harness.clone(), group, |_| {}).cases;
        assert!(results.iter().any(|result| matches!(result.outcome, Outcome::Passed)), "{group}: {results:?}");
        failures.extend(results.into_iter().filter(|result| matches!(result.outcome, Outcome::Failed(_))));
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
#[ignore = "full: repeats cases that the short level runs on dlock's own pool"]
fn on_a_shared_pool_of_postgres() {
    let server = PostgresServer::start();
    passes::<Postgres>(vec![server.url()], true);
}

#[test]
#[ignore = "full: repeats cases that the short level runs on dlock's own pool"]
fn on_a_shared_pool_of_mariadb() {
    let server = MariaDbServer::start();
    passes::<MySql>(vec![server.url()], true);
}

#[test]
#[ignore = "full: starts a Galera cluster"]
fn on_galera() {
    let nodes = MariaDbServer::start_galera(2, Duration::from_secs(60));
    passes::<MySql>(nodes.iter().map(MariaDbServer::url).collect(), false);
}
