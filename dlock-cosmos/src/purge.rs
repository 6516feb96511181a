//! Finds and deletes the items of unused locks.

use crate::item::{id_of, snapshot};
use crate::setup::check_once;
use crate::store::CosmosStore;
use async_trait::async_trait;
use dlock_core::backend::record::{ClockReading, Purge, Snapshot};
use dlock_core::{LockKey, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use serde_json::Value;
use std::future::ready;
use std::time::{Duration, UNIX_EPOCH};

#[async_trait]
impl Purge for CosmosStore {
    fn scan_unused(
        &self,
        prefix: &str,
        unused_for: Duration,
    ) -> BoxStream<'static, Result<(LockKey, Snapshot<String>)>> {
        let unused = move |(key, item, reading): (LockKey, Value, Option<ClockReading>)| {
            let written = UNIX_EPOCH.checked_add(Duration::from_secs(item["_ts"].as_u64()?))?;
            (reading?.age_of(written) > unused_for).then_some((key, snapshot(&item, reading).ok()?))
        };
        self.items("", prefix).try_filter_map(move |found| ready(Ok(unused(found)))).boxed()
    }

    async fn delete(&self, key: &LockKey, version: &String) -> Result<bool> {
        let answer_by = self.inner.default_answer_by();
        check_once(&self.inner, answer_by).await?;
        self.inner.delete(&id_of(key), version, answer_by).await
    }
}
