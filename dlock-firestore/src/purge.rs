//! Finds and deletes the documents of unused locks.

use crate::document::{Document, id_of};
use crate::store::FirestoreStore;
use async_trait::async_trait;
use dlock_core::backend::record::{ClockReading, Purge, Snapshot};
use dlock_core::{LockKey, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use serde_json::json;
use std::future::ready;
use std::time::Duration;

#[async_trait]
impl Purge for FirestoreStore {
    fn scan_unused(
        &self,
        prefix: &str,
        unused_for: Duration,
    ) -> BoxStream<'static, Result<(LockKey, Snapshot<String>)>> {
        let unused = move |(key, document, reading): (LockKey, Document, Option<ClockReading>)| {
            let age = reading?.age_of(humantime::parse_rfc3339(&document.update_time).ok()?);
            (age > unused_for).then_some((key, document.to_snapshot(reading).ok()?))
        };
        self.locks(prefix).try_filter_map(move |found| ready(Ok(unused(found)))).boxed()
    }

    async fn delete(&self, key: &LockKey, version: &String) -> Result<bool> {
        let answer_by = self.default_answer_by();
        self.check_once(answer_by).await?;
        let write = json!({ "delete": self.name(&id_of(key)), "currentDocument": { "updateTime": version } });
        self.try_commit(&json!({ "writes": [write] }), answer_by).await
    }
}
