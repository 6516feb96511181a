//! [`AnyRecordStore`] and [`AnyPurge`]: type-erased record stores.

use async_trait::async_trait;
use dlock_core::backend::record::{
    Change, ClockReading, Failovers, GrantPause, Inboxes, Purge, Record, RecordStore, Snapshot, SwapOutcome,
    WaiterNotifier, WithInbox,
};
use dlock_core::backend::{Capabilities, NoteStore};
use dlock_core::{Clock, Diagnosis, HolderId, LockKey, Moment, Result, Ttl};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// A type-erased [`RecordStore`]. [`any_store`] creates it.
pub type AnyRecordStore = Arc<dyn RecordStore<Version = AnyVersion>>;

/// Converts a record store to an [`AnyRecordStore`].
pub fn any_store(store: impl RecordStore) -> AnyRecordStore {
    Arc::new(Erased(store))
}

/// A type-erased store that implements [`Purge`], for [`Harness::purging_store`](crate::Harness::purging_store).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AnyPurge(pub(crate) Arc<dyn Purge<Version = AnyVersion>>);

impl AnyPurge {
    /// Wraps a store.
    pub fn new(store: impl Purge) -> Self {
        Self(Arc::new(Erased(store)))
    }
}

/// The version of a record in an [`AnyRecordStore`].
#[derive(Clone)]
pub struct AnyVersion(Arc<dyn Version>);

trait Version: fmt::Debug + Send + Sync {
    fn as_any(&self) -> &dyn Any;
    fn is_same(&self, other: &dyn Any) -> bool;
}

impl<V: PartialEq + fmt::Debug + Send + Sync + 'static> Version for V {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn is_same(&self, other: &dyn Any) -> bool {
        other.downcast_ref::<V>() == Some(self)
    }
}

impl AnyVersion {
    pub(crate) fn new(version: impl PartialEq + fmt::Debug + Send + Sync + 'static) -> Self {
        Self(Arc::new(version))
    }

    /// Returns other versions that a loose comparison takes for this one. There are none unless the version is an
    /// integer or plain text.
    pub(crate) fn similar(&self) -> Vec<Self> {
        let with_inbox =
            [Self::similar_with_inbox::<u64>, Self::similar_with_inbox::<i64>, Self::similar_with_inbox::<String>];
        if let Some(similar) = with_inbox.iter().find_map(|similar| similar(self)) {
            return similar;
        }
        let numbers = |number: i128| {
            let others = [number / 10, number % 10, number % 100, number * 10, number + 1, number - 1, number + 256];
            let wrapped = [16, 31, 32].map(|bits| number + (1 << bits));
            others.into_iter().chain(wrapped).chain([number.abs()]).filter(move |other| ![number, 0].contains(other))
        };
        let version = (*self.0).as_any();
        if let Some(number) = version.downcast_ref::<u64>() {
            return numbers((*number).into()).filter_map(|other| u64::try_from(other).ok()).map(Self::new).collect();
        }
        if let Some(number) = version.downcast_ref::<i64>() {
            return numbers((*number).into()).filter_map(|other| i64::try_from(other).ok()).map(Self::new).collect();
        }
        // A timestamp has several correct spellings.
        let Some(text) = version.downcast_ref::<String>().filter(|text| text.is_ascii() && !text.contains(':')) else {
            return Vec::new();
        };
        let (Some(first), Some(last)) = (text.find(char::is_alphanumeric), text.rfind(char::is_alphanumeric)) else {
            return Vec::new();
        };
        let other_digit = |at: usize| if &text[at..=at] == "7" { "8" } else { "7" };
        let changes = [(last..last + 1, ""), (last + 1..last + 1, "7"), (first..first, "7")];
        let replacements = [first, last].map(|at| (at..at + 1, other_digit(at)));
        let change = |(range, new): (std::ops::Range<usize>, &str)| {
            Self::new(format!("{}{new}{}", &text[..range.start], &text[range.end..]))
        };
        // In hex digits, both cases mean the same number.
        let has_words =
            text.contains(|letter: char| letter.is_alphabetic() && !letter.is_ascii_hexdigit() && letter != 'x');
        let cases = [text.to_lowercase(), text.to_uppercase()];
        let has_both_cases = has_words && !text.starts_with("W/") && !cases.contains(text);
        let cases = cases.into_iter().filter(|_| has_both_cases).map(Self::new);
        changes.into_iter().chain(replacements).map(change).chain(cases).collect()
    }

