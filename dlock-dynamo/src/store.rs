//! [`DynamoStore`].

use crate::client::{client, for_locks};
use crate::config::Settings;
use crate::item::{Item, KEY, RECORD, VERSION, from_item, key_of, to_item, version_value};
use crate::requester::Requester;
use crate::table::prepare;
use async_trait::async_trait;
use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::config::{ProvideCredentials, SharedCredentialsProvider};
use aws_sdk_dynamodb::error::SdkError;
use aws_sdk_dynamodb::operation::put_item::PutItemError;
use aws_sdk_dynamodb::types::{AttributeValue, ReturnValuesOnConditionCheckFailure};
use dlock_core::record::{Change, ClockReading, Connect, RecordBackend, RecordStore, Snapshot, SwapOutcome};
use dlock_core::{Capabilities, Clock, HolderId, LockKey, Moment, Result, StoreUrl};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use std::sync::Arc;
use std::time::Duration;

/// Locks in DynamoDB.
pub type DynamoBackend = RecordBackend<DynamoStore>;

/// Stores lock records in a DynamoDB table. Clones share their connections.
#[derive(Clone, Debug)]
pub struct DynamoStore(Arc<StoreInner>);

#[derive(Debug)]
struct StoreInner {
    client: Client,
    requester: Requester,
    settings: Settings,
}

impl DynamoStore {
    /// Connects to the table named in a `dynamodb://` URL.
    ///
    /// # Cancel safety
    /// Cancel-safe. If the future is dropped, the service may still create the table.
    ///
    /// # Errors
    /// Fails if the URL is invalid or the table does not exist. Also fails if the service rejects the credentials or does not reply within
    /// `op_timeout`. With `create=true`, `connect` creates the table if it is missing, and waits up to a minute for it to become ready.
    pub async fn connect(url: &StoreUrl) -> Result<Self> {
        let settings = Settings::new(url)?;
        Ok(Self::open(client(url, &settings, None).await?, settings).await?.0)
    }

    /// Like [`DynamoStore::connect`], but with the program's own credentials. A background task asks `provider` five minutes before they
    /// expire, and after the service has rejected them.
    ///
    /// # Cancel safety
    /// Cancel-safe. If the future is dropped, the service may still create the table.
    ///
    /// # Errors
    /// The same errors as [`DynamoStore::connect`].
    pub async fn connect_with_credentials(url: &StoreUrl, provider: impl ProvideCredentials + 'static) -> Result<Self> {
        let settings = Settings::new(url)?;
        let client = client(url, &settings, Some(SharedCredentialsProvider::new(provider))).await?;
        Ok(Self::open(client, settings).await?.0)
    }

    /// Like [`DynamoStore::connect`], but with the configuration of the program's own client, except for its retries and time limits. The URL's
    /// `region` and `endpoint` override the client's.
    ///
    /// The SDK fetches such a client's credentials inside a request. If they expire, prefer [`DynamoStore::connect_with_credentials`], because a
    /// slow fetch can cost a holder its lock.
    ///
    /// # Cancel safety
    /// Cancel-safe. If the future is dropped, the service may still create the table.
    ///
    /// # Errors
    /// The same errors as [`DynamoStore::connect`].
    pub async fn connect_with_client(url: &StoreUrl, client: &Client) -> Result<Self> {
        let settings = Settings::new(url)?;
        let mut builder = client.config().to_builder();
        if let Some(region) = &settings.region {
            builder = builder.region(aws_sdk_dynamodb::config::Region::new(region.clone()));
        }
        if let Some(endpoint) = &settings.endpoint {
            builder = builder.endpoint_url(endpoint);
        }
        Ok(Self::open(for_locks(builder, &settings), settings).await?.0)
    }

    /// Creates the table named in a `dynamodb://` URL, unless it already exists. Returns the message that `dlock init`
    /// prints.
    ///
    /// # Cancel safety
    /// Cancel-safe. If the future is dropped, the service may still create the table.
    ///
    /// # Errors
    /// The same errors as [`DynamoStore::connect`] with `create=true`.
    pub async fn init(url: &StoreUrl) -> Result<String> {
        let settings = Settings { create: true, ..Settings::new(url)? };
        let (store, is_new) = Self::open(client(url, &settings, None).await?, settings).await?;
        let done = if is_new { "created" } else { "found" };
        Ok(format!("{done} the table {}; it is ready", store.0.settings.table))
    }

    /// Returns the store, and whether the table is new.
    async fn open((client, requester): (Client, Requester), settings: Settings) -> Result<(Self, bool)> {
        let is_new = prepare(&client, &requester, &settings).await?;
        Ok((Self(Arc::new(StoreInner { client, requester, settings })), is_new))
    }

    fn default_answer_by(&self) -> Moment {
        self.0.requester.clock.now() + self.0.settings.op_timeout
    }

