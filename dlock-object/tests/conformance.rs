//! Runs the conformance suite against a server of each kind. By default, the suite runs all test cases on gofakes3, and
//! skips the slow cases on the other servers. To run all cases on every server, set `DLOCK_CONFORMANCE_QUICK=0`.
//!
//! MinIO runs only with `cargo xtask test --full`, or with `DLOCK_OBJECT_TEST_SERVER=minio`. It ignores `If-Match` for
//! a missing object, so a whole run skips the two cases that check this.
//!
//! With `DLOCK_TEST_S3_URL`, `DLOCK_TEST_GCS_URL` or `DLOCK_TEST_AZURE_URL`, the suite runs against the bucket at that
//! URL instead.
#![allow(clippy::unwrap_used)]

mod support;

use async_trait::async_trait;
use dlock_conformance::proxy::Framing;
use dlock_conformance::{AnyPurge, AnyRecordStore, Fault, Harness, Proxy, any_store, run};
use dlock_core::backend::LockBackend;
use dlock_core::backend::record::{Record, RecordStore};
use dlock_core::{ErrorKind, LockKey, Result, StoreUrl};
use dlock_fixtures::{Gateway, HttpRequest, ObjectServer, ObjectServerKind, url_from_env};
use dlock_object::{ObjectBackend, ObjectRecordStore};
use futures_util::StreamExt;
use object_store::ObjectStoreExt;
use std::process::{Command, ExitCode};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

/// The variable that selects the server.
const SERVER: &str = "DLOCK_OBJECT_TEST_SERVER";
/// The variable that gives worker processes the URL of the bucket.
const URL: &str = "DLOCK_OBJECT_TEST_URL";

/// The name and kind of each server. The last field is used in the name of an environment variable, for example `S3` in
/// `DLOCK_TEST_S3_URL`.
const SERVERS: [(&str, ObjectServerKind, Option<&str>); 4] = [
    ("s3", ObjectServerKind::S3, Some("S3")),
    ("minio", ObjectServerKind::Minio, None),
    ("gcs", ObjectServerKind::Gcs, Some("GCS")),
    ("azure", ObjectServerKind::Azure, Some("AZURE")),
];

/// For a server that keeps its data when it is killed.
const DURABLE_FAULTS: &[Fault] = &[
    Fault::Restart,
    Fault::Processes,
    Fault::Proxy,
    Fault::Twice,
    Fault::RecordStore,
    Fault::LoseData,
    Fault::Purge,
    Fault::Garbage,
    Fault::Leftovers,
];

/// For a server that would lose its data in a `Restart`.
const VOLATILE_FAULTS: &[Fault] = &[
    Fault::Processes,
    Fault::Proxy,
    Fault::Twice,
    Fault::RecordStore,
    Fault::LoseData,
    Fault::Purge,
    Fault::Garbage,
    Fault::Leftovers,
];

/// For a server that this test has not started.
const EXTERNAL_FAULTS: &[Fault] =
    &[Fault::RecordStore, Fault::LoseData, Fault::Purge, Fault::Garbage, Fault::Leftovers];

/// For a quick run.
const QUICK_FAULTS: &[Fault] = &[Fault::LoseData, Fault::Purge, Fault::Garbage, Fault::Leftovers];

/// Omits `Processes`, because one of its cases sets a client's clock back an hour. MinIO would then reject that
/// client's signatures.
const MINIO_FAULTS: &[Fault] = &[
    Fault::Restart,
    Fault::Proxy,
    Fault::Twice,
    Fault::RecordStore,
    Fault::LoseData,
    Fault::Purge,
    Fault::Garbage,
    Fault::Leftovers,
    Fault::Password,
    Fault::Tls,
];

/// For a quick run on MinIO.
const QUICK_MINIO_FAULTS: &[Fault] =
    &[Fault::LoseData, Fault::Purge, Fault::Garbage, Fault::Leftovers, Fault::Password, Fault::Tls];

#[derive(Debug)]
struct Bucket {
    kind: ObjectServerKind,
    url: String,
    /// `None` in worker processes and when testing a real service.
    server: Mutex<Option<ObjectServer>>,
    gateway: Gateway,
}

