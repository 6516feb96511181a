//! Purging with an injected bug.

use super::{Flaw, Row, Store, Table, micros};
use async_trait::async_trait;
use dlock_core::backend::record::{Purge, Purger, Record, RecordStore, Snapshot};
use dlock_core::{LockKey, Result};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use std::time::Duration;

type Found = Result<(LockKey, Snapshot<u64>)>;

impl Store {
    pub(crate) fn has_removed_note(&self, name: &LockKey) -> bool {
        self.shared.removed_notes.lock().unwrap().contains(name)
    }

    fn age_of(&self, row: &Row) -> Duration {
        Duration::from_micros(micros(self.clock().now()).saturating_sub(row.written))
    }

    fn unused(&self, prefix: &str, unused_for: Duration) -> Vec<Found> {
        let unused_for = match self.flaw {
            Some(Flaw::UnusedScanIgnoresItsTime) => Duration::ZERO,
            Some(Flaw::UnusedScanTakesSecondsForMilliseconds) => Duration::from_millis(unused_for.as_secs()),
            Some(Flaw::UnusedTimeOverflows) => {
                Duration::from_millis(u64::try_from(unused_for.as_millis() % (1 << 32)).unwrap())
            }
            _ => unused_for,
        };
        let prefix = if self.has(Flaw::UnusedScanIgnoresPrefix) { "" } else { prefix };
        let rows = self.with(|table| table.rows.clone());
        let rows = rows.iter().filter(|(key, row)| key.starts_with(prefix) && self.age_of(row) >= unused_for);
        let found = rows.filter_map(|(key, row)| {
            let snapshot = match self.snapshot(Some(row)) {
                Ok(snapshot) if self.has(Flaw::UnusedScanOnlyIdle) && !snapshot.record.is_idle() => return None,
                Ok(snapshot) => snapshot,
                Err(error) if self.has(Flaw::UnusedScanFailsAtGarbage) => return Some(Err(error)),
                Err(_) if self.has(Flaw::UnusedScanTakesGarbageForIdle) => {
                    Snapshot::new(Some((row.version, Record::default())), None)
                }
                Err(_) => return None,
            };
            let reading = self.read_clock().filter(|_| !self.has(Flaw::UnusedScanHasNoClock));
            Some(Ok((LockKey::new(key.as_str()).unwrap(), Snapshot { reading, ..snapshot })))
        });
        found.collect()
    }

    fn may_delete(&self, table: &Table, key: &LockKey, version: u64) -> bool {
        let Some(row) = table.rows.get(key.as_str()) else { return false };
        match self.flaw {
            Some(Flaw::DeleteIgnoresTheVersion) => true,
            Some(Flaw::DeleteNeedsAnOldRecord) if self.age_of(row) < Purger::MIN_UNUSED => false,
            Some(Flaw::DeleteNeedsAnIdleRecord) if row.record.contains("holders") => false,
            _ => self.is_expected(Some(row.version), Some(version)),
        }
    }
}

#[async_trait]
impl Purge for Store {
    fn scan_unused(&self, prefix: &str, unused_for: Duration) -> BoxStream<'static, Found> {
        if self.has(Flaw::UnusedScanPagesByOffset) {
            let this = self.clone();
            let prefix = prefix.to_owned();
            let pages = stream::unfold(0, move |offset| {
                let page: Vec<_> = this.unused(&prefix, unused_for).into_iter().skip(offset).take(500).collect();
                std::future::ready((!page.is_empty()).then(|| (stream::iter(page), offset + 500)))
            });
            return pages.flatten().boxed();
        }
        let locks = stream::iter(self.unused(prefix, unused_for));
        if !self.has(Flaw::UnusedScanReturnsNotes) {
            return locks.boxed();
        }
        let reading = self.read_clock();
        let notes = self.notes().unwrap().list_notes(prefix).try_filter_map(move |(name, text)| {
            std::future::ready(Ok(Snapshot::decode(Some((1, text)), reading).ok().map(|found| (name, found))))
        });
        locks.chain(notes).boxed()
    }

    async fn delete(&self, key: &LockKey, version: &u64) -> Result<bool> {
        let is_checked =
            self.has(Flaw::DeleteChecksThenRemoves) && self.with(|table| self.may_delete(table, key, *version));
        if is_checked {
            self.clock().sleep(Duration::from_millis(2)).await;
        }
        let is_deleted = self.with(|table| {
            let is_due = is_checked || self.may_delete(table, key, *version);
            if is_due && self.has(Flaw::DeleteRemovesNestedKeys) {
                table.rows.retain(|other, _| !other.starts_with(&format!("{key}/")));
            }
            is_due && table.rows.remove(key.as_str()).is_some()
        });
        // The note is a field of the lock's row.
        if is_deleted && self.has(Flaw::DeleteRemovesTheNote) {
            self.shared.removed_notes.lock().unwrap().insert(key.clone());
        }
        Ok(is_deleted || self.has(Flaw::DeleteAlwaysReportsSuccess))
    }

    async fn delete_all(&self, mut records: BoxStream<'_, Result<(LockKey, u64)>>) -> Result<u64> {
        let mut deleted = 0;
        while let Some((key, version)) = records.try_next().await? {
            if self.has(Flaw::PurgeOfManyIgnoresVersions) {
                self.remove(&key);
            }
            deleted += u64::from(self.delete(&key, &version).await?);
        }
        Ok(deleted)
    }
}
