//! [`LockedRows`]: the keys whose rows another transaction seems to have locked.
//!
//! Further writes of such a key hardly wait for the row. Otherwise, the retries of one key would occupy the whole pool.
//! While several rows are locked, no write waits, because the first writes of ever new keys would occupy it too.

use dlock_core::Moment;
use dlock_core::backend::locked;
use lru::LruCache;
use std::sync::Mutex;
use std::time::Duration;

/// The client forgets a key that it has not tried to write for this long.
const REMEMBER: Duration = Duration::from_secs(60);

/// If this many keys have failed [`RECENTLY`], a transaction has probably locked a whole range.
const SEVERAL: usize = 4;
const RECENTLY: Duration = Duration::from_secs(5);

/// For each key, the time of its last failure, newest first. A locked range can fail thousands of keys, so no write
/// goes through them all.
#[derive(Debug)]
pub(super) struct LockedRows(Mutex<LruCache<Vec<u8>, Moment>>);

impl LockedRows {
    pub(super) fn new() -> Self {
        Self(Mutex::new(LruCache::unbounded()))
    }

    /// Also forgets the old keys.
    pub(super) fn suspects(&self, key: &[u8], now: Moment) -> bool {
        let mut keys = locked(&self.0);
        while keys.peek_lru().is_some_and(|(_, failed)| now.since(*failed) >= REMEMBER) {
            keys.pop_lru();
        }
        keys.contains(key) || keys.iter().nth(SEVERAL - 1).is_some_and(|(_, failed)| now.since(*failed) < RECENTLY)
    }

    pub(super) fn add(&self, key: &[u8], now: Moment) {
        locked(&self.0).put(key.to_owned(), now);
    }

    pub(super) fn remove(&self, key: &[u8]) {
        locked(&self.0).pop(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_keys_are_suspected_only_after_several_recent_failures() {
        let at = |seconds| Moment::MIN + Duration::from_secs(seconds);
        let rows = LockedRows::new();
        for key in [b"a", b"b", b"c", b"c"] {
            rows.add(key, at(0));
        }
        assert!(rows.suspects(b"a", at(1)) && !rows.suspects(b"other", at(1)));
        rows.add(b"d", at(2));
        assert!(rows.suspects(b"other", at(4)) && !rows.suspects(b"other", at(5)));
        rows.add(b"a", at(30));
        assert_eq!([b"a", b"b", b"d"].map(|key| rows.suspects(key, at(60))), [true, false, true]);
        rows.remove(b"a");
        assert!(!rows.suspects(b"a", at(60)));
    }
}