    /// Like [`similar`](Self::similar), if the version is a `WithInbox<V>`.
    fn similar_with_inbox<V: Clone + PartialEq + fmt::Debug + Send + Sync + 'static>(&self) -> Option<Vec<Self>> {
        let WithInbox::<V> { version, inbox } = (*self.0).as_any().downcast_ref()?;
        let with_inbox =
            |other: &Self| Self::new(WithInbox { version: other.get::<V>().clone(), inbox: inbox.clone() });
        Some(Self::new(version.clone()).similar().iter().map(with_inbox).collect())
    }

    fn get<V: 'static>(&self) -> &V {
        (*self.0).as_any().downcast_ref().expect("a version of this store")
    }
}

impl PartialEq for AnyVersion {
    fn eq(&self, other: &Self) -> bool {
        (*self.0).is_same((*other.0).as_any())
    }
}

impl fmt::Debug for AnyVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

struct Erased<S>(S);

/// A store's own `Debug` may show a password.
impl<S: RecordStore> fmt::Debug for Erased<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Erased").field(&self.0.name()).finish()
    }
}

fn erase<V: Clone + PartialEq + fmt::Debug + Send + Sync + 'static>(snapshot: Snapshot<V>) -> Snapshot<AnyVersion> {
    let Snapshot { record, version, reading, dead, other_clock } = snapshot;
    Snapshot { record, version: version.map(AnyVersion::new), reading, dead, other_clock }
}

fn erase_outcome<V: Clone + PartialEq + fmt::Debug + Send + Sync + 'static>(
    outcome: SwapOutcome<V>,
) -> SwapOutcome<AnyVersion> {
    match outcome {
        SwapOutcome::Written { version, reading } => {
            SwapOutcome::Written { version: version.map(AnyVersion::new), reading }
        }
        SwapOutcome::Conflict(present) => SwapOutcome::Conflict(present.map(erase)),
        SwapOutcome::Throttled(error) => SwapOutcome::Throttled(error),
    }
}

