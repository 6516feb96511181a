//! [`Scope`]: one unit of work, whose locks are reentrant and whose deadlocks are found.

use super::announcement::ScopeId;
use super::into_lock::{IntoLock, check_client};
use super::scope_wait::Wait;
use crate::api::body::{Fallible, HasFailed, end_after_loss, never, until_lost};
use crate::client::machine::timed_out;
use crate::client::runtime::cooperative;
use crate::client::watchdog::while_polled;
use crate::types::mutex::locked;
use crate::{Error, ErrorKind, Finished, Held, HolderId, Lock, LockGuard, LockKey, Locks, Mode, Moment, Result};
use std::collections::HashMap;
use std::ops::Deref;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

impl Locks {
    /// Opens a scope for one unit of work, such as a request. This sends nothing to the store.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// let scope = locks.scope();
    /// let outer = scope.acquire("account/7").await?;
    /// let inner = scope.acquire(locks.lock("account/7").shared()).await?; // immediately
    /// inner.release().await?;
    /// assert!(outer.is_valid());
    /// outer.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn scope(&self) -> Scope {
        Scope(Arc::new(Inner { locks: self.clone(), id: ScopeId::new(self.clock()), keys: Mutex::default() }))
    }
}

/// One unit of work: see [`Locks::scope`]. Clones refer to the same scope.
///
/// **Its locks are reentrant.** If the scope already holds a lock, it gets that lock again immediately, in the same
/// mode or as a reader inside a writer. The second guard has the token and the settings of the first, but its own
/// `at_least` counts too. The lock is released with the last guard. So the tasks of one scope don't exclude each other.
///
/// **Its deadlocks are found.** If scopes wait for each other in a cycle, also across processes, one of them gets
/// [`ErrorKind::Deadlock`] after about two seconds, usually the youngest. It must then drop its guards, so that the
/// others can continue. This covers exclusive and shared locks that scopes with the same prefix hold, but no permits.
///
/// A wait costs no extra request in its first second. After that, the scopes of a client read the lock together, about
/// once a second. If another scope holds it, each waiting scope that already holds a lock announces its wait with a
/// shared lock under `dlock-waits/`. A scope that holds no lock yet lets such a waiter go first, if that waiter is
/// older.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Scope(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    locks: Locks,
    id: ScopeId,
    keys: Mutex<HashMap<String, OfKey>>,
}

#[derive(Debug, Default)]
struct OfKey {
    guard: Weak<LockGuard>,
    /// Locked while a call of the scope requests the lock. Another call would otherwise wait for its own scope.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Scope {
    /// Waits for a lock, unless the scope already holds it. If the future is kept but not polled for a second, the call
    /// leaves the queue, and joins it again at the next poll.
    ///
    /// # Cancel safety
    /// Cancel-safe: a dropped future leaves no lock and no queue entry behind. The clean-up runs in the
    /// [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// The same errors as [`Lock::acquire`], and:
    /// - [`Deadlock`](ErrorKind::Deadlock): the scope is in a cycle, which the message names.
    /// - [`InvalidConfig`](ErrorKind::InvalidConfig): the scope holds the lock as a reader, and wants it as a writer.
    /// - [`LeaseLost`](ErrorKind::LeaseLost): the scope has a guard of this lock, but has lost the lock.
    /// - [`Unsupported`](ErrorKind::Unsupported): the store has no shared locks or no labels.
    pub fn acquire<L: IntoLock>(&self, lock: L) -> impl Future<Output = Result<ScopedGuard>> + Send + use<L> {
        let scope = self.0.clone();
        let lock = lock.into_lock(&scope.locks);
        cooperative(async move {
            let time_up = lock.0.wait_at_most.map(|limit| scope.locks.clock().now() + limit);
            scope.attempt(|| scope.clone().wait(lock.clone(), time_up)).await
        })
    }

    /// Like [`acquire`](Self::acquire), but returns `None` if others hold the lock, or if another call of this scope is
    /// requesting it.
    ///
    /// # Cancel safety
    /// The same as for [`Lock::try_acquire`].
    ///
    /// # Errors
    /// The same errors as [`acquire`](Self::acquire), except `TimedOut`.
    pub fn try_acquire<L: IntoLock>(
        &self,
        lock: L,
    ) -> impl Future<Output = Result<Option<ScopedGuard>>> + Send + use<L> {
        let scope = self.0.clone();
        let lock = lock.into_lock(&scope.locks);
        cooperative(async move { scope.attempt(|| scope.clone().try_once(lock.clone())).await })
    }

