//! [`BehindProxy`]: injects faults between dlock and a record store, for harnesses without a proxy of their own.

use crate::Proxy;
use crate::any_store::{AnyRecordStore, AnyVersion};
use async_trait::async_trait;
use dlock_core::backend::record::{
    Change, ClockReading, Failovers, GrantPause, Inboxes, Record, RecordBackend, RecordStore, Snapshot, SwapOutcome,
    WaiterNotifier,
};
use dlock_core::backend::{Capabilities, Note, NoteScan, NoteStore, NoteSwap, SkippedTexts};
use dlock_core::{Clock, Diagnosis, Error, ErrorKind, HolderId, LockKey, Moment, Result, Ttl};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use std::time::Duration;

type Scan<T = Snapshot<AnyVersion>> = BoxStream<'static, Result<(LockKey, T)>>;

/// Connects a backend to a record store through an in-process proxy.
pub(crate) async fn connect_through_proxy(
    store: AnyRecordStore,
    proxy: &Proxy,
    op_timeout: Duration,
) -> Result<RecordBackend<impl RecordStore>> {
    proxy.carry(b"connect", op_timeout, || async { Ok(()) }.boxed()).await?;
    Ok(RecordBackend::with_store(BehindProxy { store, proxy: proxy.clone(), op_timeout }))
}

/// A record store behind an in-process proxy, which treats each call as one request. The proxy applies the time limits
/// and makes the errors, so the store itself always has a healthy connection.
#[derive(Clone, Debug)]
struct BehindProxy {
    store: AnyRecordStore,
    proxy: Proxy,
    op_timeout: Duration,
}

/// Waiters poll, because notifications would bypass the proxy and its faults.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a call may keep running in the store after the client has given up.
const SERVER_LIMIT: Duration = Duration::from_secs(10);

impl BehindProxy {
    /// Makes a call as a request that contains `keys`. The call runs to completion even if the client gives up, as on a
    /// real server.
    async fn send<T: Send + 'static>(
        &self,
        keys: &str,
        limit: Duration,
        call: impl Fn(AnyRecordStore, Moment) -> BoxFuture<'static, Result<T>> + Clone + Send + Sync + 'static,
    ) -> Result<T> {
        let on_server = || {
            let store = self.store.clone();
            let call = call.clone();
            let ended = |error| Error::new(ErrorKind::Unexpected, "the store panicked").with_source(error);
            async move {
                let answer_by = store.clock().now() + SERVER_LIMIT;
                tokio::spawn(call(store, answer_by)).await.map_err(ended)?
            }
            .boxed()
        };
        self.proxy.carry(keys.as_bytes(), limit, on_server).await
    }

    fn time_until(&self, answer_by: Moment) -> Duration {
        answer_by.since(self.store.clock().now())
    }

    fn list<T: Send + 'static>(
        &self,
        prefix: &str,
        scan: impl Fn(&AnyRecordStore, &str) -> Scan<T> + Copy + Send + Sync + 'static,
    ) -> Scan<T> {
        let this = self.clone();
        let prefix = prefix.to_owned();
        let all = async move {
            let keys = prefix.clone();
            let call = move |store, _| scan(&store, &prefix).collect::<Vec<_>>().map(Ok).boxed();
            let all = this.send(&keys, this.op_timeout, call).await;
            futures_util::stream::iter(all.unwrap_or_else(|error| vec![Err(error)]))
        };
        futures_util::stream::once(all).flatten().boxed()
    }
}

