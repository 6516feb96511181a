//! [`NatsStore`]: stores lock records in a bucket.

use crate::bucket::prepare;
use crate::config::Settings;
use crate::connect::driver;
use crate::connection::Connection;
use crate::error::{denied, has_too_many_clients};
use crate::messages::{Messages, SCAN_REQUESTS};
use crate::reply::{Purged, StoredMessage};
use crate::servers::{leave_if_sick, open_healthy};
use async_nats::{ConnectOptions, HeaderMap, Subscriber};
use async_trait::async_trait;
use dlock_core::__private::in_groups;
use dlock_core::backend::record::{
    Change, ClockReading, Connect, Purge, Purger, Record, RecordBackend, RecordStore, Snapshot, StoreTime, SwapOutcome,
    WaiterNotifier,
};
use dlock_core::backend::{Capabilities, NoteStore, locked, retry_connect};
use dlock_core::{Clock, Effect, Error, HolderId, LockKey, Moment, Result, StoreUrl};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::json;
use std::future::ready;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinSet;

/// Locks in NATS JetStream.
pub type NatsBackend = RecordBackend<NatsStore>;

/// Stores lock records in a NATS key-value bucket. Clones share the connection.
///
/// # Format
///
/// Each lock is one key of a key-value bucket, which `dlock init` creates as `nats kv add` would. `nats kv get locks
/// invoices/42` shows a lock. In a key, each byte other than ASCII letters, digits, `-`, `_` and `/` becomes `=` and
/// two hexadecimal digits.
///
/// Keys of unused locks stay, because they hold the last token. With `purge_after=7d`, a running client removes those
/// under its `prefix` that nobody has used for that long, and tokens keep growing. You may also delete one with `nats
/// kv purge locks KEY`.
///
/// The records of jobs and moves are notes, which are never purged: the note `a/b` is the key `notes.a/b`. They need a
/// stream with the subjects `$KV.BUCKET.>`, as every usual bucket has.
///
/// # Rejected buckets
///
/// dlock rejects a bucket whose stream has one of these settings. It checks them when it connects, and with each read.
///
/// | settings | why |
/// |---|---|
/// | `storage: memory`, `persist_mode: async` | A crash loses confirmed writes. |
/// | `retention` other than `limits`, `max_age`, `discard: old` with `max_msgs` or `max_bytes` | The server deletes held locks. |
/// | `mirror`, `sources`, `subject_transform`, `subjects` without `$KV.BUCKET.>` | A read may not show the last write. |
/// | `sealed`, `no_ack`, `allow_msg_counter`, `discard_new_per_subject` | Renewals fail. |
#[derive(Clone, Debug)]
pub struct NatsStore {
    inner: Arc<StoreInner>,
    purger: Purger,
}

#[derive(Debug)]
struct StoreInner {
    connection: Arc<Connection>,
    settings: Arc<Settings>,
    messages: Messages,
    /// A random name for this client. Other clients send notifications to this name.
    client: String,
    notifier: WaiterNotifier,
    /// The tasks that receive notifications and leave a sick server. They end when the store is dropped.
    tasks: Mutex<JoinSet<()>>,
}

struct Scanned {
    key: LockKey,
    /// An error if the record can't be decoded.
    snapshot: Result<Snapshot<Revision>>,
    written: Option<StoreTime>,
    /// The server's time before the scan.
    began: ClockReading,
}

// Rule E2.
/// The version of a record: the sequence number of its message.
///
/// If a server loses its most recent messages in a power failure, it reuses their sequence numbers for new messages. A
/// client that remembers an old sequence number could overwrite a new record. So a client treats a revision as stale
/// after one minute or after a reconnect.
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

/// How long the client caches a revision. In a cluster, other servers may restart while the client stays connected to
/// the same one.
const REVISION_LIFETIME: Duration = Duration::from_secs(60);

/// The least time between two searches for a healthier server.
const SEARCH_PAUSE: Duration = Duration::from_millis(250);

impl NatsStore {
    /// Connects to the bucket named in a `nats://` or `tls://` URL.
    ///
    /// # Cancel safety
    /// Cancel-safe. With `create=true`, the server may create the bucket even if the future is dropped.
    ///
    /// # Errors
    /// Fails if the URL is invalid, no server replies within `op_timeout`, the user lacks a permission, or the bucket
    /// does not exist.
    pub async fn connect(url: &StoreUrl) -> Result<Self> {
        Ok(Self::open(url, false).await?.0)
    }

