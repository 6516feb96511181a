//! [`NatsStore`]: stores lock records in a bucket.
//!
//! The store builds its four kinds of JetStream requests itself, because the API of the driver's JetStream module changes often.

use crate::bucket::prepare;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::{ApiError, denied, has_too_many_clients, no_responder, too_old};
use crate::reply::{MessageReply, Published, StoredMessage, StreamInfo, parse};
use crate::servers::{leave_if_sick, open_healthy};
use async_nats::{ConnectOptions, HeaderMap, Subscriber};
use async_trait::async_trait;
use dlock_core::backend::retry_connect;
use dlock_core::record::{
    Change, ClockReading, Connect, Record, RecordBackend, RecordStore, Snapshot, SwapOutcome, WaiterNotifier,
};
use dlock_core::{Capabilities, Clock, Effect, Error, HolderId, LockKey, Moment, Result, StoreUrl, locked};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::de::DeserializeOwned;
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinSet;

/// Locks in NATS JetStream.
pub type NatsBackend = RecordBackend<NatsStore>;

/// Stores lock records in a NATS key-value bucket. Clones share the connection.
#[derive(Clone, Debug)]
pub struct NatsStore(Arc<StoreInner>);

#[derive(Debug)]
struct StoreInner {
    connection: Connection,
    settings: Settings,
    /// A random name for this client. Other clients send notifications to this name.
    client: String,
    notifier: WaiterNotifier,
    /// The tasks that receive notifications and leave a sick server. They end when the store is dropped.
    tasks: Mutex<JoinSet<()>>,
}

/// The version of a record: the sequence number of its message.
///
/// If a server loses its most recent messages in a power failure, it reuses their sequence numbers for new messages. A client that
/// remembers an old sequence number could overwrite a new record. So a client treats a revision as stale after one minute or after a
/// reconnect (rule E2).
#[derive(Clone, Debug)]
pub struct Revision {
    sequence: u64,
    /// The id of the client's connection at that time.
    connection: String,
    seen: Moment,
}

impl PartialEq for Revision {
    fn eq(&self, other: &Self) -> bool {
        self.sequence == other.sequence && self.connection == other.connection
    }
}

/// How long the client caches a revision. In a cluster, other servers may restart while the client stays connected to the same
/// one.
const REVISION_LIFETIME: Duration = Duration::from_secs(60);

/// The number of records that `scan` reads at the same time.
const SCAN_REQUESTS: usize = 64;

/// How long to wait if the server is still replicating another write to the same record.
const REPLICATION_PAUSE: Duration = Duration::from_millis(2);

/// The least time between two searches for a healthier server.
const SEARCH_PAUSE: Duration = Duration::from_millis(250);

/// With this header, the server accepts a message only if the subject's latest message has the given sequence number.
const EXPECTED_SEQUENCE: &str = "Nats-Expected-Last-Subject-Sequence";

impl NatsStore {
    /// Connects to the bucket named in a `nats://` or `tls://` URL.
    ///
    /// # Cancel safety
    /// Cancel-safe. With `create=true`, the server may create the bucket even if the future is dropped.
    ///
    /// # Errors
    /// Fails if the URL is invalid, no server replies within `op_timeout`, the user lacks a permission, or the bucket does not exist.
    pub async fn connect(url: &StoreUrl) -> Result<Self> {
        Ok(Self::open(url, false).await?.0)
    }

    /// Creates the bucket named in a URL, unless it already exists. Returns a message that says whether the bucket was created.
    ///
    /// # Cancel safety
    /// Cancel-safe. The server may create the bucket even if the future is dropped.
    ///
    /// # Errors
    /// The same errors as for [`connect`](Self::connect) with `create=true`.
    pub async fn init(url: &StoreUrl) -> Result<String> {
        let (store, is_new) = Self::open(url, true).await?;
        let done = if is_new { "created" } else { "found" };
        let StoreInner { connection, settings, .. } = &*store.0;
        let domain = settings.subjects.domain.clone().or_else(|| connection.domain());
        let place = domain.map(|domain| format!(" in the JetStream domain {domain:?}")).unwrap_or_default();
        Ok(format!("{done} the bucket {}{place}; it is ready", settings.subjects.bucket))
    }