    /// Acquires a lock, runs `body`, and gives the lock back: see [`Lock::run`].
    ///
    /// # Cancel safety
    /// If the future is dropped, `body` is dropped as well, and the lock is given back in the
    /// [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// The same errors as [`acquire`](Self::acquire), and [`LeaseLost`](ErrorKind::LeaseLost) if the lock was lost
    /// before `body` finished.
    pub fn run<L, F, Fut, T>(&self, lock: L, body: F) -> impl Future<Output = Result<T>> + use<L, F, Fut, T>
    where
        L: IntoLock,
        F: FnOnce(Held) -> Fut,
        Fut: Future<Output = T>,
    {
        let acquire = self.acquire(lock);
        async move { acquire.await?.run(body, never).await?.unless_lost() }
    }

    /// Like [`run`](Self::run), for a body that can fail: see [`Lock::run_fallible`].
    ///
    /// # Cancel safety
    /// The same as for [`run`](Self::run).
    ///
    /// # Errors
    /// The error of `body`, or else one of [`run`](Self::run).
    pub fn run_fallible<L, F, Fut, T, E>(
        &self,
        lock: L,
        body: F,
    ) -> impl Future<Output = Result<T, E>> + use<L, F, Fut, T, E>
    where
        L: IntoLock,
        F: FnOnce(Held) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let acquire = self.acquire(lock);
        async move {
            let guard = acquire.await?;
            let fallible = guard.fallible();
            guard.run(async |held| fallible.judge(body(held).await), Result::is_err).await?.flatten()
        }
    }
}

impl Inner {
    /// An attempt has the turn for its key, so one that is no longer polled must not keep the scope's other calls
    /// waiting (rule T4).
    async fn attempt<T: 'static, F>(&self, make: impl Fn() -> F + Send + Sync) -> Result<T>
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        loop {
            if let Some(ended) = while_polled(&self.locks.0.store, make()).await {
                return ended;
            }
            tracing::warn!("a call of a scope starts again, because its future was not polled for a second");
        }
    }

    async fn wait(self: Arc<Self>, lock: Lock, time_up: Option<Moment>) -> Result<ScopedGuard> {
        let clock = self.locks.clock();
        let left = || time_up.map(|time_up| time_up.since(clock.now()));
        let (mut lock, mode, turn) = self.prepare(lock, left()).await?;
        let no_turn = || timed_out(None).during("acquire", self.locks.0.key(&lock.0.key).ok().as_ref());
        let _turn = match turn.try_lock() {
            Ok(turn) => turn,
            Err(_) => clock.timeout_at(time_up.unwrap_or(Moment::MAX), turn.lock()).await.ok_or_else(no_turn)?,
        };
        if let Some(guard) = self.reenter(&lock, mode)? {
            return Ok(guard);
        }
        lock.0.wait_at_most = left();
        let holds_a_lock = || self.holds_a_lock();
        let wait = Wait { locks: &self.locks, scope: self.id, lock: &lock, mode, holds_a_lock, is_nested: false };
        let guard = wait.run().await?;
        Ok(self.add(lock.0.key, guard))
    }

    async fn try_once(self: Arc<Self>, lock: Lock) -> Result<Option<ScopedGuard>> {
        let (lock, mode, turn) = self.prepare(lock, None).await?;
        let turn = turn.try_lock();
        let own = self.reenter(&lock, mode)?;
        if own.is_some() || turn.is_err() {
            return Ok(own);
        }
        Ok(lock.try_acquire().await?.map(|guard| self.add(lock.0.key, guard)))
    }

    /// Checks a lock, and marks it as a lock of this scope.
    async fn prepare(
        &self,
        mut lock: Lock,
        limit: Option<Duration>,
    ) -> Result<(Lock, Mode, Arc<tokio::sync::Mutex<()>>)> {
        check_client(&lock, &self.locks)?;
        self.locks.0.connect_within(limit).await.inspect_err(|error| lock.0.count_error(error))?;
        let mode = lock.0.queue_settings()?.mode;
        let capabilities = self.locks.capabilities();
        if !capabilities.shared || !capabilities.shows.label {
            let message =
                "scopes need shared locks and labels, which this store lacks; acquire the lock without a scope";
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        lock.0.label = Some(self.id.mark(&lock.0.label()).into());
        lock.0.owner = self.id.0;
        let mut keys = locked(&self.keys);
        if keys.len() == keys.capacity() {
            keys.retain(|_, of_key| of_key.guard.strong_count() > 0 || Arc::strong_count(&of_key.turn) > 1);
        }
        let turn = keys.entry(lock.0.key.clone()).or_default().turn.clone();
        Ok((lock, mode, turn))
    }

    fn reenter(&self, lock: &Lock, mode: Mode) -> Result<Option<ScopedGuard>> {
        let Some(guard) = locked(&self.keys).get(&lock.0.key).and_then(|of_key| of_key.guard.upgrade()) else {
            return Ok(None);
        };
        guard.check()?;
        check_reentry(guard.key(), guard.mode(), mode)?;
        guard.start_at_least(lock.0.at_least);
        Ok(Some(ScopedGuard(guard)))
    }

    fn add(&self, key: String, guard: LockGuard) -> ScopedGuard {
        let guard = Arc::new(guard);
        locked(&self.keys).entry(key).or_default().guard = Arc::downgrade(&guard);
        ScopedGuard(guard)
    }

    fn holds_a_lock(&self) -> bool {
        locked(&self.keys).values().any(|of_key| of_key.guard.strong_count() > 0)
    }
}

