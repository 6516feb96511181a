//! [`Purger`]: deletes the records of locks that nobody has used for a long time (rule E11).

use super::{ClockReading, Record, RecordStore, Snapshot};
use crate::input::parse_duration;
use crate::types::mutex::locked;
use crate::{Error, ErrorKind, LockKey, Moment, Result, StoreUrl, drift};
use async_trait::async_trait;
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::task::JoinSet;

/// A [`RecordStore`] from which a [`Purger`] can delete records. Each request needs a timeout.
///
/// The conformance suite tests this trait only if the harness implements `Harness::purging_store`.
#[async_trait]
pub trait Purge: RecordStore {
    // Rule R3.
    /// Reads the records under `prefix` that no client has written for `unused_for` on the store's clock. Each snapshot
    /// needs a clock reading, even if the store has [`read_clock`](RecordStore::read_clock). Leave out notes, and
    /// records that can't be decoded. If a request fails, return its error. The caller deletes records while the
    /// scan runs.
    ///
    /// Every write counts, also one that changes only the version: it may have withdrawn a request that is still in
    /// flight. So each write must store its time, unless the server does that.
    fn scan_unused(
        &self,
        prefix: &str,
        unused_for: Duration,
    ) -> BoxStream<'static, Result<(LockKey, Snapshot<Self::Version>)>>;

    /// Deletes a record if it still has this version, in one atomic step. Returns whether it did. The note of the same
    /// name stays.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`] if the server can't do that.
    async fn delete(&self, key: &LockKey, version: &Self::Version) -> Result<bool>;

    /// No API. Deletes each record as [`delete`](Self::delete) does, and returns how many it has deleted. It may skip a
    /// record that another transaction has locked. It ends at the first error, also at one of the stream.
    #[doc(hidden)]
    async fn delete_all(&self, records: BoxStream<'_, Result<(LockKey, Self::Version)>>) -> Result<u64> {
        let deletions = records.map_ok(|(key, version)| async move { self.delete(&key, &version).await });
        let deletions = deletions.try_buffer_unordered(DELETIONS_AT_ONCE).boxed();
        deletions.try_fold(0, |sum, is_deleted| std::future::ready(Ok(sum + u64::from(is_deleted)))).await
    }
}

/// Deletes the records of unused locks, once or in the background. The background task ends with the last clone, so
/// keep the value in your store. The compiler warns if you drop it immediately:
///
/// ```compile_fail
/// # #![deny(unused_must_use)]
/// # use dlock_core::backend::record::{Purge, Purger};
/// # fn connect(store: impl Purge, url: &dlock_core::StoreUrl) -> dlock_core::Result<()> {
/// Purger::for_url(store, url)?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default)]
#[must_use = "purging ends when the `Purger` is dropped; keep it in a field of your store"]
pub struct Purger {
    /// Records whose entries have all expired, and since when this client has seen them unchanged.
    abandoned: Arc<Mutex<HashMap<LockKey, (Record, Moment)>>>,
    task: Arc<Mutex<JoinSet<()>>>,
}

const MOST_ABANDONED: usize = 10_000;
const DELETIONS_AT_ONCE: usize = 4;
const LONGEST_PAUSE: Duration = Duration::from_secs(24 * 3_600);

impl Purger {
    // Rule R3.
    /// A record stays at least this long, so that it stops late requests.
    pub const MIN_UNUSED: Duration = Duration::from_secs(3_600);

