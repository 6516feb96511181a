//! Finds and deletes the items of unused locks. The service does not tell when an item was written, so the item does.

use crate::item::{VERSION, Version, condition_of, dated, from_item, is_note, key_of, lock_id, version_value, written};
use crate::requester::CLOCK_DOUBT;
use crate::schema::KEY;
use crate::store::DynamoStore;
use async_trait::async_trait;
use aws_sdk_dynamodb::types::AttributeValue;
use dlock_core::backend::record::{Purge, Purger, Snapshot};
use dlock_core::{LockKey, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use std::future::ready;
use std::time::Duration;

#[async_trait]
impl Purge for DynamoStore {
    fn scan_unused(
        &self,
        prefix: &str,
        unused_for: Duration,
    ) -> BoxStream<'static, Result<(LockKey, Snapshot<Version>)>> {
        let this = self.clone();
        // An item's time is ahead by a margin. A purge asks for an hour or more, and keeps all of it. Shorter times
        // keep their share.
        let share = (unused_for.as_secs_f64() / Purger::MIN_UNUSED.as_secs_f64()).min(1.0);
        let waived = (CLOCK_DOUBT - Duration::from_secs(1)).mul_f64(1.0 - share);
        let locks = self.items(prefix).try_filter(|(item, _)| ready(!is_note(item)));
        let unused = locks.try_filter_map(move |(item, reading)| {
            let this = this.clone();
            async move {
                let (Ok(key), Ok(snapshot)) = (key_of(&item), from_item(Some(&item), reading)) else { return Ok(None) };
                if let Some(time) = written(&item) {
                    return Ok(reading
                        .is_some_and(|reading| reading.age_of(time - waived) > unused_for)
                        .then_some((key, snapshot)));
                }
                // The item lacks the attribute `written`, so its time starts now. The version stays, because the
                // record does.
                let with_date = || dated(item.clone(), this.inner.requester.latest_time());
                let reply =
                    this.put(with_date, snapshot.version.as_ref().map(condition_of), this.default_answer_by()).await?;
                reply.into_met(&this.inner.settings.table).map(|_| None)
            }
        });
        unused.boxed()
    }

    async fn delete(&self, key: &LockKey, version: &Version) -> Result<bool> {
        let table = &self.inner.settings.table;
        let delete =
            self.inner.client.delete_item().table_name(table).key(KEY, AttributeValue::S(lock_id(key)?.to_owned()));
        let delete = delete
            .condition_expression("#v = :v")
            .expression_attribute_names("#v", VERSION)
            .expression_attribute_values(":v", version_value(version.version));
        let send = |timing| delete.clone().customize().interceptor(timing).send();
        self.inner.requester.send(self.default_answer_by(), send).await?.into_met(table)
    }
}
