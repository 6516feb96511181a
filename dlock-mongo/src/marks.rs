//! [`Marks`]: limits how often a client marks a document that it does not change.
//!
//! The server repeats concurrent writes of one document in no order, so the marks of many waiters or onlookers would
//! keep the holder from renewing (rule E7). A client earns its marks on a document by changing it. Without marks, it
//! sends a query, which disturbs no write.

use dlock_core::LockKey;
use dlock_core::backend::locked;
use std::collections::HashMap;
use std::sync::Mutex;

/// How many conflicts in a row may leave a mark.
const CONFLICTS: u32 = 3;
/// How many reads may leave a mark before the client's first change. A job reads its note twice before it writes.
const FIRST_READS: u32 = 3;
/// How many reads may leave a mark after a change. While a queue moves quickly, a waiter reads up to 15 times.
const READS: u32 = 16;
/// With more keys than this, the client forgets them all.
const MOST_KEYS: usize = 4_096;

#[derive(Debug, Default)]
pub(crate) struct Marks(Mutex<HashMap<LockKey, Left>>);

/// The marks that are left for one key.
#[derive(Debug)]
struct Left {
    conflicts: u32,
    reads: u32,
}

impl Marks {
    /// Takes the mark for a read, if one is left.
    pub(crate) fn take_for_read(&self, key: &LockKey) -> bool {
        self.with(key, |left| {
            let is_allowed = left.reads > 0 && left.conflicts > 0;
            left.reads = left.reads.saturating_sub(1);
            is_allowed
        })
    }

    pub(crate) fn is_left_for_conflict(&self, key: &LockKey) -> bool {
        locked(&self.0).get(key).is_none_or(|left| left.conflicts > 0)
    }

    pub(crate) fn record_conflict(&self, key: &LockKey) {
        self.with(key, |left| left.conflicts = left.conflicts.saturating_sub(1));
    }

    pub(crate) fn record_change(&self, key: &LockKey) {
        self.with(key, |left| *left = Left { conflicts: CONFLICTS, reads: READS });
    }

    fn with<T>(&self, key: &LockKey, change: impl FnOnce(&mut Left) -> T) -> T {
        let mut keys = locked(&self.0);
        if keys.len() >= MOST_KEYS && !keys.contains_key(key) {
            keys.clear();
        }
        change(keys.entry(key.clone()).or_insert(Left { conflicts: CONFLICTS, reads: FIRST_READS }))
    }
}
