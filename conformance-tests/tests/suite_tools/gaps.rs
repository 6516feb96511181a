//! Checks what the suite reports about the cases that a harness can't run.

use async_trait::async_trait;
use dlock_conformance::{AnyRecordStore, Fault, Harness, Outcome, any_store, cases, run_case};
use dlock_core::backend::{Attempt, Capabilities, Lifetime, LockBackend, Request};
use dlock_core::memory::Memory;
use dlock_core::{Clock, HolderId, LockInfo, LockKey, Locks, Result};
use futures_util::stream::BoxStream;
use std::sync::Arc;

/// A backend that does not show how it keeps its locks.
struct FromScratch(Memory, Lifetime);

impl std::fmt::Debug for FromScratch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FromScratch")
    }
}

#[async_trait]
impl LockBackend for FromScratch {
    fn name(&self) -> &'static str {
        "scratch"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { lifetime: self.1, ..self.0.capabilities() }
    }

    fn clock(&self) -> Clock {
        self.0.clock()
    }

    async fn try_acquire(&self, request: &Request) -> Result<Attempt> {
        self.0.try_acquire(request).await
    }

    async fn acquire(&self, request: &Request) -> Result<Attempt> {
        self.0.acquire(request).await
    }

    async fn withdraw(&self, request: &Request) -> Result<()> {
        self.0.withdraw(request).await
    }

    async fn inspect(&self, key: &LockKey) -> Result<LockInfo> {
        self.0.inspect(key).await
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        self.0.list(prefix)
    }

    async fn break_lock(&self, key: &LockKey, holder: &HolderId) -> Result<bool> {
        self.0.break_lock(key, holder).await
    }

    async fn close(&self) -> Result<()> {
        self.0.close().await
    }
}

#[derive(Debug)]
enum Backend {
    Records(&'static [Fault]),
    FromScratch(Lifetime),
}

#[async_trait]
impl Harness for Backend {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        Ok(match self {
            Backend::Records(_) => Arc::new(Memory::new()),
            Backend::FromScratch(lifetime) => Arc::new(FromScratch(Memory::new(), *lifetime)),
        })
    }

    fn faults(&self) -> &'static [Fault] {
        if let Backend::Records(faults) = self { faults } else { &[] }
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        Ok(any_store(Memory::new().store().clone()))
    }
}

/// Returns why the cases of a group are ignored. Leaves out the cases that need a further fault.
fn reasons(backend: Backend, group: &str) -> Vec<String> {
    let harness: Arc<dyn Harness> = Arc::new(backend);
    let reason = |case| match run_case(&case, &harness) {
        Outcome::Ignored(why) => why,
        outcome => panic!("{}: {outcome:?}", case.name),
    };
    let mut reasons: Vec<_> = cases().into_iter().filter(|case| case.name.starts_with(group)).map(reason).collect();
    reasons
        .retain(|why| !["Garbage", "LoseData", "Proxy"].iter().any(|fault| why.contains(&format!("Fault::{fault}"))));
    reasons.dedup();
    reasons
}

#[test]
fn record_store_without_purging_store_is_told_that_purge_was_not_checked() {
    for faults in [&[][..], &[Fault::RecordStore, Fault::Purge, Fault::Garbage]] {
        assert_eq!(
            reasons(Backend::Records(faults), "purge::"),
            ["not checked: Purge::scan_unused and Purge::delete; if your store has them, implement \
              Harness::purging_store"]
        );
    }
}

#[test]
fn harness_that_cannot_refuse_writes_is_told_so() {
    for backend in [Backend::Records(&[Fault::RecordStore]), Backend::FromScratch(Lifetime::Session)] {
        assert_eq!(
            reasons(backend, "refusals::"),
            ["not checked: what the backend does while the store refuses writes; implement Harness::refuse_writes"]
        );
    }
}

#[test]
fn only_a_record_store_is_told_to_add_its_fault() {
    assert_eq!(
        reasons(Backend::Records(&[]), "record_store::"),
        ["not checked: add Fault::RecordStore to the harness"]
    );
    for lifetime in [Lifetime::Lease, Lifetime::Session] {
        for group in ["record_store::", "purge::"] {
            assert_eq!(reasons(Backend::FromScratch(lifetime), group), ["no record store"]);
        }
    }
}

#[tokio::test]
async fn job_on_a_store_without_notes_and_parking_is_not_told_to_use_at_least() {
    let locks = Locks::builder(Arc::new(FromScratch(Memory::new(), Lifetime::Lease))).build().expect("a client");
    let error = locks.job("a").history().await.expect_err("the store has no notes");
    assert!(error.message().ends_with("use another store"), "{error}");
}
