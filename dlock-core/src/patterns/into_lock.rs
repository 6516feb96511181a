//! [`IntoLock`]: a key, or a lock with its settings.

use crate::{Error, Lock, Locks, Result};
use std::sync::Arc;

/// A key, or a [`Lock`] with its settings. A key stands for an exclusive lock with the client's defaults.
pub trait IntoLock {
    /// Returns the lock. `locks` is the client for a key.
    fn into_lock(self, locks: &Locks) -> Lock;
}

impl IntoLock for Lock {
    fn into_lock(self, _: &Locks) -> Lock {
        self
    }
}

impl IntoLock for &str {
    fn into_lock(self, locks: &Locks) -> Lock {
        locks.lock(self)
    }
}

impl IntoLock for String {
    fn into_lock(self, locks: &Locks) -> Lock {
        locks.lock(self)
    }
}

impl<T: IntoLock + Clone> IntoLock for &T {
    fn into_lock(self, locks: &Locks) -> Lock {
        self.clone().into_lock(locks)
    }
}

/// Fails if the lock was made by another client, whose keys may mean other locks.
pub(crate) fn check_client(lock: &Lock, locks: &Locks) -> Result<()> {
    if Arc::ptr_eq(&lock.0.client, &locks.0) {
        return Ok(());
    }
    Err(Error::invalid_config(format!(
        "the lock {:?} belongs to another client; make all locks with one client",
        lock.0.key
    )))
}

/// Gives `lock` the stricter of its own settings and those of `other`, because one call has named their key twice.
pub(super) fn add_settings(lock: &mut Lock, other: &Lock) {
    let default_ttl = lock.0.client.store.settings.ttl;
    let (own, other) = (&mut lock.0, &other.0);
    own.at_least = own.at_least.max(other.at_least);
    own.max_hold = own.max_hold.into_iter().chain(other.max_hold).min();
    own.margin = own.margin.max(other.margin);
    // Each margin suits its own TTL, and so also the longer one.
    own.ttl = match (own.ttl, other.ttl) {
        // The default must not become the lock's own TTL, which the client would not cut to the store's limit.
        (Some(ttl), None) | (None, Some(ttl)) if ttl <= default_ttl => None,
        _ => own.ttl.max(other.ttl),
    };
    own.label = own.label.take().or_else(|| other.label.clone());
    own.group = own.group.or(other.group);
}