    /// Returns the store, and whether the bucket is new.
    async fn open(url: &StoreUrl, create: bool) -> Result<(Self, bool)> {
        let (mut settings, options) = Settings::read(url)?;
        settings.create |= create;
        let notifier = WaiterNotifier::default();
        let clock = Clock::system();
        let answer_by = clock.now() + settings.op_timeout;
        let open = || Connection::open(&settings, options.clone(), notifier.clone(), None, answer_by);
        let connection = match Box::pin(open_healthy(&settings, &options, &notifier)).await {
            Some(connection) => connection,
            None => retry_connect(&clock, answer_by, has_too_many_clients, open).await?,
        };
        let is_new = retry_connect(&clock, answer_by, |_| true, || prepare(&connection, &settings, answer_by)).await?;
        let client = format!("{:016x}", dlock_core::backend::random_id());
        let shared = StoreInner { connection, settings, client, notifier, tasks: Mutex::default() };
        let grants = shared.subscribe_to_grants().await?;
        locked(&shared.tasks).spawn(receive_grants(grants, shared.notifier.clone()));
        let shared = Arc::new(shared);
        let doubts = shared.connection.doubts.clone();
        locked(&shared.tasks).spawn(leave_sick_servers(Arc::downgrade(&shared), doubts, options));
        Ok((Self(shared), is_new))
    }
}

async fn leave_sick_servers(store: Weak<StoreInner>, doubts: Arc<Notify>, options: ConnectOptions) {
    loop {
        doubts.notified().await;
        let Some(store) = store.upgrade() else { return };
        leave_if_sick(&store.connection, &store.settings, &options).await;
        store.connection.clock.sleep(SEARCH_PAUSE).await;
    }
}

/// Wakes waiters when another client grants them a lock.
async fn receive_grants(mut grants: Subscriber, notifier: WaiterNotifier) {
    while let Some(grant) = grants.next().await {
        notifier.notify(&HolderId::from_store(String::from_utf8_lossy(&grant.payload)));
    }
}

impl StoreInner {
    /// Subscribes to the notifications for this client, and checks that they arrive. Without notifications, waiters would notice
    /// a grant only after several seconds.
    async fn subscribe_to_grants(&self) -> Result<Subscriber> {
        let subject = self.settings.subjects.grants(&self.client);
        let mut grants = self.connection.subscribe(subject.clone()).await?;
        let answer_by = self.connection.clock.now() + self.settings.op_timeout;
        tokio::select! {
            Some(_) = grants.next() => Ok(grants),
            // Send a test message to this client's own subject. Nobody replies to this request, but it fails if the user lacks a
            // permission.
            refused = self.connection.request(&subject, HeaderMap::new(), Vec::new(), answer_by) => {
                Err(refused.err().unwrap_or_else(|| denied(&subject)))
            }
        }
    }

    /// Sends a request to JetStream's API. `Ok(Err(_))` contains an error that JetStream has reported in its reply.
    async fn api<T: DeserializeOwned>(
        &self,
        operation: &str,
        request: &serde_json::Value,
        answer_by: Moment,
    ) -> Result<Result<T, ApiError>> {
        let subject = self.settings.subjects.api(operation);
        let reply = self.connection.request(&subject, HeaderMap::new(), request.to_string().into(), answer_by).await?;
        parse(&reply.ok_or_else(|| no_responder(&self.settings.subjects.bucket))?)
    }

    /// Returns the last message on the given subject. NATS also has faster direct reads, but these may return outdated data.
    async fn message(&self, subject: &str, answer_by: Moment) -> Result<Option<StoredMessage>> {
        let found = self.api::<MessageReply>("MSG.GET", &json!({ "last_by_subj": subject }), answer_by).await?;
        match found {
            Ok(found) => Ok(Some(found.message)),
            Err(error) if error.is_no_message() => Ok(None),
            Err(error) => Err(error.explain(&self.settings.subjects.bucket)),
        }
    }

    /// Reads the state of the stream and the server's clock. No other reply contains the server's time. Message TTLs
    /// can't replace it: they count whole seconds, and queue entries need the time too.
    async fn info(&self, request: &serde_json::Value, answer_by: Moment) -> Result<(StreamInfo, ClockReading)> {
        let sent = self.connection.clock.now();
        let info: Result<StreamInfo, _> = self.api("INFO", request, answer_by).await?;
        let info = info.map_err(|error| error.explain(&self.settings.subjects.bucket))?;
        // An administrator can change most settings of a bucket that is in use.
        info.config.check(&self.settings.subjects)?;
        let reading = info.reading(sent, self.connection.clock.now());
        Ok((info, reading.ok_or_else(|| too_old("that stores the bucket"))?))
    }

