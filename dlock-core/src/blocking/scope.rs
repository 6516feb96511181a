//! Scopes without an async runtime.

use super::{Locks, block_on, log_dropped};
use crate::api::body::{never, on_this_thread};
use crate::{Deadlock, Error, Finished, Held, IntoLock, Result};
use std::ops::Deref;

impl Locks {
    /// See [`crate::Locks::scope`].
    pub fn scope(&self) -> Scope {
        Scope { scope: self.0.scope(), locks: self.0.clone() }
    }

    /// Returns the cycles of scopes.
    ///
    /// # Errors
    /// The same errors as [`crate::Locks::deadlocks`].
    pub fn deadlocks(&self) -> Result<Vec<Deadlock>> {
        let locks = self.0.clone();
        block_on(self.0.runtime(), async move { locks.deadlocks().await })
    }
}

/// One unit of work, whose locks are reentrant and whose deadlocks are found: see [`crate::Scope`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Scope {
    scope: crate::Scope,
    locks: crate::Locks,
}

impl Scope {
    /// Waits for a lock, unless the scope already holds it.
    ///
    /// # Errors
    /// The same errors as [`crate::Scope::acquire`].
    pub fn acquire(&self, lock: impl IntoLock) -> Result<ScopedGuard> {
        block_on(self.locks.runtime(), self.scope.acquire(lock.into_lock(&self.locks))).map(ScopedGuard::new)
    }

    /// Like [`acquire`](Self::acquire), but returns `None` if others hold the lock.
    ///
    /// # Errors
    /// The same errors as [`crate::Scope::try_acquire`].
    pub fn try_acquire(&self, lock: impl IntoLock) -> Result<Option<ScopedGuard>> {
        Ok(block_on(self.locks.runtime(), self.scope.try_acquire(lock.into_lock(&self.locks)))?.map(ScopedGuard::new))
    }

    /// Acquires a lock, runs `body`, and gives the lock back. `body` should call [`Held::check`] between its steps.
    ///
    /// # Errors
    /// The same errors as [`crate::Scope::run`].
    pub fn run<T>(&self, lock: impl IntoLock, body: impl FnOnce(Held) -> T) -> Result<T> {
        let guard = self.acquire(lock)?;
        Finished::new(on_this_thread(body, guard.held(), never), guard.release()).unless_lost()
    }

    /// Like [`run`](Self::run), for a body that can fail.
    ///
    /// # Errors
    /// The same errors as [`crate::Scope::run_fallible`].
    pub fn run_fallible<T, E: From<Error>>(
        &self,
        lock: impl IntoLock,
        body: impl FnOnce(Held) -> Result<T, E>,
    ) -> Result<T, E> {
        let guard = block_on(self.locks.runtime(), self.scope.acquire(lock.into_lock(&self.locks)))?;
        let fallible = guard.fallible();
        let guard = ScopedGuard::new(guard);
        Finished::new(fallible.judge(on_this_thread(body, guard.held(), Result::is_err)), guard.release()).flatten()
    }
}

/// One use of a lock within a [`Scope`]. Dropping the last guard releases the lock, and waits for the store's response.
#[derive(Debug)]
#[must_use = "dropping the last guard releases the lock"]
#[non_exhaustive]
pub struct ScopedGuard {
    held: Held,
    /// `None` after the release.
    guard: Option<crate::ScopedGuard>,
}

impl ScopedGuard {
    fn new(guard: crate::ScopedGuard) -> Self {
        Self { held: guard.held(), guard: Some(guard) }
    }

    /// Returns a handle with which other threads can check the lock.
    pub fn held(&self) -> Held {
        self.held.clone()
    }

    /// Gives this use back, and releases the lock if it was the last one.
    ///
    /// # Errors
    /// The same errors as [`crate::ScopedGuard::release`].
    pub fn release(mut self) -> Result<()> {
        self.end()
    }

    fn end(&mut self) -> Result<()> {
        self.guard.take().map_or(Ok(()), |guard| block_on(self.held.runtime(), guard.release()))
    }
}

impl Deref for ScopedGuard {
    type Target = Held;

    fn deref(&self) -> &Held {
        &self.held
    }
}

impl Drop for ScopedGuard {
    fn drop(&mut self) {
        log_dropped(self.end());
    }
}