    /// Reads the parameter `purge_after`. Its unit `M` means months, because no record may be purged after minutes.
    /// Returns `None` if the URL [is read-only](StoreUrl::is_read_only).
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`] unless the value is a duration of at least [`MIN_UNUSED`](Self::MIN_UNUSED).
    pub fn after_of(url: &StoreUrl) -> Result<Option<Duration>> {
        let after = url.duration("purge_after").or_else(|error| {
            let in_months = url.param("purge_after").unwrap_or_default().replace('M', "months");
            parse_duration(&in_months).map(Some).map_err(|_| error)
        })?;
        if after.is_some_and(|after| after < Self::MIN_UNUSED) {
            return Err(Error::invalid_config(
                "the parameter purge_after is too short, because a late request could bring an old token back; use 1h \
                 or more",
            ));
        }
        Ok(after.filter(|_| !url.is_read_only()))
    }

    /// Starts a task that purges within a second, and then four to eight times per `unused_for`, but at least daily.
    /// `store` must not contain the returned value, or the task would never end.
    ///
    /// # Panics
    /// Panics outside a tokio runtime.
    pub fn start(store: impl Purge, prefix: &str, unused_for: Duration) -> Self {
        let this = Self::default();
        let worker = Self { abandoned: this.abandoned.clone(), task: Arc::default() };
        locked(&this.task).spawn(worker.keep_purging(store, prefix.to_owned(), unused_for.max(Self::MIN_UNUSED)));
        this
    }

    /// Calls [`start`](Self::start) for the URL's `prefix`, if the URL has `purge_after`. Keep the result in the store
    /// that you give to the backend, and pass a copy without it as `store`.
    ///
    /// # Errors
    /// The errors of [`after_of`](Self::after_of).
    pub fn for_url(store: impl Purge, url: &StoreUrl) -> Result<Self> {
        let prefix = url.param("prefix").filter(|prefix| !prefix.is_empty()).map(|prefix| format!("{prefix}/"));
        let after = Self::after_of(url)?;
        Ok(after.map_or_else(Self::default, |after| Self::start(store, &prefix.unwrap_or_default(), after)))
    }

    /// Ends the background task.
    pub fn stop(&self) {
        locked(&self.task).abort_all();
    }

    /// Deletes the records under `prefix` that nobody has used for `unused_for` (at least an hour), and returns their
    /// number. A record with an expired entry stays until a later call, at least its TTL later.
    ///
    /// # Cancel safety
    /// Cancel-safe: the records that were not deleted stay for the next call.
    ///
    /// # Errors
    /// Fails if the store does not reply, or if this user may not list or delete records.
    pub async fn purge<S: Purge>(&self, store: &S, prefix: &str, unused_for: Duration) -> Result<u64> {
        let unused_for = unused_for.max(Self::MIN_UNUSED);
        let mut still_abandoned = HashMap::new();
        let unused =
            store.scan_unused(prefix, unused_for).try_filter_map(|(key, Snapshot { record, version, reading, .. })| {
                let mut version =
                    version.filter(|_| reading.is_some_and(|reading| is_over(&record, &reading, unused_for)));
                // An expired lease does not prove a crash, because the store's clock may have jumped (rule C2).
                if let Some(ttl) = record.entries().map(|(entry, _)| entry.ttl()).max().filter(|_| version.is_some()) {
                    let now = store.clock().now();
                    let since = locked(&self.abandoned)
                        .get(&key)
                        .filter(|(seen, _)| *seen == record)
                        .map_or(now, |seen| seen.1);
                    version.take_if(|_| now.since(since) <= ttl + drift(ttl) + store.clock_margin());
                    if version.is_none() && still_abandoned.len() < MOST_ABANDONED {
                        still_abandoned.insert(key.clone(), (record, since));
                    }
                }
                std::future::ready(Ok(version.map(|version| (key, version))))
            });
        let deleted = store.delete_all(unused.boxed()).await?;
        *locked(&self.abandoned) = still_abandoned;
        Ok(deleted)
    }

    async fn keep_purging(self, store: impl Purge, prefix: String, unused_for: Duration) {
        // Random pauses keep clients from purging at the same time.
        let mut pause = Duration::from_millis(rand::random_range(100..1_000));
        loop {
            store.clock().sleep(pause).await;
            pause = (unused_for / 4).min(LONGEST_PAUSE).mul_f64(rand::random_range(0.5..1.0));
            match self.purge(&store, &prefix, unused_for).await {
                Ok(deleted) => tracing::debug!(store = store.name(), deleted, "purged the records of unused locks"),
                Err(error) => {
                    let advice = match error.kind() {
                        ErrorKind::Unauthorized => "purge_after needs the permissions to list and to delete them",
                        _ => "trying again later",
                    };
                    tracing::warn!(
                        store = store.name(),
                        error = %error.chain(),
                        "the records of unused locks stay; {advice}"
                    );
                    if error.is_retryable() {
                        pause = pause.min(Self::MIN_UNUSED / 4);
                    }
                }
            }
        }
    }
}

impl ClockReading {
    /// How long ago the store's wall clock showed `time`, at least.
    pub fn age_of(&self, time: SystemTime) -> Duration {
        let time = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::MAX);
        Duration::from_micros(self.unix_micros).saturating_sub(time)
    }
}

/// Whether all entries have ended long ago, and the store's clock has passed the last token. The first token of a new
/// record comes from that clock (rule F1).
fn is_over(record: &Record, reading: &ClockReading, unused_for: Duration) -> bool {
    record.last_token < reading.unix_micros && record.entries().all(|(_, end)| reading.at > end + unused_for)
}
