//! Locks for programs without an async runtime.
//!
//! A blocking client runs on a thread of its own, which renews its locks whatever the program's threads do. The types
//! have the same methods as the async ones, except for a candidate in the background. For that, call [`Election::run`]
//! in a thread.
//!
//! ```
//! # use dlock_core as dlocks;
//! use dlocks::blocking::Locks;
//! use dlocks::memory::Memory;
//!
//! let locks = Locks::new(Memory::new())?;
//! let guard = locks.lock("invoices/42").acquire()?;
//! println!("adding a line to the invoice, with the fencing token {}", guard.token());
//! drop(guard); // returns when the lock is free
//! assert!(!locks.inspect("invoices/42")?.is_held());
//! # Ok::<(), dlock_core::Error>(())
//! ```

mod all;
mod any;
mod election;
mod job;
mod scope;
mod ticket;

pub use all::{AllGuard, AllLocks};
pub use any::AnyLock;
pub use election::{Changes, Election, Leadership};
pub use job::{Job, JobGuard, SpawnedJob};
pub use scope::{Scope, ScopedGuard};

use crate::api::body::{Fallible, never, on_this_thread};
use crate::client::runtime::{ClientRuntime, runtime_is_gone};
use crate::{
    Capabilities, Config, Error, Finished, Held, HolderId, IntoLock, LockBackend, LockInfo, LostCause, Registry, Result,
};
use futures_core::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use std::fmt;
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::time::Duration;
use tracing::Instrument;

/// Runs a future on the client's runtime, and blocks this thread until it ends. The thread needs no executor, so it may
/// also belong to some other runtime.
fn block_on<T: Send + 'static>(
    runtime: &ClientRuntime,
    future: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    runtime.check()?;
    // The thread of a closed client has ended, but a guard or a second `close` still has a result.
    let Some(_thread) = runtime.keep() else { return block_on(&ClientRuntime::own_thread()?, future) };
    let future = future.in_current_span();
    let (send, mut result) = tokio::sync::oneshot::channel();
    // A blocking channel for each `T` would take long to compile. So this one only closes when the task ends.
    let (running, ended) = std::sync::mpsc::channel::<()>();
    runtime.spawn(async move {
        drop(send.send(AssertUnwindSafe(future).catch_unwind().await));
        drop(running);
    });
    let _ = ended.recv();
    result.try_recv().map_err(|_| runtime_is_gone())?.unwrap_or_else(|panic| resume_unwind(panic))
}

/// The items of a stream, which runs on the client's runtime.
struct Items<T> {
    runtime: ClientRuntime,
    rest: Option<BoxStream<'static, Result<T>>>,
}

impl<T: Send + 'static> Iterator for Items<T> {
    type Item = Result<T>;

    fn next(&mut self) -> Option<Result<T>> {
        match block_on(&self.runtime, self.rest.take()?.into_future().map(Ok)) {
            Ok((next, rest)) => {
                self.rest = next.is_some().then_some(rest);
                next
            }
            Err(error) => Some(Err(error)),
        }
    }
}

/// Waits for the loss of a lock, but no longer than `limit`.
fn wait_until_lost(
    runtime: &ClientRuntime,
    lost: impl Future<Output = LostCause> + Send + 'static,
    limit: Duration,
) -> Result<Option<LostCause>> {
    let clock = crate::Clock::system();
    block_on(runtime, async move { Ok(clock.timeout_at(clock.now() + limit, lost).await) })
}

/// Reports the failure of a release for which no caller waits.
fn log_dropped(released: Result<()>) {
    if let Err(error) = released {
        tracing::debug!(error = %error.chain(), "could not release a dropped guard");
    }
}

/// A client for one store: see [`crate::Locks`]. Clones are cheap and refer to the same client.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Locks(crate::Locks);

impl Locks {
    /// Creates a client with the default settings, for a backend that needs no runtime to be created, such as
    /// [`Memory`](crate::memory::Memory). For other settings, see
    /// [`LocksBuilder::build_blocking`](crate::LocksBuilder::build_blocking).
    ///
    /// # Errors
    /// Fails if the client's thread can't be started.
    pub fn new(backend: impl LockBackend) -> Result<Self> {
        crate::Locks::builder(Arc::new(backend)).build_blocking()
    }

