//! [`Row`], and the other helpers for cases that call a record store directly.

use crate::any_store::{AnyRecordStore, AnyVersion};
use crate::context::{CaseContext, Client, Must, NOTICED, OrFail, PATIENCE, acquire_now, now, sleep};
use crate::step::Step;
use dlock_core::LockKey;
use dlock_core::backend::record::{Change, Record, Snapshot, SwapOutcome};
use futures_util::TryStreamExt;
use std::time::Duration;

/// How long the store may take to reply.
pub(super) const LIMIT: Duration = PATIENCE;

/// A key and its stored record.
pub(super) struct Row {
    pub(super) store: AnyRecordStore,
    pub(super) key: LockKey,
    pub(super) record: Record,
    pub(super) version: AnyVersion,
}

impl Row {
    pub(super) async fn new(context: &CaseContext, key: &str) -> Self {
        Self::of(context, &context.client().await, store(context).await, key).await
    }

    /// Creates several records, without connecting a client for each of them.
    pub(super) async fn many(context: &CaseContext, count: usize) -> Vec<Self> {
        let client = context.client().await;
        let store = store(context).await;
        let mut rows = Vec::new();
        for number in 0..count {
            // The keys are deliberately unsorted, because a store may return sorted results.
            rows.push(Self::of(context, &client, store.clone(), &format!("{}-{number}", number * 7 % 10)).await);
        }
        rows
    }

    async fn of(context: &CaseContext, client: &Client, store: AnyRecordStore, key: &str) -> Self {
        let lease = acquire_now(client, &context.request(key).with_label(r#"a "label" – 🔒"#)).await;
        let key = context.key(key);
        let found = read(&store, &key).await;
        drop(lease);
        let (record, version) = found
            .unwrap_or_else(|| Step::ReadRecord.wrong("a lock is held, but the store has no record of it".to_owned()));
        Self { store, key, record, version }
    }

    /// Writes the record with a larger token.
    pub(super) async fn change(&mut self) -> AnyVersion {
        self.record.last_token += 1;
        let next = swap(&self.store, &self.key, Some(&self.version), &self.record).await;
        let next = next.expect("a swap with the present version was refused");
        std::mem::replace(&mut self.version, next)
    }

    /// Returns a change that increases the record's last token.
    pub(super) fn next_change(&self, expected: Option<&AnyVersion>) -> Change<AnyVersion> {
        let next = Record { last_token: self.record.last_token + 1, ..self.record.clone() };
        Change {
            key: self.key.clone(),
            expected: expected.cloned(),
            next,
            granted: Vec::new(),
            answer_by: now() + LIMIT,
        }
    }

    pub(super) async fn check_unchanged(&self, after: &str) {
        let found = read(&self.store, &self.key).await;
        let (record, version) = found.unwrap_or_else(|| panic!("{after} removed the record"));
        assert_eq!(version, self.version, "{after} changed the version in the store (left)");
        assert_eq!(record, self.record, "{after} changed the record in the store (left)");
    }
}

pub(super) async fn store(context: &CaseContext) -> AnyRecordStore {
    context.harness.record_store().await.must("Harness::record_store")
}

pub(super) async fn read(store: &AnyRecordStore, key: &LockKey) -> Option<(Record, AnyVersion)> {
    let found = store.read(key, now() + LIMIT).or_fail("read").await;
    found.version.map(|version| (found.record, version))
}

/// Returns the new version, or `None` after a conflict.
pub(super) async fn swap(
    store: &AnyRecordStore,
    key: &LockKey,
    old: Option<&AnyVersion>,
    next: &Record,
) -> Option<AnyVersion> {
    let key = key.clone();
    let expected = old.cloned();
    let next = next.clone();
    let change = Change { key, expected, next, granted: Vec::new(), answer_by: now() + LIMIT };
    let SwapOutcome::Written { version, .. } = swap_until_not_throttled(store, &change).await else { return None };
    Some(version.expect("a record that is in use was removed by a swap"))
}

pub(super) async fn swap_until_not_throttled(
    store: &AnyRecordStore,
    change: &Change<AnyVersion>,
) -> SwapOutcome<AnyVersion> {
    loop {
        match store.swap(change).or_fail("swap").await {
            SwapOutcome::Throttled(_) => sleep(NOTICED).await,
            outcome => return outcome,
        }
    }
}

/// A text for an inbox, which no client applies.
pub(super) const TEXT: &str = r#"{"post":1}"#;

/// A method that writes a record if it has the expected version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Write {
    Swap,
    SwapMany,
    SwapAndKeep,
}

impl Write {
    /// The methods that dlock calls on this store.
    pub(super) fn all_of(store: &AnyRecordStore) -> Vec<Self> {
        let has_batches = store.max_batch_size().max(store.max_bulk_size()) > 1;
        let all = [(Self::Swap, true), (Self::SwapMany, has_batches), (Self::SwapAndKeep, store.inboxes().is_some())];
        all.into_iter().filter_map(|(write, is_used)| is_used.then_some(write)).collect()
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Swap => "swap",
            Self::SwapMany => "swap_many",
            Self::SwapAndKeep => "swap_and_keep",
        }
    }

    pub(super) async fn send(self, store: &AnyRecordStore, change: &Change<AnyVersion>) -> SwapOutcome<AnyVersion> {
        let outcome = match self {
            Self::Swap => store.swap(change).await,
            Self::SwapMany => (store.swap_many(std::slice::from_ref(change)).await)
                .map(|mut outcomes| outcomes.pop().expect("swap_many must return one outcome per change")),
            Self::SwapAndKeep => store.inboxes().expect("the store has inboxes").swap_and_keep(change, TEXT).await,
        };
        outcome.must(self.name())
    }
}

/// A method that returns a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Read {
    One,
    Many,
    Scan,
    ScanUsed,
}

impl Read {
    pub(super) const ALL: [Self; 4] = [Self::One, Self::Many, Self::Scan, Self::ScanUsed];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::One => "read",
            Self::Many => "read_many",
            Self::Scan => "scan",
            Self::ScanUsed => "scan_used",
        }
    }

    /// Returns the row's record. No other key may begin with the row's.
    pub(super) async fn send(self, row: &Row) -> Snapshot<AnyVersion> {
        let Row { store, key, .. } = row;
        let found = match self {
            Self::One => store.read(key, now() + LIMIT).await.map(Some),
            Self::Many => {
                // A store may pass a single key on to `read`.
                let keys = [key.clone(), LockKey::new(format!("{key}-missing")).expect("a valid key")];
                let found = store.read_many(&keys, now() + LIMIT).await;
                found.and_then(|found| found.into_iter().next().transpose())
            }
            Self::Scan => store.scan(key.as_str()).map_ok(|(_, found)| found).try_next().await,
            Self::ScanUsed => store.scan_used(key.as_str()).map_ok(|(_, found)| found).try_next().await,
        };
        found.must(self.name()).unwrap_or_else(|| panic!("{} left out the record of a held lock", self.name()))
    }
}
