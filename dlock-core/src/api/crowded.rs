//! Lets the command explain a loss in its own words.

use crate::{LockKey, Locks};

/// Whether the client's writes for this key, which includes the prefix, are losing against those of other clients.
pub fn is_losing_races(locks: &Locks, key: &LockKey) -> bool {
    locks.0.store.is_crowded(key)
}