    /// Connects to a store. `dlocks::blocking::connect` is the short form for the built-in stores.
    ///
    /// # Errors
    /// The same errors as [`Registry::connect_with`].
    pub fn connect_with(registry: &Registry, config: &Config) -> Result<Self> {
        let runtime = ClientRuntime::own_thread()?;
        let (registry, config, own) = (registry.clone(), config.clone(), runtime.clone());
        block_on(&runtime, async move { registry.connect_on(Some(own), &config).await }).map(Self)
    }

    /// See [`crate::Locks::lock`].
    pub fn lock(&self, key: impl Into<String>) -> Lock {
        Lock { lock: self.0.lock(key), runtime: self.0.runtime().clone() }
    }

    /// Returns who holds a lock and who waits for it.
    ///
    /// # Errors
    /// The same errors as [`crate::Locks::inspect`].
    pub fn inspect(&self, key: &str) -> Result<LockInfo> {
        let locks = self.0.clone();
        let key = key.to_owned();
        block_on(self.0.runtime(), async move { locks.inspect(&key).await })
    }

    /// See [`crate::Locks::list`].
    pub fn list(&self, prefix: &str) -> impl Iterator<Item = Result<LockInfo>> + Send + use<> {
        Items { runtime: self.0.runtime().clone(), rest: Some(self.0.list(prefix)) }
    }

    /// Takes the lock away from a holder: see [`crate::Locks::break_lock`].
    ///
    /// # Errors
    /// The same errors as [`crate::Locks::inspect`].
    pub fn break_lock(&self, key: &str, holder: &HolderId) -> Result<bool> {
        block_on(self.0.runtime(), self.0.break_lock(key, holder))
    }

    /// Releases all locks, and closes the connections and sessions.
    ///
    /// # Errors
    /// The same errors as [`crate::Locks::close`].
    pub fn close(&self) -> Result<()> {
        block_on(self.0.runtime(), self.0.close())
    }

    /// See [`crate::Locks::capabilities`].
    pub fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    /// The same client, for the async parts of a program.
    ///
    /// If you spawn a candidate or a job through it outside a tokio runtime, the work runs on the client's only thread.
    /// Such work must not block, or the client's locks expire and its calls hang. For blocking work, use
    /// [`Job::spawn`], or [`Election::run`] in a thread.
    pub fn as_async(&self) -> &crate::Locks {
        &self.0
    }
}

impl crate::LocksBuilder {
    /// Creates a [blocking](Locks) client on a thread of its own.
    ///
    /// # Errors
    /// Fails if a setting is invalid, or if the thread can't be started.
    pub fn build_blocking(self) -> Result<Locks> {
        self.own_thread(true).build().map(Locks)
    }
}

/// One key and the settings for locking it: see [`crate::Lock`].
#[derive(Clone, Debug)]
#[must_use = "a `Lock` does nothing until you acquire it"]
pub struct Lock {
    lock: crate::Lock,
    runtime: ClientRuntime,
}

impl Lock {
    /// See [`crate::Lock::shared`].
    pub fn shared(self) -> Self {
        Self { lock: self.lock.shared(), ..self }
    }

    /// See [`crate::Lock::permits`].
    pub fn permits(self, limit: u32) -> Self {
        Self { lock: self.lock.permits(limit), ..self }
    }