    /// Returns the subjects of all records in alphabetical order. Also returns a reading of the server's clock.
    async fn subjects(&self) -> Result<(Vec<String>, ClockReading)> {
        let mut subjects = BTreeSet::new();
        loop {
            // One reply contains only a limited number of subjects.
            let request = json!({ "subjects_filter": self.settings.subjects.all(), "offset": subjects.len() });
            let (info, reading) = self.info(&request, Moment::MAX).await?;
            let known = subjects.len();
            subjects.extend(info.state.subjects.into_keys());
            if subjects.len() >= info.total || subjects.len() == known {
                return Ok((subjects.into_iter().collect(), reading));
            }
        }
    }

    /// A server that is cut off from the others reports that the bucket has no leader.
    fn doubt_server(&self, error: &Error) {
        if error.is_retryable() {
            self.connection.doubts.notify_waiters();
        }
    }

    fn revision(&self, sequence: u64, connection: &str) -> Revision {
        Revision { sequence, connection: connection.to_owned(), seen: self.connection.clock.now() }
    }

    /// Decodes a record. The snapshot contains no clock reading.
    fn snapshot(&self, message: Option<StoredMessage>, connection: &str) -> Result<Snapshot<Revision>> {
        let Some(message) = message else { return Ok(Snapshot::new(None, None)) };
        let revision = self.revision(message.sequence, connection);
        if message.data.is_empty() {
            // `nats kv del` and `nats kv purge` write an empty message, which counts as an empty record.
            return Ok(Snapshot::new(Some((revision, Record::default())), None));
        }
        Snapshot::decode(Some((revision, message.data)), None)
    }

    /// Notifies the clients that get the lock through this change, and waits until the notifications have been sent.
    /// Otherwise, they could be lost if the process ends right after a release.
    ///
    /// Each client has its own subject, so that a grant wakes no other. A message does not carry the record, which could be stale.
    async fn notify(&self, change: &Change<Revision>) {
        let mut is_queued = false;
        for holder in change.next.holders.iter().filter(|holder| change.granted.contains(&holder.entry.id)) {
            // This client's own waiters need no message, because `RecordBackend` wakes them.
            if let Some(client) = holder.entry.origin.as_ref().filter(|client| **client != self.client) {
                let subject = self.settings.subjects.grants(client);
                self.connection.publish(subject, holder.entry.id.as_str().to_owned()).await;
                is_queued = true;
            }
        }
        if is_queued {
            self.connection.flush().await;
        }
    }

    /// Writes the next record if the stored record still has the expected version.
    async fn publish(&self, change: &Change<Revision>) -> Result<SwapOutcome<Revision>> {
        let connection = self.connection.wait_until_connected(change.answer_by).await?;
        let now = self.connection.clock.now();
        let is_current =
            |revision: &Revision| revision.connection == connection && now.since(revision.seen) < REVISION_LIFETIME;
        if change.expected.as_ref().is_some_and(|revision| !is_current(revision)) {
            return Ok(SwapOutcome::Conflict(None));
        }
        let expected = change.expected.as_ref().map_or(0, |revision| revision.sequence);
        let mut headers = HeaderMap::new();
        headers.insert(EXPECTED_SEQUENCE, expected.to_string());
        let subject = self.settings.subjects.write(&change.key);
        let clock = &self.connection.clock;
        let payload = change.next.encode().into_bytes();
        loop {
            let request = self.connection.request(&subject, headers.clone(), payload.clone(), change.answer_by);
            match parse::<Published>(&request.await?.ok_or_else(|| no_responder(&self.settings.subjects.bucket))?)? {
                Ok(published) => {
                    let version = Some(self.revision(published.sequence, &connection));
                    return Ok(SwapOutcome::Written { version, reading: None });
                }
                Err(error) if error.is_conflict() => return Ok(SwapOutcome::Conflict(None)),
                // The server is still replicating another write to this record, and refuses further writes until it has finished.
                Err(error) if error.is_write_in_flight() && clock.now() < change.answer_by => {
                    clock.sleep(REPLICATION_PAUSE).await;
                }
                Err(error) => return Err(error.explain(&self.settings.subjects.bucket)),
            }
        }
    }
}

