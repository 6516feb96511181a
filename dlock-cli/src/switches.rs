//! Finds the switches that moves have left in a store.

use dlocks::StoreUrl;
use dlocks::backend::LockBackend;
use futures_util::StreamExt;
use std::time::Duration;

const KEYS: &str = "dlock-move/";

/// The `token_offset` of the old and of the new store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoredSwitch {
    pub(crate) old: u64,
    pub(crate) new: u64,
}

/// Returns the switches that the store lists within `limit`. The user may lack the right to list them, so errors are
/// ignored.
pub(crate) async fn stored(backend: &dyn LockBackend, limit: Duration) -> Vec<StoredSwitch> {
    let mut found = Vec::new();
    let mut locks = backend.list(KEYS);
    let end = tokio::time::Instant::now() + limit;
    while let Ok(Some(Ok(lock))) = tokio::time::timeout_at(end, locks.next()).await {
        found.extend(parse(lock.key.as_str()));
    }
    found
}

fn parse(key: &str) -> Option<StoredSwitch> {
    let (old, new) = key.strip_prefix(KEYS)?.split_once('-')?;
    Some(StoredSwitch { old: old.parse().ok()?, new: new.parse().ok()? })
}

/// Zero if the URL has no `token_offset`.
pub(crate) fn offset_of(url: &StoreUrl) -> u64 {
    url.param("token_offset").and_then(|offset| offset.trim().parse().ok()).unwrap_or(0)
}