fn joined<'a>(keys: impl Iterator<Item = &'a LockKey>) -> String {
    keys.map(LockKey::as_str).collect::<Vec<_>>().join(" ")
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl RecordStore for BehindProxy {
    type Version = AnyVersion;

    fn name(&self) -> &'static str {
        self.store.name()
    }

    fn capabilities(&self) -> Capabilities {
        self.store.capabilities()
    }

    fn clock(&self) -> Clock {
        self.store.clock()
    }

    fn read_clock(&self) -> Option<ClockReading> {
        self.store.read_clock()
    }

    fn may_pause_grants(&self) -> bool {
        self.store.may_pause_grants()
    }

    async fn grant_pause(&self, ttl: Ttl, answer_by: Moment) -> Result<Option<GrantPause>> {
        self.store.grant_pause(ttl, answer_by).await
    }

    fn failovers(&self) -> Option<&dyn Failovers> {
        self.store.failovers()
    }

    fn clock_margin(&self) -> Duration {
        self.store.clock_margin()
    }

    fn charges_by_size(&self) -> bool {
        self.store.charges_by_size()
    }

    fn max_queue(&self) -> usize {
        self.store.max_queue()
    }

    fn read_times_may_lag(&self) -> bool {
        self.store.read_times_may_lag()
    }

    fn origin(&self) -> Option<String> {
        self.store.origin()
    }

    fn parked_origin(&self) -> Option<String> {
        self.store.parked_origin()
    }

    fn expect_turn(&self, key: &LockKey, waiter: &HolderId, record: &Record) -> Option<Duration> {
        self.store.expect_turn(key, waiter, record)
    }

    fn notifier(&self) -> WaiterNotifier {
        self.store.notifier()
    }

    fn poll_interval(&self) -> Option<Duration> {
        self.store.poll_interval()
    }

    fn max_batch_size(&self) -> usize {
        self.store.max_batch_size()
    }

    fn can_combine_reads(&self) -> bool {
        self.store.can_combine_reads()
    }

    fn max_bulk_size(&self) -> usize {
        self.store.max_bulk_size()
    }

    /// The group `inboxes` calls the store directly.
    fn inboxes(&self) -> Option<&dyn Inboxes<AnyVersion>> {
        None
    }

    fn gates(&self) -> Option<&dyn dlock_core::__private::gate::Gates<AnyVersion>> {
        None
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<AnyVersion>> {
        let sent = key.clone();
        let call = move |store: AnyRecordStore, answer_by| {
            let key = sent.clone();
            async move { store.read(&key, answer_by).await }.boxed()
        };
        self.send(key.as_str(), self.time_until(answer_by).min(self.op_timeout), call).await
    }

    async fn read_many(&self, keys: &[LockKey], answer_by: Moment) -> Result<Vec<Result<Snapshot<AnyVersion>>>> {
        let sent = keys.to_vec();
        let call = move |store: AnyRecordStore, answer_by| {
            let keys = sent.clone();
            async move { store.read_many(&keys, answer_by).await }.boxed()
        };
        let keys = joined(keys.iter());
        self.send(&keys, self.time_until(answer_by).min(self.op_timeout), call).await
    }

    async fn swap(&self, change: &Change<AnyVersion>) -> Result<SwapOutcome<AnyVersion>> {
        let sent = change.clone();
        let call = move |store: AnyRecordStore, answer_by| {
            let change = Change { answer_by, ..sent.clone() };
            async move { store.swap(&change).await }.boxed()
        };
        self.send(change.key.as_str(), self.time_until(change.answer_by), call).await
    }

    async fn swap_many(&self, changes: &[Change<AnyVersion>]) -> Result<Vec<SwapOutcome<AnyVersion>>> {
        let Some(answer_by) = changes.iter().map(|change| change.answer_by).max() else { return Ok(Vec::new()) };
        let sent = changes.to_vec();
        let call = move |store: AnyRecordStore, answer_by| {
            let changes: Vec<_> = sent.iter().map(|change| Change { answer_by, ..change.clone() }).collect();
            async move { store.swap_many(&changes).await }.boxed()
        };
        let keys = joined(changes.iter().map(|change| &change.key));
        self.send(&keys, self.time_until(answer_by), call).await
    }

    async fn wait_for_change(
        &self,
        _key: &LockKey,
        _waiter: &HolderId,
        _since: Option<&AnyVersion>,
        at_most: Duration,
    ) -> Result<()> {
        self.clock().sleep(at_most.min(POLL_INTERVAL)).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> Scan {
        self.list(prefix, |store, prefix| store.scan(prefix))
    }

    fn scan_used(&self, prefix: &str) -> Scan {
        self.list(prefix, |store, prefix| store.scan_used(prefix))
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        self.store.notes().and(Some(self))
    }

    async fn diagnose(&self) -> Result<Diagnosis> {
        self.store.diagnose().await
    }

    async fn close(&self) -> Result<()> {
        self.store.close().await
    }

    fn is_kept_by_command(&self, origin: &str) -> bool {
        self.store.is_kept_by_command(origin)
    }

    #[cfg(unix)]
    fn liveness_fd(&self) -> Option<std::os::fd::OwnedFd> {
        self.store.liveness_fd()
    }
}

fn notes_of(store: &AnyRecordStore) -> &dyn NoteStore {
    store.notes().expect("the store has declared notes")
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl NoteStore for BehindProxy {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        let sent = name.clone();
        let call = move |store: AnyRecordStore, _| {
            let name = sent.clone();
            async move { notes_of(&store).read_note(&name).await }.boxed()
        };
        self.send(name.as_str(), self.op_timeout, call).await
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let sent = (name.clone(), expected.cloned(), text.to_owned());
        let call = move |store: AnyRecordStore, _| {
            let (name, expected, text) = sent.clone();
            async move { notes_of(&store).swap_note(&name, expected.as_ref(), &text).await }.boxed()
        };
        self.send(name.as_str(), self.op_timeout, call).await
    }

    async fn swap_note_versioned(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<NoteSwap> {
        let sent = (name.clone(), expected.cloned(), text.to_owned());
        let call = move |store: AnyRecordStore, _| {
            let (name, expected, text) = sent.clone();
            async move { notes_of(&store).swap_note_versioned(&name, expected.as_ref(), &text).await }.boxed()
        };
        self.send(name.as_str(), self.op_timeout, call).await
    }

    fn list_notes(&self, prefix: &str) -> Scan<String> {
        self.list(prefix, |store, prefix| notes_of(store).list_notes(prefix))
    }

    fn scan_notes(&self, prefix: &str, skipped: SkippedTexts) -> NoteScan {
        self.list(prefix, move |store, prefix| notes_of(store).scan_notes(prefix, skipped))
    }
}