    /// Returns one page of items whose keys begin with `prefix`. Also returns the cursor for the next page.
    async fn page(&self, prefix: &str, start: Option<Item>) -> Result<(Vec<Item>, Option<ClockReading>, Option<Item>)> {
        let this = &*self.0;
        let mut scan = this
            .client
            .scan()
            .table_name(&this.settings.table)
            .consistent_read(true)
            .set_exclusive_start_key(start)
            .projection_expression("#k, #v, #r")
            .expression_attribute_names("#k", KEY)
            .expression_attribute_names("#v", VERSION)
            .expression_attribute_names("#r", RECORD);
        if !prefix.is_empty() {
            let prefix = AttributeValue::S(prefix.to_owned());
            scan = scan.filter_expression("begins_with(#k, :p)").expression_attribute_values(":p", prefix);
        }
        let send = |timing| scan.clone().customize().interceptor(timing).send();
        let reply = this.requester.send(self.default_answer_by(), send).await?;
        let (page, reading) = reply.into_output(&this.settings.table)?;
        Ok((page.items.unwrap_or_default(), reading, page.last_evaluated_key.filter(|last| !last.is_empty())))
    }
}

impl dlock_core::record::HasNew for DynamoStore {}

fn key_value(key: &LockKey) -> AttributeValue {
    AttributeValue::S(key.as_str().to_owned())
}

#[async_trait]
impl Connect for DynamoStore {
    const CAPABILITIES: Capabilities = crate::DYNAMO_CAPABILITIES;

    async fn connect(url: &StoreUrl) -> Result<Self> {
        Self::connect(url).await
    }
}

#[async_trait]
impl RecordStore for DynamoStore {
    type Version = u64;

    fn name(&self) -> &'static str {
        "dynamodb"
    }

    fn capabilities(&self) -> Capabilities {
        self.0.settings.polling.capabilities()
    }

    fn clock(&self) -> Clock {
        self.0.requester.clock.clone()
    }

    fn clock_margin(&self) -> Duration {
        self.0.settings.polling.clock_margin
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<u64>> {
        let this = &*self.0;
        let get =
            this.client.get_item().table_name(&this.settings.table).key(KEY, key_value(key)).consistent_read(true);
        let send = |timing| get.clone().customize().interceptor(timing).send();
        let reply = this.requester.send(answer_by.min(self.default_answer_by()), send).await?;
        let (output, reading) = reply.into_output(&this.settings.table)?;
        from_item(output.item.as_ref(), reading)
    }

    async fn swap(&self, change: &Change<u64>) -> Result<SwapOutcome<u64>> {
        let this = &*self.0;
        let version = dlock_core::backend::random_id();
        let send = |timing| {
            let put = this
                .client
                .put_item()
                .table_name(&this.settings.table)
                .set_item(Some(to_item(&change.key, version, &change.next)))
                .return_values_on_condition_check_failure(ReturnValuesOnConditionCheckFailure::AllOld);
            let put = match change.expected {
                None => put.condition_expression("attribute_not_exists(#k)").expression_attribute_names("#k", KEY),
                Some(expected) => put
                    .condition_expression("#v = :v")
                    .expression_attribute_names("#v", VERSION)
                    .expression_attribute_values(":v", version_value(expected)),
            };
            put.customize().interceptor(timing).send()
        };
        let reply = this.requester.send(change.answer_by, send).await?;
        if let Err(SdkError::ServiceError(error)) = &reply.result
            && let PutItemError::ConditionalCheckFailedException(failed) = error.err()
        {
            let present = match failed.item() {
                Some(item) => from_item(Some(item), reply.reading)?,
                // The service does not always return the item, so fetch it with a separate read. If this read fails, dlock-core
                // reads the record again.
                None => match self.read(&change.key, change.answer_by).await {
                    Ok(present) => present,
                    Err(_) => return Ok(SwapOutcome::Conflict(None)),
                },
            };
            // A duplicate of this request may already have written the item.
            return Ok(if present.version == Some(version) {
                SwapOutcome::Written { version: Some(version), reading: present.reading }
            } else {
                SwapOutcome::Conflict(Some(present))
            });
        }
        let (_, reading) = reply.into_output(&this.settings.table)?;
        Ok(SwapOutcome::Written { version: Some(version), reading })
    }

    async fn wait_for_change(&self, _: &LockKey, _: &HolderId, _since: Option<&u64>, _at_most: Duration) -> Result<()> {
        self.0.settings.polling.pause(&self.0.requester.clock).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<u64>)>> {
        let this = self.clone();
        let prefix = prefix.to_owned();
        let pages = futures_util::stream::try_unfold(Some(None), move |next: Option<Option<Item>>| {
            let this = this.clone();
            let prefix = prefix.clone();
            async move {
                let Some(start) = next else { return Ok::<_, dlock_core::Error>(None) };
                let (items, reading, last) = this.page(&prefix, start).await?;
                let records = items.into_iter().map(move |item| {
                    let key = key_of(&item)?;
                    let snapshot = from_item(Some(&item), reading);
                    snapshot.map_err(|error| error.during("list", Some(&key))).map(|snapshot| (key, snapshot))
                });
                Ok(Some((futures_util::stream::iter(records), last.map(Some))))
            }
        });
        pages.try_flatten().boxed()
    }
}