    /// See [`crate::Lock::ttl`].
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { lock: self.lock.ttl(ttl), ..self }
    }

    /// See [`crate::Lock::label`].
    pub fn label(self, label: impl Into<String>) -> Self {
        Self { lock: self.lock.label(label), ..self }
    }

    /// See [`crate::Lock::group`].
    pub fn group(self, name: &'static str) -> Self {
        Self { lock: self.lock.group(name), ..self }
    }

    /// See [`crate::Lock::wait_at_most`].
    pub fn wait_at_most(self, limit: Duration) -> Self {
        Self { lock: self.lock.wait_at_most(limit), ..self }
    }

    /// See [`crate::Lock::margin`].
    pub fn margin(self, margin: Duration) -> Self {
        Self { lock: self.lock.margin(margin), ..self }
    }

    /// See [`crate::Lock::max_hold`].
    pub fn max_hold(self, limit: Duration) -> Self {
        Self { lock: self.lock.max_hold(limit), ..self }
    }

    /// See [`crate::Lock::at_least`].
    pub fn at_least(self, time: Duration) -> Self {
        Self { lock: self.lock.at_least(time), ..self }
    }

    /// The TTL that the client requests.
    ///
    /// # Errors
    /// The same errors as [`crate::Lock::requested_ttl`].
    pub fn requested_ttl(&self) -> Result<Duration> {
        self.lock.requested_ttl()
    }

    /// Waits for the lock.
    ///
    /// # Errors
    /// The same errors as [`crate::Lock::acquire`].
    pub fn acquire(&self) -> Result<LockGuard> {
        block_on(&self.runtime, self.lock.acquire()).map(LockGuard::new)
    }

    /// Acquires the lock if it is currently free, and returns `None` otherwise.
    ///
    /// # Errors
    /// The same errors as [`crate::Lock::try_acquire`].
    pub fn try_acquire(&self) -> Result<Option<LockGuard>> {
        Ok(block_on(&self.runtime, self.lock.try_acquire())?.map(LockGuard::new))
    }

    /// Waits for the lock, runs `body`, and releases the lock.
    ///
    /// Nothing can stop `body` if the lock is lost, so it should call [`Held::check`] between its steps.
    ///
    /// # Errors
    /// The same errors as [`acquire`](Self::acquire), and [`LeaseLost`](crate::ErrorKind::LeaseLost) if the lock was
    /// lost before `body` returned.
    pub fn run<T>(&self, body: impl FnOnce(Held) -> T) -> Result<T> {
        self.acquire()?.run(body).unless_lost()
    }

    /// Like [`run`](Self::run), but returns `None` without running `body` if others hold the lock.
    ///
    /// # Errors
    /// The same errors as [`run`](Self::run), except `TimedOut`.
    pub fn try_run<T>(&self, body: impl FnOnce(Held) -> T) -> Result<Option<T>> {
        self.try_acquire()?.map(|guard| guard.run(body).unless_lost()).transpose()
    }

    /// Like [`run`](Self::run), for a body that can fail.
    ///
    /// # Errors
    /// The same errors as [`crate::Lock::run_fallible`].
    pub fn run_fallible<T, E: From<Error>>(&self, body: impl FnOnce(Held) -> Result<T, E>) -> Result<T, E> {
        self.acquire()?.run_fallible(body)
    }

    /// Like [`try_run`](Self::try_run), for a body that can fail.
    ///
    /// # Errors
    /// The same errors as [`crate::Lock::try_run_fallible`].
    pub fn try_run_fallible<T, E: From<Error>>(&self, body: impl FnOnce(Held) -> Result<T, E>) -> Result<Option<T>, E> {
        self.try_acquire()?.map(|guard| guard.run_fallible(body)).transpose()
    }
}

impl IntoLock for Lock {
    fn into_lock(self, _: &crate::Locks) -> crate::Lock {
        self.lock
    }
}

/// Holds a lock: see [`crate::LockGuard`]. Dropping the guard releases the lock, and waits up to `op_timeout` for the
/// store's response.
#[must_use = "dropping the guard releases the lock"]
pub struct LockGuard {
    held: Held,
    /// `None` after the release.
    guard: Option<crate::LockGuard>,
}

impl LockGuard {
    fn new(guard: crate::LockGuard) -> Self {
        Self { held: guard.held(), guard: Some(guard) }
    }

    /// Returns a handle with which other threads can check the lock.
    pub fn held(&self) -> Held {
        self.held.clone()
    }

    /// Waits until the lock is no longer held, but no longer than `limit`. Returns the cause, or `None` if the lock is
    /// still held.
    pub fn wait_until_lost(&self, limit: Duration) -> Option<LostCause> {
        wait_until_lost(self.held.runtime(), self.held.lost(), limit).unwrap_or_else(|_| self.held.lost_cause())
    }

    /// Releases the lock.
    ///
    /// # Errors
    /// The same errors as [`crate::LockGuard::release`].
    pub fn release(mut self) -> Result<()> {
        self.end()
    }

    fn end(&mut self) -> Result<()> {
        self.guard.take().map_or(Ok(()), |guard| block_on(self.held.runtime(), guard.release()))
    }

    /// Runs `body`, and releases the lock. The caller gets the output even if the lock was lost.
    pub fn run<T>(self, body: impl FnOnce(Held) -> T) -> Finished<T> {
        Finished::new(on_this_thread(body, self.held(), never), self.release())
    }

    fn run_fallible<T, E: From<Error>>(self, body: impl FnOnce(Held) -> Result<T, E>) -> Result<T, E> {
        let output = Fallible(vec![self.held()]).judge(on_this_thread(body, self.held(), Result::is_err));
        Finished::new(output, self.release()).flatten()
    }
}

impl Deref for LockGuard {
    type Target = Held;

    fn deref(&self) -> &Held {
        &self.held
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        log_dropped(self.end());
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LockGuard").field(&self.held).finish()
    }
}
