//! Several locks at once, without an async runtime.

use super::{Locks, block_on, log_dropped, wait_until_lost};
use crate::api::body::{never, on_this_thread};
use crate::client::runtime::ClientRuntime;
use crate::{AllHeld, Error, Finished, IntoLock, LostCause, Result};
use std::ops::Deref;
use std::time::Duration;

impl Locks {
    /// See [`crate::Locks::all`].
    pub fn all(&self, locks: impl IntoIterator<Item: IntoLock>) -> AllLocks {
        AllLocks { all: self.0.all(locks), runtime: self.0.runtime().clone() }
    }
}

/// Several locks that are acquired together: see [`crate::AllLocks`].
#[derive(Clone, Debug)]
#[must_use = "`AllLocks` does nothing until you acquire it"]
#[non_exhaustive]
pub struct AllLocks {
    all: crate::AllLocks,
    runtime: ClientRuntime,
}

impl AllLocks {
    /// See [`crate::AllLocks::shared`].
    pub fn shared(self) -> Self {
        Self { all: self.all.shared(), ..self }
    }

    /// See [`crate::AllLocks::ttl`].
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { all: self.all.ttl(ttl), ..self }
    }

    /// See [`crate::AllLocks::label`].
    pub fn label(self, label: impl Into<String>) -> Self {
        Self { all: self.all.label(label), ..self }
    }

    /// See [`crate::AllLocks::wait_at_most`].
    pub fn wait_at_most(self, limit: Duration) -> Self {
        Self { all: self.all.wait_at_most(limit), ..self }
    }

    /// See [`crate::AllLocks::margin`].
    pub fn margin(self, margin: Duration) -> Self {
        Self { all: self.all.margin(margin), ..self }
    }

    /// See [`crate::AllLocks::max_hold`].
    pub fn max_hold(self, limit: Duration) -> Self {
        Self { all: self.all.max_hold(limit), ..self }
    }

    /// Waits until all locks are held.
    ///
    /// # Errors
    /// The same errors as [`crate::AllLocks::acquire`].
    pub fn acquire(&self) -> Result<AllGuard> {
        block_on(&self.runtime, self.all.acquire()).map(|guard| self.guard(guard))
    }

    /// Acquires all locks if they are free now, and returns `None` otherwise.
    ///
    /// # Errors
    /// The same errors as [`crate::AllLocks::try_acquire`].
    pub fn try_acquire(&self) -> Result<Option<AllGuard>> {
        Ok(block_on(&self.runtime, self.all.try_acquire())?.map(|guard| self.guard(guard)))
    }

    /// Waits for all locks, runs `body`, and releases them. `body` should call [`AllHeld::check`] between its steps.
    ///
    /// # Errors
    /// The same errors as [`crate::AllLocks::run`].
    pub fn run<T>(&self, body: impl FnOnce(AllHeld) -> T) -> Result<T> {
        self.acquire()?.run(body).unless_lost()
    }

    /// Like [`run`](Self::run), but returns `None` without running `body` if others hold one of the locks.
    ///
    /// # Errors
    /// The same errors as [`crate::AllLocks::try_run`].
    pub fn try_run<T>(&self, body: impl FnOnce(AllHeld) -> T) -> Result<Option<T>> {
        self.try_acquire()?.map(|guard| guard.run(body).unless_lost()).transpose()
    }

    /// Like [`run`](Self::run), for a body that can fail.
    ///
    /// # Errors
    /// The same errors as [`crate::AllLocks::run_fallible`].
    pub fn run_fallible<T, E: From<Error>>(&self, body: impl FnOnce(AllHeld) -> Result<T, E>) -> Result<T, E> {
        self.acquire()?.run_fallible(body)
    }

    /// Like [`try_run`](Self::try_run), for a body that can fail.
    ///
    /// # Errors
    /// The same errors as [`crate::AllLocks::try_run_fallible`].
    pub fn try_run_fallible<T, E: From<Error>>(
        &self,
        body: impl FnOnce(AllHeld) -> Result<T, E>,
    ) -> Result<Option<T>, E> {
        self.try_acquire()?.map(|guard| guard.run_fallible(body)).transpose()
    }

    fn guard(&self, guard: crate::AllGuard) -> AllGuard {
        AllGuard { held: guard.held(), guard: Some(guard), runtime: self.runtime.clone() }
    }
}

/// Holds several locks: see [`crate::AllGuard`]. Dropping the guard releases them, and waits for the store's response.
#[derive(Debug)]
#[must_use = "dropping the guard releases the locks"]
#[non_exhaustive]
pub struct AllGuard {
    held: AllHeld,
    /// `None` after the release.
    guard: Option<crate::AllGuard>,
    runtime: ClientRuntime,
}

impl AllGuard {
    /// Returns a handle with which other threads can check the locks.
    pub fn held(&self) -> AllHeld {
        self.held.clone()
    }

    /// Waits until one lock is no longer held, but no longer than `limit`. Returns the cause, or `None` if all are
    /// still held.
    pub fn wait_until_lost(&self, limit: Duration) -> Option<LostCause> {
        let known = |_| self.held.iter().find_map(|(_, held)| held.lost_cause());
        wait_until_lost(&self.runtime, self.held.lost(), limit).unwrap_or_else(known)
    }

    /// Releases all locks.
    ///
    /// # Errors
    /// The same errors as [`crate::AllGuard::release`].
    pub fn release(mut self) -> Result<()> {
        self.end()
    }

    fn end(&mut self) -> Result<()> {
        self.guard.take().map_or(Ok(()), |guard| block_on(&self.runtime, guard.release()))
    }

    /// Runs `body`, and releases the locks. The caller gets the output even if a lock was lost.
    pub fn run<T>(self, body: impl FnOnce(AllHeld) -> T) -> Finished<T> {
        Finished::new(on_this_thread(body, self.held(), never), self.release())
    }

    fn run_fallible<T, E: From<Error>>(self, body: impl FnOnce(AllHeld) -> Result<T, E>) -> Result<T, E> {
        let output = self.fallible().judge(on_this_thread(body, self.held(), Result::is_err));
        Finished::new(output, self.release()).flatten()
    }
}

impl Deref for AllGuard {
    type Target = AllHeld;

    fn deref(&self) -> &AllHeld {
        &self.held
    }
}

impl Drop for AllGuard {
    fn drop(&mut self) {
        log_dropped(self.end());
    }
}