    /// Creates the bucket named in a URL, unless it already exists. Returns a message that says whether the bucket was
    /// created.
    ///
    /// # Cancel safety
    /// Cancel-safe. The server may create the bucket even if the future is dropped.
    ///
    /// # Errors
    /// The same errors as for [`connect`](Self::connect) with `create=true`.
    pub async fn init(url: &StoreUrl) -> Result<String> {
        let (store, is_new) = Self::open(&url.with_prefix_handled(), true).await?;
        let done = if is_new { "created" } else { "found" };
        let StoreInner { connection, settings, .. } = &*store.inner;
        let domain = settings.subjects.domain.clone().or_else(|| connection.domain());
        let place = domain.map(|domain| format!(" in the JetStream domain {domain:?}")).unwrap_or_default();
        Ok(format!("{done} the bucket {}{place}", settings.subjects.bucket))
    }

    /// Returns the store, and whether the bucket is new.
    async fn open(url: &StoreUrl, create: bool) -> Result<(Self, bool)> {
        let (mut settings, options) = Settings::read(&driver().translate(url)?)?;
        // Refuse a wrong value before the bucket is created.
        Purger::after_of(url)?;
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
        let messages = Messages { connection: Arc::new(connection), settings: Arc::new(settings) };
        let Messages { connection, settings } = messages.clone();
        let shared = StoreInner { connection, settings, messages, client, notifier, tasks: Mutex::default() };
        if !url.is_read_only() {
            let grants = shared.subscribe_to_grants().await?;
            locked(&shared.tasks).spawn(receive_grants(grants, shared.notifier.clone()));
        }
        let shared = Arc::new(shared);
        let doubts = shared.connection.doubts.clone();
        locked(&shared.tasks).spawn(leave_sick_servers(Arc::downgrade(&shared), doubts, options));
        let purger = Purger::for_url(Self { inner: shared.clone(), purger: Purger::default() }, url)?;
        Ok((Self { inner: shared, purger }, is_new))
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
    /// Subscribes to the notifications for this client, and checks that they arrive. Without notifications, waiters
    /// would notice a grant only after several seconds.
    async fn subscribe_to_grants(&self) -> Result<Subscriber> {
        let subject = self.settings.subjects.grants(&self.client);
        let mut grants = self.connection.subscribe(subject.clone()).await?;
        let answer_by = self.connection.clock.now() + self.settings.op_timeout;
        tokio::select! {
            Some(_) = grants.next() => Ok(grants),
            // Send a test message to this client's own subject. Nobody replies to this request, but it fails if the
            // user lacks a permission.
            refused = self.connection.request(&subject, HeaderMap::new(), Vec::new(), answer_by) => {
                Err(refused.err().unwrap_or_else(|| denied(&subject)))
            }
        }
    }

    fn revision(&self, sequence: u64, connection: &str) -> Revision {
        Revision { sequence, connection: connection.to_owned(), seen: self.connection.clock.now() }
    }

    fn is_current(&self, revision: &Revision, connection: &str) -> bool {
        revision.connection == connection && self.connection.clock.now().since(revision.seen) < REVISION_LIFETIME
    }

    /// Reads the last message of each lock under `prefix`.
    fn scan(self: Arc<Self>, prefix: String) -> BoxStream<'static, Result<Scanned>> {
        let scanned = async move {
            let connection = self.connection.wait_until_connected(Moment::MAX).await?;
            let (subjects, began) = self.messages.subjects(&self.settings.subjects.all()).await?;
            let mut keys: Vec<_> = subjects.iter().filter_map(|subject| self.settings.subjects.key(subject)).collect();
            keys.retain(|key| key.as_str().starts_with(&prefix));
            let reads = keys.into_iter().map(move |key| {
                let this = self.clone();
                let connection = connection.clone();
                async move {
                    let in_list = |error: Error| error.during("list", Some(&key));
                    let message = this
                        .messages
                        .message(&this.settings.subjects.record(&key), Moment::MAX)
                        .await
                        .map_err(in_list)?;
                    let written = message.as_ref().and_then(StoredMessage::written);
                    let snapshot = this.snapshot(message, &connection).map_err(in_list);
                    Ok(Scanned { key, snapshot, written, began })
                }
            });
            Ok::<_, Error>(in_groups(reads, SCAN_REQUESTS))
        };
        stream::once(scanned).try_flatten().boxed()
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
    /// Each client has its own subject, so that a grant wakes no other. A message does not carry the record, which
    /// could be stale.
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
        if change.expected.as_ref().is_some_and(|revision| !self.is_current(revision, &connection)) {
            return Ok(SwapOutcome::Conflict(None));
        }
        let expected = change.expected.as_ref().map_or(0, |revision| revision.sequence);
        let subject = self.settings.subjects.record(&change.key);
        let written = self.messages.replace(&subject, expected, &change.next.encode(), change.answer_by).await?;
        Ok(written.map_or(SwapOutcome::Conflict(None), |sequence| SwapOutcome::Written {
            version: Some(self.revision(sequence, &connection)),
            reading: None,
        }))
    }
}

