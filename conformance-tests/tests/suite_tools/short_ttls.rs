//! Checks that a sound store passes although it allows only short TTLs, as ZooKeeper does with its sample
//! configuration.

use async_trait::async_trait;
use dlock_conformance::{AnyRecordStore, Fault, Harness, Outcome, any_store, cases, check, run_case};
use dlock_core::backend::record::{
    Change, ClockReading, RecordBackend, RecordStore, Snapshot, SwapOutcome, WaiterNotifier,
};
use dlock_core::backend::{Capabilities, LockBackend, NoteStore, TtlRange};
use dlock_core::memory::{Memory, MemoryStore};
use dlock_core::{Clock, Error, ErrorKind, HolderId, LockKey, Moment, Result};
use futures_util::stream::BoxStream;
use std::sync::Arc;
use std::time::Duration;

/// A store that refuses each lease with a longer TTL than `longest`.
#[derive(Clone, Debug)]
struct Limited {
    store: MemoryStore,
    longest: Duration,
}

fn harness(seconds: u64) -> Arc<dyn Harness> {
    Arc::new(Limited { store: Memory::new().store().clone(), longest: Duration::from_secs(seconds) })
}

#[async_trait]
impl RecordStore for Limited {
    type Version = u64;

    fn name(&self) -> &'static str {
        "limited"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { ttl: TtlRange { max: self.longest, ..Memory::CAPABILITIES.ttl }, ..Memory::CAPABILITIES }
    }

    fn clock(&self) -> Clock {
        self.store.clock()
    }

    fn read_clock(&self) -> Option<ClockReading> {
        self.store.read_clock()
    }

    fn notifier(&self) -> WaiterNotifier {
        self.store.notifier()
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        self.store.notes()
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<u64>> {
        self.store.read(key, answer_by).await
    }

    async fn swap(&self, change: &Change<u64>) -> Result<SwapOutcome<u64>> {
        // dlock-core rounds the time of a ticket up.
        if change.next.holders.iter().any(|holder| holder.entry.ttl_ms / 1_000 > self.longest.as_secs()) {
            return Err(Error::new(ErrorKind::InvalidConfig, "the TTL is too long for this store"));
        }
        self.store.swap(change).await
    }

    async fn wait_for_change(&self, key: &LockKey, id: &HolderId, since: Option<&u64>, limit: Duration) -> Result<()> {
        self.store.wait_for_change(key, id, since, limit).await
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<u64>)>> {
        self.store.scan(prefix)
    }
}

#[async_trait]
impl Harness for Limited {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        Ok(Arc::new(RecordBackend::with_store(self.clone())))
    }

    fn faults(&self) -> &'static [Fault] {
        &[Fault::RecordStore]
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        Ok(any_store(self.clone()))
    }
}

fn assert_passes(seconds: u64, filter: &str) {
    let report = check("limited", harness(seconds), filter, |_| {});
    let is_wrong = |outcome: &Outcome| match outcome {
        Outcome::Passed => false,
        Outcome::Ignored(why) => why.contains("TTL"),
        Outcome::Failed(_) => true,
    };
    let wrong: Vec<_> = report.cases.iter().filter(|tested| is_wrong(&tested.outcome)).collect();
    assert!(wrong.is_empty() && report.counts().0 > 0, "{filter}: {wrong:#?}");
}

#[test]
fn store_that_allows_40_seconds_passes_cases_that_ask_for_more() {
    for filter in ["exclusion::second_", "lease::long_", "own_lease", "parking::step_", "parking::ticket_", "_sets_"] {
        assert_passes(40, filter);
    }
}

#[test]
#[ignore = "full: runs every case"]
fn store_that_allows_40_seconds_passes_every_case() {
    assert_passes(40, "");
}

#[test]
fn case_that_tests_a_longer_time_does_not_apply() {
    let case = cases().into_iter().find(|case| case.name.ends_with("data_of_a_lock_lasts_as_long_as_its_entries"));
    let outcome = run_case(&case.expect("the case exists"), &harness(20));
    assert!(matches!(&outcome, Outcome::Ignored(why) if why.contains("needs a TTL of 36s")), "{outcome:?}");
}
