//! [`LockedRows`]: the keys whose rows another transaction seems to have locked.
//!
//! Further writes of such a key hardly wait for the row. Otherwise, the retries of one key would occupy the whole pool. While several rows
//! are locked, no write waits, because the first writes of ever new keys would occupy it too.

use dlock_core::{Clock, Moment, locked};
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

/// The client forgets a key that it has not tried to write for this long.
const REMEMBER: Duration = Duration::from_secs(60);

/// If this many keys have failed [`RECENTLY`], a transaction has probably locked a whole range.
const SEVERAL: usize = 4;
const RECENTLY: Duration = Duration::from_secs(5);

/// For each key, the time of its last failure.
#[derive(Debug, Default)]
pub(super) struct LockedRows(Mutex<HashMap<Vec<u8>, Moment>>);

impl LockedRows {
    /// Also forgets the old keys.
    pub(super) fn suspects(&self, key: &[u8]) -> bool {
        let mut keys = locked(&self.0);
        if keys.is_empty() {
            return false;
        }
        let now = Clock::system().now();
        keys.retain(|_, failed| now.since(*failed) < REMEMBER);
        keys.contains_key(key) || keys.values().filter(|failed| now.since(**failed) < RECENTLY).count() >= SEVERAL
    }

    pub(super) fn add(&self, key: &[u8]) {
        locked(&self.0).insert(key.to_owned(), Clock::system().now());
    }

    pub(super) fn remove(&self, key: &[u8]) {
        locked(&self.0).remove(key);
    }
}
