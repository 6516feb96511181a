//! The first free one of several locks, without an async runtime.

use super::{LockGuard, Locks, block_on};
use crate::{Error, Held, IntoLock, Result};
use std::time::Duration;

impl Locks {
    /// See [`crate::Locks::any`].
    pub fn any(&self, locks: impl IntoIterator<Item: IntoLock>) -> AnyLock {
        AnyLock(self.0.any(locks))
    }
}

/// A choice of locks: see [`crate::AnyLock`].
#[derive(Clone, Debug)]
#[must_use = "`AnyLock` does nothing until you acquire it"]
#[non_exhaustive]
pub struct AnyLock(crate::AnyLock);

impl AnyLock {
    /// See [`crate::AnyLock::wait_at_most`].
    pub fn wait_at_most(self, limit: Duration) -> Self {
        Self(self.0.wait_at_most(limit))
    }

    /// Waits for the first free lock.
    ///
    /// # Errors
    /// The same errors as [`crate::AnyLock::acquire`].
    pub fn acquire(&self) -> Result<LockGuard> {
        block_on(self.0.locks.runtime(), self.0.acquire()).map(LockGuard::new)
    }

    /// Takes the first lock that is free now, and returns `None` if there is none.
    ///
    /// # Errors
    /// The same errors as [`crate::AnyLock::try_acquire`].
    pub fn try_acquire(&self) -> Result<Option<LockGuard>> {
        Ok(block_on(self.0.locks.runtime(), self.0.try_acquire())?.map(LockGuard::new))
    }

    /// Waits for one of the locks, runs `body`, and releases the lock.
    ///
    /// # Errors
    /// The same errors as [`Lock::run`](super::Lock::run).
    pub fn run<T>(&self, body: impl FnOnce(Held) -> T) -> Result<T> {
        self.acquire()?.run(body).unless_lost()
    }

    /// Like [`run`](Self::run), for a body that can fail.
    ///
    /// # Errors
    /// The same errors as [`crate::AnyLock::run_fallible`].
    pub fn run_fallible<T, E: From<Error>>(&self, body: impl FnOnce(Held) -> Result<T, E>) -> Result<T, E> {
        self.acquire()?.run_fallible(body)
    }
}
