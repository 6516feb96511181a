//! Checks that each case of the group `inboxes` finds its bug, and passes a sound store.
#![allow(clippy::unwrap_used)]

use async_trait::async_trait;
use dlock_conformance::{AnyRecordStore, Fault, Harness, Outcome, any_store, cases, run_case};
use dlock_core::backend::record::{
    Change, ClockReading, Inboxes, Record, RecordBackend, RecordStore, Snapshot, SwapOutcome, WithInbox,
};
use dlock_core::backend::{Capabilities, LockBackend, random_id};
use dlock_core::memory::Memory;
use dlock_core::{HolderId, LockKey, Moment, Result};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

type Version = WithInbox<u64>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    SwapIgnoresTheInbox,
    PostSetsItsOwnVersion,
    PostReplacesTheLastOne,
    PostInserts,
    SwapLeavesTheInbox,
    KeepsTheFirstText,
}

#[derive(Clone, Debug)]
struct Store {
    bug: Option<Bug>,
    rows: Arc<Mutex<HashMap<LockKey, (Version, Record)>>>,
}

impl Store {
    fn write(&self, change: &Change<Version>, kept: Option<&str>) -> SwapOutcome<Version> {
        let mut rows = self.rows.lock().unwrap();
        let present = rows.get(&change.key).map(|(version, _)| version.clone());
        let is_expected = match self.bug {
            Some(Bug::SwapIgnoresTheInbox) => {
                present.as_ref().map(|it| it.version) == change.expected.as_ref().map(|it| it.version)
            }
            _ => present == change.expected,
        };
        if !is_expected {
            return SwapOutcome::Conflict(None);
        }
        let mut version = Version::written(random_id(), kept);
        let before = present.unwrap_or_default().inbox;
        match self.bug {
            Some(Bug::SwapLeavesTheInbox) => version.inbox.extend(before),
            Some(Bug::KeepsTheFirstText) if !before.is_empty() => version.inbox = before[..1].to_vec(),
            _ => {}
        }
        rows.insert(change.key.clone(), (version.clone(), change.next.clone()));
        SwapOutcome::Written { version: Some(version), reading: None }
    }
}

#[async_trait]
impl RecordStore for Store {
    type Version = Version;

    fn name(&self) -> &'static str {
        "inboxes"
    }

    fn capabilities(&self) -> Capabilities {
        Memory::CAPABILITIES
    }

    fn read_clock(&self) -> Option<ClockReading> {
        Some(ClockReading::of_this_machine(&self.clock()))
    }

    fn inboxes(&self) -> Option<&dyn Inboxes<Version>> {
        Some(self)
    }

    async fn read(&self, key: &LockKey, _: Moment) -> Result<Snapshot<Version>> {
        Ok(Snapshot::new(self.rows.lock().unwrap().get(key).cloned(), None))
    }

    async fn swap(&self, change: &Change<Version>) -> Result<SwapOutcome<Version>> {
        Ok(self.write(change, None))
    }

    async fn wait_for_change(&self, _: &LockKey, _: &HolderId, _: Option<&Version>, at_most: Duration) -> Result<()> {
        self.clock().sleep(at_most).await;
        Ok(())
    }

    fn scan(&self, _: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<Version>)>> {
        futures_util::stream::empty().boxed()
    }
}

#[async_trait]
impl Inboxes<Version> for Store {
    fn inbox<'a>(&self, version: &'a Version) -> &'a [String] {
        &version.inbox
    }

    async fn post(&self, key: &LockKey, text: &str, _: Moment) -> Result<Option<Snapshot<Version>>> {
        let mut rows = self.rows.lock().unwrap();
        if self.bug == Some(Bug::PostInserts) {
            rows.entry(key.clone()).or_default();
        }
        let Some(row) = rows.get_mut(key) else { return Ok(None) };
        match self.bug {
            Some(Bug::PostSetsItsOwnVersion) => row.0.version = text.len() as u64,
            Some(Bug::PostReplacesTheLastOne) => drop(row.0.inbox.pop()),
            _ => {}
        }
        row.0.inbox.push(text.to_owned());
        Ok(Some(Snapshot::new(Some(row.clone()), None)))
    }

    async fn swap_and_keep(&self, change: &Change<Version>, text: &str) -> Result<SwapOutcome<Version>> {
        Ok(self.write(change, Some(text)))
    }
}

#[async_trait]
impl Harness for Store {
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

#[test]
fn each_case_finds_its_bug_and_passes_a_sound_store() {
    let bugs = [
        Bug::SwapIgnoresTheInbox,
        Bug::PostSetsItsOwnVersion,
        Bug::PostReplacesTheLastOne,
        Bug::PostInserts,
        Bug::SwapLeavesTheInbox,
        Bug::KeepsTheFirstText,
    ];
    let cases: Vec<_> = cases().into_iter().filter(|case| case.name.starts_with("inboxes::")).collect();
    assert_eq!(cases.len(), bugs.len());
    for (case, bug) in cases.iter().zip(bugs) {
        let run = |bug| run_case(case, &(Arc::new(Store { bug, rows: Arc::default() }) as Arc<dyn Harness>));
        let [sound, broken] = [None, Some(bug)].map(run);
        assert!(matches!(sound, Outcome::Passed), "{}: {sound:?}", case.name);
        assert!(matches!(broken, Outcome::Failed(_)), "{} with {bug:?}: {broken:?}", case.name);
    }
}
