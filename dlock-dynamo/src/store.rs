//! [`DynamoStore`]: stores lock records as items of a table.

use crate::config::Settings;
use crate::item::{INBOX, Item, VERSION, Version, condition_of, dated, from_item, is_note, key_of, lock_id, to_item};
use crate::region::RegionCheck;
use crate::requester::{Reply, Requester};
use crate::schema::KEY;
use async_trait::async_trait;
use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::error::SdkError;
use aws_sdk_dynamodb::operation::put_item::{PutItemError, PutItemOutput};
use aws_sdk_dynamodb::types::{AttributeValue, ReturnValuesOnConditionCheckFailure};
use dlock_core::backend::record::{
    Change, ClockReading, Inboxes, Purger, RecordBackend, RecordStore, Snapshot, SwapOutcome,
};
use dlock_core::backend::{Capabilities, NoteStore, random_id};
use dlock_core::{Clock, Diagnosis, Effect, Error, HolderId, LockKey, Moment, Result};
use futures_core::stream::BoxStream;
use futures_util::future::join;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Locks in DynamoDB.
pub type DynamoBackend = RecordBackend<DynamoStore>;

/// Stores lock records in a DynamoDB table. Clones share their connections.
///
/// # Format
///
/// Each lock is one item. The partition key is the string `lock_key`, and there is no sort key. `dlock init` creates
/// the table, and `table_command` returns the same as an AWS command. The attributes `holders`, `token` and `expires`
/// are only for display. A busy lock also has its [inbox](Inboxes), as the list `inbox`.
///
/// A note, such as a job's history, is an item whose key ends in U+FDD0 and `dlock note`. Its text is in the attribute
/// `note`, next to the record of a free lock. dlock rejects a lock with such a key.
///
/// The item whose key is the client's prefix, U+0001, U+FDD0 and `dlock note` has the attribute `region`: the region of
/// the first client with that prefix.
///
/// For `purge_after`, the attribute `written` has the time of the last write, plus two minutes. An item without it
/// counts as written when a purge first sees it.
#[derive(Clone, Debug)]
pub struct DynamoStore {
    pub(crate) inner: Arc<StoreInner>,
    pub(crate) purger: Purger,
}

#[derive(Debug)]
pub(crate) struct StoreInner {
    pub(crate) client: Client,
    pub(crate) requester: Requester,
    pub(crate) settings: Settings,
    pub(crate) region_check: Mutex<RegionCheck>,
}

impl DynamoStore {
    pub(crate) fn new(client: Client, requester: Requester, settings: Settings) -> Self {
        let inner = StoreInner { client, requester, settings, region_check: Mutex::new(RegionCheck::DUE) };
        Self { inner: Arc::new(inner), purger: Purger::default() }
    }

    pub(crate) fn default_answer_by(&self) -> Moment {
        self.inner.requester.clock.now() + self.inner.settings.op_timeout
    }

    pub(crate) async fn get(&self, id: &str, answer_by: Moment) -> Result<(Option<Item>, Option<ClockReading>)> {
        let this = &*self.inner;
        let get = this.client.get_item().table_name(&this.settings.table).key(KEY, AttributeValue::S(id.to_owned()));
        let send = |timing| get.clone().consistent_read(true).customize().interceptor(timing).send();
        let reply = this.requester.repeat(answer_by, &this.settings.table, send).await?;
        let (output, reading) = reply.into_output(&this.settings.table)?;
        Ok((output.item, reading))
    }

    /// Writes an item if it meets the [condition](condition_of) `expected`, or else if it does not exist.
    pub(crate) async fn put(
        &self,
        item: impl Fn() -> Item + Send + Sync,
        expected: Option<(AttributeValue, usize)>,
        answer_by: Moment,
    ) -> Result<Reply<PutItemOutput, PutItemError>> {
        let put = self.inner.client.put_item().table_name(&self.inner.settings.table);
        let put = put.return_values_on_condition_check_failure(ReturnValuesOnConditionCheckFailure::AllOld);
        let put = match expected {
            None => put.condition_expression("attribute_not_exists(#k)").expression_attribute_names("#k", KEY),
            Some((version, texts)) => put
                .condition_expression("#v = :v AND (attribute_not_exists(#i) OR size(#i) = :n)")
                .expression_attribute_names("#v", VERSION)
                .expression_attribute_names("#i", INBOX)
                .expression_attribute_values(":v", version)
                .expression_attribute_values(":n", AttributeValue::N(texts.to_string())),
        };
        let send = |timing| put.clone().set_item(Some(item())).customize().interceptor(timing).send();
        self.inner.requester.send(answer_by, send).await
    }

