//! Finds and deletes the records of unused locks. `Purger` decides which of them may go.

use crate::folder::{Folder, LOCKS, Row, failed, read};
use async_trait::async_trait;
use dlock_core::backend::record::{ClockReading, Purge, Snapshot};
use dlock_core::{Clock, ErrorKind, LockKey, LocksBuilder, Result};
use futures_core::stream::BoxStream;
use futures_util::StreamExt;
use std::time::Duration;

/// Returns `None` if the record is too new, or can't be decoded.
fn if_unused(row: Row, unused_for: Duration) -> Option<(LockKey, Snapshot<u64>)> {
    // Unlike a read, this scan must put a clock reading into each snapshot.
    let reading = ClockReading::of_this_machine(&Clock::system());
    if reading.age_of(row.written?) <= unused_for {
        return None;
    }
    let snapshot = Snapshot::decode(Some((row.version, row.record)), Some(reading)).ok()?;
    Some((LockKey::new(row.key).ok()?, snapshot))
}

#[async_trait]
impl Purge for Folder {
    fn scan_unused(&self, prefix: &str, unused_for: Duration) -> BoxStream<'static, Result<(LockKey, Snapshot<u64>)>> {
        let unused = move |row: Result<Row>| match row {
            Ok(row) => if_unused(row, unused_for).map(Ok),
            // An error ends the purge, so one damaged file would keep all others.
            Err(error) if error.kind() == ErrorKind::Corrupt => None,
            Err(error) => Some(Err(error)),
        };
        self.rows(LOCKS, prefix).filter_map(move |row| std::future::ready(unused(row))).boxed()
    }

    async fn delete(&self, key: &LockKey, version: &u64) -> Result<bool> {
        let path = self.path(LOCKS, key);
        let version = *version;
        self.blocking(move |this| {
            // The file lock makes the comparison and the removal one step. Its empty file stays, because a writer may
            // have opened it.
            let _lock = this.lock(&path, Clock::system().now() + LocksBuilder::OP_TIMEOUT)?;
            if read(&path)?.is_none_or(|row| row.version != version) {
                return Ok(false);
            }
            std::fs::remove_file(&path).map(|()| true).map_err(failed)
        })
        .await
    }
}
