//! [`Purging`]: how the cases of the group `purge` reach the store.

use crate::any_store::{AnyPurge, AnyVersion};
use crate::context::{CaseContext, NOTICED, OrFail, PATIENCE, answered, now, sleep};
use crate::unchecked::{blame, stop};
use dlock_core::backend::record::{Change, Purge, Record, Snapshot, SwapOutcome};
use dlock_core::{ErrorKind, LockKey, Result};
use futures_util::TryStreamExt;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub(super) type Found = BTreeMap<LockKey, Snapshot<AnyVersion>>;

/// A client of a store that implements [`Purge`].
#[derive(Clone)]
pub(super) struct Purging {
    pub(super) store: Arc<dyn Purge<Version = AnyVersion>>,
}

impl From<AnyPurge> for Purging {
    fn from(store: AnyPurge) -> Self {
        Self { store: store.0 }
    }
}

/// The record of a lock that was used long ago.
pub(super) fn idle() -> Record {
    Record { last_token: 7, last_exclusive: 7, ..Record::default() }
}

pub(super) const NO_DELETION: &str =
    "Purge::delete, which fails with Unsupported; use a server that can delete a record by its version";

/// Ends the case as not checked if the server can't delete by version. Such a store never purges, which is safe.
pub(super) fn stop_if_unsupported(deleted: &Result<bool>) {
    if deleted.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unsupported) {
        stop(NO_DELETION);
    }
}

impl Purging {
    /// Connects a new client. Ends the case if the harness offers no [`Purge`].
    pub(super) async fn connect(context: &CaseContext) -> Self {
        context.purging_store(None, PATIENCE).await.or_stop("Purge::scan_unused and Purge::delete").into()
    }

    pub(super) async fn read(&self, key: &LockKey) -> Snapshot<AnyVersion> {
        answered("read", || self.store.read(key, now() + PATIENCE)).or_fail(format!("read of {key}")).await
    }

    pub(super) async fn has(&self, key: &LockKey) -> bool {
        self.read(key).await.version.is_some()
    }

    /// Returns a change that writes `next` over the present record.
    pub(super) async fn change(&self, key: &LockKey, next: &Record) -> Change<AnyVersion> {
        let expected = self.read(key).await.version;
        Change { key: key.clone(), expected, next: next.clone(), granted: Vec::new(), answer_by: now() + PATIENCE }
    }

    /// Writes a record that no other client writes, and returns its version.
    pub(super) async fn write(&self, key: &LockKey, next: &Record) -> AnyVersion {
        loop {
            let change = self.change(key, next).await;
            match self.store.swap(&change).or_fail(format!("swap of {key}")).await {
                SwapOutcome::Written { version: Some(version), .. } => return version,
                SwapOutcome::Written { version: None, .. } => stop("Purge needs idle records, but swap removes them"),
                SwapOutcome::Throttled(_) => sleep(NOTICED).await,
                SwapOutcome::Conflict(_) => panic!("a swap of {key} with the present version was refused"),
            }
        }
    }

    pub(super) async fn scan(&self, prefix: &str, unused_for: Duration) -> Found {
        let all = answered("Purge::scan_unused", || self.store.scan_unused(prefix, unused_for).try_collect());
        let all: Vec<_> = all.or_fail(format!("Purge::scan_unused of {prefix:?} and {unused_for:?}")).await;
        all.into_iter().collect()
    }

    /// Scans until the result has the present version of each of `keys`. A scan may lag, because a stale version
    /// deletes nothing.
    pub(super) async fn scan_until(&self, prefix: &str, unused_for: Duration, keys: &[LockKey]) -> Found {
        let mut wanted = Vec::new();
        for key in keys {
            wanted.push((key, self.read(key).await.version));
        }
        let end = now() + unused_for + PATIENCE;
        loop {
            let is_last = now() >= end;
            let found = self.scan(prefix, unused_for).await;
            let shown = |key| found.get(key).map(|snapshot| &snapshot.version);
            let Some((key, version)) = wanted.iter().find(|(key, version)| shown(*key) != Some(version)) else {
                return found;
            };
            if is_last {
                blame("`Purge::scan_unused`");
                panic!(
                    "nobody has written {key} for {PATIENCE:?}, and its version is {version:?}, but \
                     Purge::scan_unused of {prefix:?} and {unused_for:?} returns {:?} for it",
                    shown(*key)
                );
            }
            sleep(NOTICED).await;
        }
    }

    /// Returns what a purge finds for `key`.
    pub(super) async fn scanned(&self, key: &LockKey) -> (Snapshot<AnyVersion>, AnyVersion) {
        let mut found = self.scan_until(key.as_str(), Duration::ZERO, std::slice::from_ref(key)).await;
        let snapshot = found.remove(key).expect("the scan has the key");
        let version = snapshot.version.clone().unwrap_or_else(|| panic!("the used lock {key} has no record"));
        (snapshot, version)
    }

    pub(super) async fn delete(&self, key: &LockKey, version: &AnyVersion) -> bool {
        let deleted = answered("Purge::delete", || self.store.delete(key, version)).await;
        stop_if_unsupported(&deleted);
        std::future::ready(deleted).or_fail(format!("Purge::delete of {key}")).await
    }

    /// Deletes a record by its present version.
    pub(super) async fn remove(&self, key: &LockKey, version: &AnyVersion) {
        assert!(self.delete(key, version).await, "Purge::delete returned false for the present version of {key}");
        assert!(!self.has(key).await, "Purge::delete returned true, but {key} still has a record");
    }
}
