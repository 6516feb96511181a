//! Checks what the suite reports about the cases that a harness can't run.

use async_trait::async_trait;
use dlock_conformance::{AnyRecordStore, Fault, Harness, Outcome, any_store, cases, run_case};
use dlock_core::backend::{Attempt, Capabilities, Lifetime, LockBackend, Request};
use dlock_core::memory::Memory;
use dlock_core::{Clock, HolderId, LockInfo, LockKey, Locks, Result};
use futures_util::stream::BoxStream;
use std::sync::{Arc, LazyLock};

/// Each case has keys of its own.
static STORE: LazyLock<Memory> = LazyLock::new(Memory::new);

/// A backend that does not show how it keeps its locks.
struct FromScratch(Memory, Capabilities);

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
        self.1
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
    /// A record store whose harness lists these faults as impossible.
    RulingOut(&'static [Fault]),
    FromScratch(Lifetime),
    HidingItsQueue,
}

#[async_trait]
impl Harness for Backend {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        let memory = STORE.another_client();
        let mut capabilities = memory.capabilities();
        match self {
            Backend::Records(_) | Backend::RulingOut(_) => return Ok(Arc::new(memory)),
            Backend::FromScratch(lifetime) => capabilities.lifetime = *lifetime,
            Backend::HidingItsQueue => capabilities.shows.waiters = false,
        }
        Ok(Arc::new(FromScratch(memory, capabilities)))
    }

    fn faults(&self) -> &'static [Fault] {
        if let Backend::Records(faults) = self { faults } else { &[] }
    }

    fn impossible_faults(&self) -> &'static [Fault] {
        if let Backend::RulingOut(faults) = self { faults } else { &[] }
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        Ok(any_store(STORE.store().clone()))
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
    assert_eq!(
        reasons(Backend::Records(&[]), "purge::"),
        ["not checked: Purge::scan_unused and Purge::delete; if your store implements Purge, implement \
          Harness::purging_store"]
    );
}

#[test]
fn store_that_removes_idle_records_is_not_told_to_purge_them() {
    assert_eq!(reasons(Backend::Records(&[Fault::RecordStore]), "purge::"), ["the store keeps no records to purge"]);
}

fn outcome(backend: Backend, name: &str) -> Outcome {
    let case = cases().into_iter().find(|case| case.name == name).expect("the case exists");
    run_case(&case, &(Arc::new(backend) as Arc<dyn Harness>))
}

#[cfg(target_os = "linux")]
const PAUSES: &str = "waiting::waiter_pauses_between_its_requests";
#[cfg(target_os = "linux")]
const LEFTOVERS: &str = "cancellation::dropped_guard_releases_the_lock";

#[cfg(target_os = "linux")]
#[test]
fn case_names_each_check_that_needs_a_missing_fault() {
    let requests = "how many requests a waiter sends";
    assert_eq!(outcome(Backend::Records(&[]), PAUSES).unchecked_parts(), [requests, "whether wait_for_change pauses"]);
    assert_eq!(outcome(Backend::FromScratch(Lifetime::Lease), PAUSES).unchecked_parts(), [requests]);
    // This store has no connection.
    assert_eq!(outcome(Backend::Records(&[Fault::RecordStore]), PAUSES), Outcome::Passed);
    assert_eq!(outcome(Backend::Records(&[]), LEFTOVERS).unchecked_parts(), ["leftovers that inspect does not show"]);
}

#[cfg(target_os = "linux")]
#[test]
fn impossible_fault_gets_no_advice() {
    let without = || Backend::RulingOut(&[Fault::Leftovers, Fault::Password, Fault::Proxy, Fault::RecordStore]);
    assert_eq!(outcome(without(), LEFTOVERS), Outcome::Passed);
    assert_eq!(outcome(without(), PAUSES), Outcome::Passed);
    assert_eq!(reasons(without(), "auth::right_"), ["the store can't have Fault::Password"]);
    assert_eq!(reasons(without(), "purge::"), ["no record store"]);
}

#[test]
fn backend_that_hides_its_queue_is_told_that_the_queue_was_not_checked() {
    let outcome = outcome(Backend::HidingItsQueue, "inspect::waiter_can_be_removed");
    assert_eq!(outcome.unchecked_parts(), ["the entries of the queue"], "{outcome:?}");
}

/// A case that asked the harness itself could leave a check out in silence.
#[test]
fn cases_reach_optional_hooks_only_through_the_module_that_reports_them() {
    let hooks = ["faults", "impossible_faults", "purging_store", "session_store", "watches", "compact"];
    let mut paths = vec![std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src/cases")];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().expect("a folder").map(|entry| entry.expect("a file").path()));
            continue;
        }
        let code: String = std::fs::read_to_string(&path).expect("a file").split_whitespace().collect();
        for hook in hooks {
            assert!(!code.contains(&format!("harness.{hook}(")), "{} calls {hook}; use hooks.rs", path.display());
        }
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
    let locks = Locks::builder(Arc::new(FromScratch(Memory::new(), Memory::CAPABILITIES))).build().expect("a client");
    let error = locks.job("a").history().await.expect_err("the store has no notes");
    assert!(error.message().ends_with("use another store"), "{error}");
}