fn check_reentry(key: &LockKey, held: Mode, mode: Mode) -> Result<()> {
    if held == mode || (held, mode) == (Mode::Exclusive, Mode::Shared) {
        return Ok(());
    }
    let message =
        format!("this scope holds the lock as {held}, and can't also get it as {mode}; take it as {mode} first");
    Err(Error::invalid_config(message).during("acquire", Some(key)))
}

impl Lock {
    /// For work that runs under `holders` of other processes, as a nested `dlock run` does: returns the one that holds
    /// this lock. Asking the store tells apart the same key in two stores, however their URLs are written.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// The same errors as [`Locks::inspect`]. [`InvalidConfig`](ErrorKind::InvalidConfig) if that holder's mode does
    /// not cover this one.
    #[doc(hidden)]
    pub async fn held_by_one_of(&self, holders: &[HolderId]) -> Result<Option<HolderId>> {
        if holders.is_empty() {
            return Ok(None);
        }
        let info = Locks(self.0.client.clone()).inspect(&self.0.key).await?;
        let Some(own) = info.holders.into_iter().find(|holder| holders.contains(&holder.id)) else { return Ok(None) };
        let wanted = self.0.queue_settings()?;
        check_reentry(&wanted.key, own.mode.unwrap_or(Mode::Exclusive), wanted.mode).map(|()| Some(own.id))
    }
}

/// One use of a lock within a [`Scope`]. The lock is released when its last guard is released or dropped.
#[derive(Debug)]
#[must_use = "dropping the last guard releases the lock"]
#[non_exhaustive]
pub struct ScopedGuard(Arc<LockGuard>);

impl ScopedGuard {
    /// Returns a handle with which other tasks can check the lock.
    pub fn held(&self) -> Held {
        self.0.held()
    }

    /// Gives this use back, and releases the lock if it was the last one.
    ///
    /// # Cancel safety
    /// The same as for [`LockGuard::release`].
    ///
    /// # Errors
    /// The same errors as [`LockGuard::release`].
    pub fn release(self) -> impl Future<Output = Result<()>> + Send + use<> {
        let checked = self.check();
        let release = Arc::into_inner(self.0).map(LockGuard::release);
        async move {
            match release {
                Some(release) => release.await,
                None => checked,
            }
        }
    }

    #[allow(clippy::future_not_send, reason = "it is `Send` if the body is")]
    async fn run<Fut: Future>(
        self,
        body: impl FnOnce(Held) -> Fut,
        has_failed: HasFailed<Fut::Output>,
    ) -> Result<Finished<Fut::Output>> {
        match until_lost(self.lost(), body, self.held(), has_failed).await {
            Ok(output) => Ok(Finished::caught(output, self.release().await)),
            Err(cause) => Err(end_after_loss(self.loss(cause), self.release()).await),
        }
    }

    /// The failure of an inner use does not decide about the outer one, which may handle it.
    pub(crate) fn fallible(&self) -> Fallible {
        Fallible((Arc::strong_count(&self.0) == 1).then(|| self.held()).into_iter().collect())
    }
}

impl Deref for ScopedGuard {
    type Target = Held;

    fn deref(&self) -> &Held {
        &self.0
    }
}
