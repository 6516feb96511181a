//! Runs the conformance suite on the example backend, which keeps its locks in a folder.

use async_trait::async_trait;
use dlock_conformance::{AnyPurge, AnyRecordStore, Fault, Harness, Proxy, any_store, run};
use dlock_core::backend::LockBackend;
use dlock_core::{LockKey, Result};
use outside_backend::{Folder, FolderBackend};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

#[derive(Debug)]
struct FolderHarness(TempDir);

#[async_trait]
impl Harness for FolderHarness {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        Ok(Arc::new(FolderBackend::with_store(Folder::open(self.0.path())?)))
    }

    fn faults(&self) -> &'static [Fault] {
        // A store on a server also needs `Fault::Proxy`: see docs/guides/add-a-store.md.
        &[Fault::Purge, Fault::RecordStore]
    }

    fn impossible_faults(&self) -> &'static [Fault] {
        &[Fault::Restart, Fault::Password, Fault::Tls]
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        Ok(any_store(Folder::open(self.0.path())?))
    }

    async fn purging_store(&self, _proxy: Option<&Proxy>, _op_timeout: Duration) -> Result<Option<AnyPurge>> {
        Ok(Some(AnyPurge::new(Folder::open(self.0.path())?)))
    }

    async fn purge(&self, key: &LockKey) -> Result<()> {
        Folder::open(self.0.path())?.purge(key).await
    }
}

fn main() -> ExitCode {
    run("folder", || TempDir::new().map(FolderHarness).map_err(|error| error.to_string()))
}