#[async_trait]
impl Connect for NatsStore {
    const CAPABILITIES: Capabilities = crate::NATS_CAPABILITIES;

    async fn connect(url: &StoreUrl) -> Result<Self> {
        Self::connect(url).await
    }
}

#[async_trait]
impl RecordStore for NatsStore {
    type Version = Revision;

    fn name(&self) -> &'static str {
        "nats"
    }

    fn capabilities(&self) -> Capabilities {
        self.0.settings.capabilities()
    }

    fn clock(&self) -> Clock {
        self.0.connection.clock.clone()
    }

    fn clock_margin(&self) -> Duration {
        self.0.settings.clock_margin
    }

    fn notifier(&self) -> WaiterNotifier {
        self.0.notifier.clone()
    }

    fn origin(&self) -> Option<String> {
        Some(self.0.client.clone())
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<Revision>> {
        let this = &*self.0;
        let connection = this.connection.wait_until_connected(answer_by).await?;
        let subject = this.settings.subjects.record(key);
        let no_details = json!({});
        let (message, (_, reading)) =
            tokio::try_join!(this.message(&subject, answer_by), this.info(&no_details, answer_by))
                .inspect_err(|error| this.doubt_server(error))?;
        Ok(Snapshot { reading: Some(reading), ..this.snapshot(message, &connection)? })
    }

    async fn swap(&self, change: &Change<Revision>) -> Result<SwapOutcome<Revision>> {
        let outcome = self.0.publish(change).await.inspect_err(|error| self.0.doubt_server(error));
        let is_written = match &outcome {
            Ok(SwapOutcome::Written { .. }) => true,
            Ok(SwapOutcome::Conflict(_) | SwapOutcome::Throttled(_)) => false,
            // If no reply arrived, the record may still have been written.
            Err(error) => error.effect() == Effect::Unknown,
        };
        if is_written {
            // Stop waiting at `answer_by`. A waiter that receives no notification reads the record within a few seconds.
            self.0.connection.clock.timeout_at(change.answer_by, self.0.notify(change)).await;
        }
        outcome
    }

    /// Only sleeps. When a notification arrives, [`RecordBackend`] stops waiting and reads the record.
    async fn wait_for_change(
        &self,
        _key: &LockKey,
        _waiter: &HolderId,
        _since: Option<&Revision>,
        at_most: Duration,
    ) -> Result<()> {
        self.0.connection.clock.sleep(at_most).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<Revision>)>> {
        let this = self.0.clone();
        let prefix = prefix.to_owned();
        let records = async move {
            let connection = this.connection.wait_until_connected(Moment::MAX).await?;
            let (subjects, reading) = this.subjects().await?;
            let keys = subjects.into_iter().filter_map(move |subject| {
                let key = this.settings.subjects.key(&subject)?;
                key.as_str().starts_with(&prefix).then(|| (this.clone(), key, subject))
            });
            let reads = stream::iter(keys).map(move |(this, key, subject)| {
                let connection = connection.clone();
                async move {
                    let found = this.message(&subject, Moment::MAX).await;
                    let snapshot = found.and_then(|message| this.snapshot(message, &connection));
                    snapshot.map_err(|error| error.during("list", Some(&key))).map(|snapshot| (key, snapshot))
                }
            });
            // Attach the server's time to the first record only. During a long scan, the time would become stale and could be mistaken for
            // a clock jump on the server (rule C2).
            let mut reading = Some(reading);
            let records = reads
                .buffered(SCAN_REQUESTS)
                .map_ok(move |(key, snapshot)| (key, Snapshot { reading: reading.take(), ..snapshot }));
            Ok::<_, Error>(records)
        };
        stream::once(records).try_flatten().boxed()
    }

    async fn diagnose(&self) -> Result<dlock_core::Diagnosis> {
        crate::diagnosis::diagnose(&self.0.connection, &self.0.settings).await
    }

    async fn close(&self) -> Result<()> {
        locked(&self.0.tasks).abort_all();
        self.0.connection.close().await;
        Ok(())
    }
}