impl Bucket {
    fn new(kind: ObjectServerKind, service: Option<&str>) -> std::result::Result<Self, String> {
        let url = std::env::var(URL).ok().or_else(|| url_from_env(service?));
        if let Some(url) = url {
            return Ok(Self { kind, url, server: Mutex::new(None), gateway: Gateway::default() });
        }
        kind.program()?;
        let server = ObjectServer::start(kind);
        Ok(Self {
            kind,
            url: format!("{}&poll={}", server.url(), poll(kind)),
            server: Mutex::new(Some(server)),
            gateway: Gateway::default(),
        })
    }

    fn store_url(&self) -> StoreUrl {
        self.gateway.route(&self.url).parse().unwrap()
    }

    async fn records(&self, prefix: &str) -> Result<Vec<(LockKey, Record)>> {
        let store = ObjectRecordStore::connect(&self.store_url()).await?;
        let found: Vec<_> = store.scan(prefix).collect().await;
        // Other cases write corrupt records at the same time.
        let found =
            found.into_iter().filter(|found| !found.as_ref().is_err_and(|error| error.kind() == ErrorKind::Corrupt));
        found.map(|found| found.map(|(key, snapshot)| (key, snapshot.record))).collect()
    }

    async fn remove(&self, records: Vec<(LockKey, Record)>) -> Result<()> {
        // Wait until the server's clock has passed the last token, which is a timestamp. Otherwise, the next token
        // could be smaller (rule F1).
        let last = records.iter().map(|(_, record)| record.last_token).max().unwrap_or_default();
        let past = SystemTime::UNIX_EPOCH + Duration::from_micros(last);
        if let Ok(left) = past.duration_since(SystemTime::now()) {
            tokio::time::sleep(left).await;
        }
        let url = self.store_url();
        for (key, _) in records {
            match support::raw(&url).delete(&support::object(&url, &key)).await {
                Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => panic!("{error}"),
            }
        }
        Ok(())
    }
}

/// How often waiters poll. Azure's test server has one thread, which a dozen quick waiters would take from the other
/// cases.
fn poll(kind: ObjectServerKind) -> &'static str {
    if kind == ObjectServerKind::Azure { "250ms" } else { "50ms" }
}

async fn connect(url: &str) -> Result<Arc<dyn LockBackend>> {
    Ok(Arc::new(ObjectBackend::with_store(ObjectRecordStore::connect(&url.parse()?).await?)))
}

