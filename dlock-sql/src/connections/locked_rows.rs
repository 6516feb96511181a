//! [`LockedRows`]: the keys whose rows another transaction seems to have locked.
//!
//! Further writes of such a key hardly wait for the row. Otherwise, the retries of one key would occupy the whole pool.

use dlock_core::{Clock, Moment, locked};
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

/// The client forgets a key that it has not tried to write for this long.
const REMEMBER: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct LockedRows(Mutex<HashMap<Vec<u8>, Moment>>);

impl LockedRows {
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        locked(&self.0).get(key).is_some_and(|until| *until > Clock::system().now())
    }

    pub(super) fn add(&self, key: &[u8]) {
        let now = Clock::system().now();
        let mut keys = locked(&self.0);
        keys.retain(|_, until| *until > now);
        keys.insert(key.to_owned(), now + REMEMBER);
    }

    pub(super) fn remove(&self, key: &[u8]) {
        locked(&self.0).remove(key);
    }
}