fn typed<V: Clone + 'static>(change: &Change<AnyVersion>) -> Change<V> {
    let Change { key, expected, next, granted, answer_by } = change.clone();
    let expected = expected.map(|version| version.get::<V>().clone());
    Change { key, expected, next, granted, answer_by }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<S: RecordStore> RecordStore for Erased<S> {
    type Version = AnyVersion;

    fn name(&self) -> &'static str {
        self.0.name()
    }

    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    fn clock(&self) -> Clock {
        self.0.clock()
    }

    fn read_clock(&self) -> Option<ClockReading> {
        self.0.read_clock()
    }

    fn may_pause_grants(&self) -> bool {
        self.0.may_pause_grants()
    }

    async fn grant_pause(&self, ttl: Ttl, answer_by: Moment) -> Result<Option<GrantPause>> {
        self.0.grant_pause(ttl, answer_by).await
    }

    fn failovers(&self) -> Option<&dyn Failovers> {
        self.0.failovers()
    }

    fn clock_margin(&self) -> Duration {
        self.0.clock_margin()
    }

    fn charges_by_size(&self) -> bool {
        self.0.charges_by_size()
    }

    fn max_queue(&self) -> usize {
        self.0.max_queue()
    }

    fn read_times_may_lag(&self) -> bool {
        self.0.read_times_may_lag()
    }

    fn poll_interval(&self) -> Option<Duration> {
        self.0.poll_interval()
    }

    fn notifier(&self) -> WaiterNotifier {
        self.0.notifier()
    }

    fn origin(&self) -> Option<String> {
        self.0.origin()
    }

    fn parked_origin(&self) -> Option<String> {
        self.0.parked_origin()
    }

    fn expect_turn(&self, key: &LockKey, waiter: &HolderId, record: &Record) -> Option<Duration> {
        self.0.expect_turn(key, waiter, record)
    }

    fn inboxes(&self) -> Option<&dyn Inboxes<AnyVersion>> {
        self.0.inboxes().and(Some(self))
    }

    fn gates(&self) -> Option<&dyn dlock_core::__private::gate::Gates<AnyVersion>> {
        None
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<AnyVersion>> {
        self.0.read(key, answer_by).await.map(erase)
    }

    async fn swap(&self, change: &Change<AnyVersion>) -> Result<SwapOutcome<AnyVersion>> {
        self.0.swap(&typed(change)).await.map(erase_outcome)
    }

    fn max_batch_size(&self) -> usize {
        self.0.max_batch_size()
    }

    fn can_combine_reads(&self) -> bool {
        self.0.can_combine_reads()
    }

    fn max_bulk_size(&self) -> usize {
        self.0.max_bulk_size()
    }

    async fn read_many(&self, keys: &[LockKey], answer_by: Moment) -> Result<Vec<Result<Snapshot<AnyVersion>>>> {
        Ok(self.0.read_many(keys, answer_by).await?.into_iter().map(|found| found.map(erase)).collect())
    }

    async fn swap_many(&self, changes: &[Change<AnyVersion>]) -> Result<Vec<SwapOutcome<AnyVersion>>> {
        let changes: Vec<_> = changes.iter().map(typed).collect();
        Ok(self.0.swap_many(&changes).await?.into_iter().map(erase_outcome).collect())
    }

    async fn wait_for_change(
        &self,
        key: &LockKey,
        waiter: &HolderId,
        since: Option<&AnyVersion>,
        at_most: Duration,
    ) -> Result<()> {
        self.0.wait_for_change(key, waiter, since.map(AnyVersion::get), at_most).await
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<AnyVersion>)>> {
        self.0.scan(prefix).map_ok(|(key, found)| (key, erase(found))).boxed()
    }

    fn scan_used(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<AnyVersion>)>> {
        self.0.scan_used(prefix).map_ok(|(key, found)| (key, erase(found))).boxed()
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        self.0.notes()
    }

    async fn diagnose(&self) -> Result<Diagnosis> {
        self.0.diagnose().await
    }

    async fn close(&self) -> Result<()> {
        self.0.close().await
    }

    fn is_kept_by_command(&self, origin: &str) -> bool {
        self.0.is_kept_by_command(origin)
    }

    #[cfg(unix)]
    fn liveness_fd(&self) -> Option<std::os::fd::OwnedFd> {
        self.0.liveness_fd()
    }
}

impl<S: RecordStore> Erased<S> {
    fn typed_inboxes(&self) -> &dyn Inboxes<S::Version> {
        self.0.inboxes().expect("the store has declared inboxes")
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<S: RecordStore> Inboxes<AnyVersion> for Erased<S> {
    fn inbox<'a>(&self, version: &'a AnyVersion) -> &'a [String] {
        self.typed_inboxes().inbox(version.get())
    }

    async fn post(&self, key: &LockKey, text: &str, answer_by: Moment) -> Result<Option<Snapshot<AnyVersion>>> {
        Ok(self.typed_inboxes().post(key, text, answer_by).await?.map(erase))
    }

    async fn swap_and_keep(&self, change: &Change<AnyVersion>, text: &str) -> Result<SwapOutcome<AnyVersion>> {
        self.typed_inboxes().swap_and_keep(&typed(change), text).await.map(erase_outcome)
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<S: Purge> Purge for Erased<S> {
    fn scan_unused(
        &self,
        prefix: &str,
        unused_for: Duration,
    ) -> BoxStream<'static, Result<(LockKey, Snapshot<AnyVersion>)>> {
        self.0.scan_unused(prefix, unused_for).map_ok(|(key, found)| (key, erase(found))).boxed()
    }

    async fn delete(&self, key: &LockKey, version: &AnyVersion) -> Result<bool> {
        self.0.delete(key, version.get()).await
    }

    async fn delete_all(&self, records: BoxStream<'_, Result<(LockKey, AnyVersion)>>) -> Result<u64> {
        self.0.delete_all(records.map_ok(|(key, version)| (key, version.get::<S::Version>().clone())).boxed()).await
    }
}
