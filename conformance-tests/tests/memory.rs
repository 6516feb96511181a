//! Runs the conformance suite with the in-memory backend.

use async_trait::async_trait;
use dlock_conformance::{AnyRecordStore, Fault, Harness, any_store, run};
use dlock_core::backend::LockBackend;
use dlock_core::backend::record::RecordStore;
use dlock_core::memory::Memory;
use dlock_core::{LockKey, Result};
use futures_util::TryStreamExt;
use std::process::ExitCode;
use std::sync::Arc;

#[derive(Debug)]
struct InMemory(Memory);

#[async_trait]
impl Harness for InMemory {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        Ok(Arc::new(self.0.another_client()))
    }

    fn faults(&self) -> &'static [Fault] {
        &[Fault::LoseData, Fault::Purge, Fault::Garbage, Fault::Leftovers, Fault::RecordStore]
    }

    fn impossible_faults(&self) -> &'static [Fault] {
        &[Fault::Restart, Fault::Processes, Fault::Password, Fault::Tls, Fault::LateRequests]
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        Ok(any_store(self.0.store().clone()))
    }

    async fn refuse_writes(&self, _refusal: &str, is_on: bool) -> Result<()> {
        self.0.set_available(!is_on);
        Ok(())
    }

    async fn lose_data(&self) -> Result<()> {
        self.0.store().clear();
        Ok(())
    }

    async fn purge(&self, key: &LockKey) -> Result<()> {
        self.0.store().purge(key);
        Ok(())
    }

    async fn put_garbage(&self, key: &LockKey) -> Result<()> {
        self.0.store().put_bytes(key, b"{ no record");
        Ok(())
    }

    async fn raw(&self, key: &LockKey) -> Result<Vec<u8>> {
        Ok(self.0.store().bytes(key).unwrap_or_default())
    }

    async fn leftovers(&self, prefix: &str) -> Result<usize> {
        Ok(self.0.store().scan(prefix).try_collect::<Vec<_>>().await?.len())
    }
}

fn main() -> ExitCode {
    run("memory", || Ok(InMemory(Memory::new())))
}