#[async_trait]
impl Connect for NatsStore {
    const CAPABILITIES: Capabilities = crate::config::NATS_CAPABILITIES;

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
        self.inner.settings.capabilities()
    }

    fn clock(&self) -> Clock {
        self.inner.connection.clock.clone()
    }

    fn clock_margin(&self) -> Duration {
        self.inner.settings.clock_margin
    }

    fn notifier(&self) -> WaiterNotifier {
        self.inner.notifier.clone()
    }

    fn origin(&self) -> Option<String> {
        Some(self.inner.client.clone())
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<Revision>> {
        let this = &*self.inner;
        let connection = this.connection.wait_until_connected(answer_by).await?;
        let subject = this.settings.subjects.record(key);
        let no_details = json!({});
        let (message, (_, reading)) =
            tokio::try_join!(this.messages.message(&subject, answer_by), this.messages.info(&no_details, answer_by))
                .inspect_err(|error| this.messages.doubt_server(error))?;
        Ok(Snapshot { reading: Some(reading), ..this.snapshot(message, &connection)? })
    }

    async fn swap(&self, change: &Change<Revision>) -> Result<SwapOutcome<Revision>> {
        let outcome = self.inner.publish(change).await.inspect_err(|error| self.inner.messages.doubt_server(error));
        let is_written = match &outcome {
            Ok(SwapOutcome::Written { .. }) => true,
            Ok(SwapOutcome::Conflict(_) | SwapOutcome::Throttled(_)) => false,
            // If no reply arrived, the record may still have been written.
            Err(error) => error.effect() == Effect::Unknown,
        };
        if is_written {
            // Stop waiting at `answer_by`. A waiter that receives no notification reads the record within a few
            // seconds.
            self.inner.connection.clock.timeout_at(change.answer_by, self.inner.notify(change)).await;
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
        self.inner.connection.clock.sleep(at_most).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<Revision>)>> {
        // Attach the server's time to the first record only. During a long scan, the time would become stale and could
        // be mistaken for a clock jump on the server (rule C2).
        let mut is_first = true;
        let records = self.inner.clone().scan(prefix.to_owned()).map(move |scanned| {
            let Scanned { key, snapshot, began, .. } = scanned?;
            let snapshot = snapshot?;
            Ok((key, Snapshot { reading: std::mem::take(&mut is_first).then_some(began), ..snapshot }))
        });
        records.boxed()
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(&self.inner.messages)
    }

    async fn diagnose(&self) -> Result<dlock_core::Diagnosis> {
        crate::diagnosis::diagnose(&self.inner.connection, &self.inner.settings).await
    }

    async fn close(&self) -> Result<()> {
        self.purger.stop();
        locked(&self.inner.tasks).abort_all();
        self.inner.connection.close().await;
        Ok(())
    }
}

#[async_trait]
impl Purge for NatsStore {
    fn scan_unused(
        &self,
        prefix: &str,
        unused_for: Duration,
    ) -> BoxStream<'static, Result<(LockKey, Snapshot<Revision>)>> {
        let if_unused = move |Scanned { key, snapshot, written, began }| {
            let snapshot = snapshot.ok().filter(|_| written.is_some_and(|written| written + unused_for < began.at));
            ready(Ok(snapshot.map(|snapshot| (key, Snapshot { reading: Some(began), ..snapshot }))))
        };
        self.inner.clone().scan(prefix.to_owned()).try_filter_map(if_unused).boxed()
    }

    async fn delete(&self, key: &LockKey, version: &Revision) -> Result<bool> {
        let this = &*self.inner;
        if !this.is_current(version, &this.connection.wait_until_connected(Moment::MAX).await?) {
            return Ok(false);
        }
        // The server removes only the messages before `seq`, so a newer record stays.
        let request = json!({ "filter": this.settings.subjects.record(key), "seq": version.sequence + 1 });
        let reply = this.messages.api::<Purged>("PURGE", &request, Moment::MAX).await?;
        Ok(reply.map_err(|error| error.explain(&this.settings.subjects.bucket))?.purged > 0)
    }
}