#[async_trait]
impl Harness for Bucket {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        connect(&self.gateway.route(&self.url)).await
    }

    /// Azure's test server is single-threaded.
    fn cases_at_once(&self) -> usize {
        if self.kind == ObjectServerKind::Azure { 4 } else { 16 }
    }

    fn faults(&self) -> &'static [Fault] {
        let is_quick = std::env::var_os("DLOCK_CONFORMANCE_QUICK").is_some_and(|value| value == "1");
        match self.kind {
            _ if self.server.lock().unwrap().is_none() => EXTERNAL_FAULTS,
            ObjectServerKind::S3 | ObjectServerKind::RacyS3 => DURABLE_FAULTS,
            ObjectServerKind::Gcs | ObjectServerKind::Azure if is_quick => QUICK_FAULTS,
            ObjectServerKind::Gcs | ObjectServerKind::Azure => VOLATILE_FAULTS,
            ObjectServerKind::Minio | ObjectServerKind::MinioWithTls if is_quick => QUICK_MINIO_FAULTS,
            ObjectServerKind::Minio | ObjectServerKind::MinioWithTls => MINIO_FAULTS,
        }
    }

    async fn restart(&self) -> Result<()> {
        self.server.lock().unwrap().as_mut().unwrap().restart();
        Ok(())
    }

    async fn lose_data(&self) -> Result<()> {
        self.remove(self.records("").await?).await
    }

    async fn purge(&self, key: &LockKey) -> Result<()> {
        self.remove(self.records(key.as_str()).await?).await
    }

    async fn put_garbage(&self, key: &LockKey) -> Result<()> {
        let url = self.store_url();
        support::raw(&url).put(&support::object(&url, key), "{ no record".into()).await.unwrap();
        Ok(())
    }

    async fn raw(&self, key: &LockKey) -> Result<Vec<u8>> {
        let url = self.store_url();
        let object = support::raw(&url).get(&support::object(&url, key)).await.unwrap();
        Ok(object.bytes().await.unwrap().to_vec())
    }

    async fn leftovers(&self, prefix: &str) -> Result<usize> {
        // Objects for unused locks are deliberately kept.
        Ok(self.records(prefix).await?.iter().filter(|(_, record)| !record.is_idle()).count())
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        Ok(any_store(ObjectRecordStore::connect(&self.store_url()).await?))
    }

    async fn purging_store(&self, proxy: Option<&Proxy>, op_timeout: Duration) -> Result<Option<AnyPurge>> {
        let through = |proxy: &Proxy| ObjectServer::url_at(self.kind, &proxy.address().to_string());
        let url = proxy.map_or_else(|| self.gateway.route(&self.url), through);
        let separator = if url.contains('?') { '&' } else { '?' };
        let url = format!("{url}{separator}op_timeout={}ms", op_timeout.as_millis());
        Ok(Some(AnyPurge::new(ObjectRecordStore::connect(&url.parse()?).await?)))
    }

    fn refusals(&self) -> &'static [&'static str] {
        if self.server.lock().unwrap().is_some() { &[""] } else { &[] }
    }

    async fn refuse_writes(&self, _refusal: &str, is_on: bool) -> Result<()> {
        let is_write =
            |request: &HttpRequest| !["GET ", "HEAD "].iter().any(|method| request.first_line().starts_with(method));
        let body = "<Error><Code>AccessDenied</Code><Message>refused by the test</Message></Error>";
        self.gateway.refuse(self.server.lock().unwrap().as_ref().unwrap().port(), is_on, is_write, body);
        Ok(())
    }

    async fn proxy(&self) -> Result<Proxy> {
        let port = self.server.lock().unwrap().as_ref().unwrap().port();
        Ok(Proxy::tcp(Framing::Http1, format!("127.0.0.1:{port}")).await.unwrap())
    }

    async fn proxied_client(&self, proxy: &Proxy, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        let url = ObjectServer::url_at(self.kind, &proxy.address().to_string());
        connect(&format!("{url}&poll={}&op_timeout={}ms", poll(self.kind), op_timeout.as_millis())).await
    }

    async fn client_with_password(&self, password: &str, right: &str) -> Result<Arc<dyn LockBackend>> {
        let server = ObjectServer::start_with_secret(ObjectServerKind::Minio, right);
        connect(&format!("s3://test:{password}@locks?endpoint=http://127.0.0.1:{}", server.port())).await
    }

    async fn client_by_tls(&self, password: &str) -> Result<Arc<dyn LockBackend>> {
        let server = ObjectServer::start_with_secret(ObjectServerKind::MinioWithTls, password);
        connect(&format!("s3://test:{password}@locks?endpoint=https://127.0.0.1:{}", server.port())).await
    }

    fn worker_environment(&self) -> Vec<(String, String)> {
        vec![(URL.into(), self.url.clone())]
    }
}

fn main() -> ExitCode {
    let Ok(selected) = std::env::var(SERVER) else { return run_all() };
    let (name, kind, service) = SERVERS.into_iter().find(|(name, ..)| *name == selected).expect("a known server");
    run(name, || Bucket::new(kind, service))
}

/// Runs the suite against each server, in its own process.
fn run_all() -> ExitCode {
    let mut all_passed = true;
    for (name, kind, _) in SERVERS.into_iter().filter(|(name, ..)| *name != "minio" || dlock_fixtures::is_full()) {
        let mut suite = Command::new(std::env::current_exe().unwrap());
        suite.args(std::env::args_os().skip(1)).env(SERVER, name);
        if kind != ObjectServerKind::S3 && std::env::var_os("DLOCK_CONFORMANCE_QUICK").is_none() {
            suite.env("DLOCK_CONFORMANCE_QUICK", "1");
        }
        if kind == ObjectServerKind::Minio {
            suite.args(["--skip", "record_store::swap_needs_the_current_version"]);
            suite.args(["--skip", "notes::swap_that_expects_a_note_creates_none"]);
        }
        all_passed &= suite.status().unwrap().success();
    }
    if all_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