    /// Writes a record, and leaves `kept` in its inbox.
    pub(crate) async fn write(&self, change: &Change<Version>, kept: Option<&str>) -> Result<SwapOutcome<Version>> {
        let this = &*self.inner;
        lock_id(&change.key)?;
        let version = random_id();
        let item = || {
            let mut item = to_item(&change.key, version, &change.next);
            item.extend(
                kept.map(|text| (INBOX.to_owned(), AttributeValue::L(vec![AttributeValue::S(text.to_owned())]))),
            );
            dated(item, this.requester.latest_time())
        };
        let written = |reading| SwapOutcome::Written { version: Some(Version::written(version, kept)), reading };
        let put = async {
            self.refuse_wrong_region(&change.next)?;
            self.put(item, change.expected.as_ref().map(condition_of), change.answer_by).await
        };
        let reply = join(put, Box::pin(self.recheck_region(change.answer_by))).await.0?;
        self.refuse_wrong_region(&change.next).map_err(|error| error.with_effect(Effect::Unknown))?;
        if let Err(SdkError::ServiceError(error)) = &reply.result
            && let PutItemError::ConditionalCheckFailedException(failed) = error.err()
        {
            let present = match failed.item() {
                Some(item) => from_item(Some(item), reply.reading)?,
                // The service does not always return the item, so fetch it with a separate read. If this read fails,
                // dlock-core reads the record again.
                None => {
                    dlock_core::__private::report_round_trip();
                    match self.read(&change.key, change.answer_by).await {
                        Ok(present) => present,
                        Err(_) => return Ok(SwapOutcome::Conflict(None)),
                    }
                }
            };
            // A duplicate of this request may already have written the item.
            return Ok(if present.version.as_ref().is_some_and(|present| present.version == version) {
                written(present.reading)
            } else {
                SwapOutcome::Conflict(Some(present))
            });
        }
        let (_, reading) = reply.into_output(&this.settings.table)?;
        Ok(written(reading))
    }

    /// The items whose keys begin with `prefix`.
    pub(crate) fn items(&self, prefix: &str) -> BoxStream<'static, Result<(Item, Option<ClockReading>)>> {
        let this = self.clone();
        let prefix = prefix.to_owned();
        let pages = stream::try_unfold(Some(None), move |next: Option<Option<Item>>| {
            let this = this.clone();
            let prefix = prefix.clone();
            async move {
                let Some(start) = next else { return Ok::<_, Error>(None) };
                let (items, reading, last) = this.page(&prefix, start).await?;
                Ok(Some((stream::iter(items).map(move |item| Ok((item, reading))), last.map(Some))))
            }
        });
        pages.try_flatten().boxed()
    }

    /// Returns one page of items whose keys begin with `prefix`. Also returns the cursor for the next page.
    async fn page(&self, prefix: &str, start: Option<Item>) -> Result<(Vec<Item>, Option<ClockReading>, Option<Item>)> {
        let this = &*self.inner;
        let mut scan =
            this.client.scan().table_name(&this.settings.table).consistent_read(true).set_exclusive_start_key(start);
        if !prefix.is_empty() {
            let prefix = AttributeValue::S(prefix.to_owned());
            scan = scan
                .filter_expression("begins_with(#k, :p)")
                .expression_attribute_names("#k", KEY)
                .expression_attribute_values(":p", prefix);
        }
        let send = |timing| scan.clone().customize().interceptor(timing).send();
        let reply = this.requester.repeat(self.default_answer_by(), &this.settings.table, send).await?;
        let (page, reading) = reply.into_output(&this.settings.table)?;
        Ok((page.items.unwrap_or_default(), reading, page.last_evaluated_key.filter(|last| !last.is_empty())))
    }
}

#[async_trait]
impl RecordStore for DynamoStore {
    type Version = Version;

    fn name(&self) -> &'static str {
        "dynamodb"
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.settings.polling.capabilities()
    }

    fn clock(&self) -> Clock {
        self.inner.requester.clock.clone()
    }

    fn charges_by_size(&self) -> bool {
        true
    }

    fn clock_margin(&self) -> Duration {
        self.inner.settings.polling.clock_margin
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<Version>> {
        let (item, reading) = self.get(lock_id(key)?, answer_by.min(self.default_answer_by())).await?;
        from_item(item.as_ref(), reading)
    }

    fn inboxes(&self) -> Option<&dyn Inboxes<Version>> {
        Some(self)
    }

    async fn swap(&self, change: &Change<Version>) -> Result<SwapOutcome<Version>> {
        self.write(change, None).await
    }

    async fn wait_for_change(
        &self,
        _: &LockKey,
        _: &HolderId,
        _since: Option<&Version>,
        _at_most: Duration,
    ) -> Result<()> {
        self.inner.settings.polling.pause(&self.inner.requester.clock).await;
        Ok(())
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(self)
    }

    async fn diagnose(&self) -> Result<Diagnosis> {
        let mut diagnosis = self.diagnose_region().await?;
        self.diagnose_posts(&mut diagnosis).await?;
        Ok(diagnosis)
    }

    async fn close(&self) -> Result<()> {
        self.purger.stop();
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<Version>)>> {
        let locks = self.items(prefix).try_filter(|(item, _)| ready(!is_note(item)));
        let records = locks.map(|found| {
            let (item, reading) = found?;
            let key = key_of(&item)?;
            from_item(Some(&item), reading)
                .map_err(|error| error.during("list", Some(&key)))
                .map(|snapshot| (key, snapshot))
        });
        records.boxed()
    }
}
