//! [`Scope`]: one unit of work, whose locks are reentrant and whose deadlocks are found.

use super::announcement::{Announcement, ScopeId};
use super::deadlock::Search;
use super::into_lock::{IntoLock, check_client};
use crate::api::lock::{after_body, until_lost};
use crate::backend::random_id;
use crate::client::machine::timed_out;
use crate::types::mutex::locked;
use crate::{Error, ErrorKind, Held, Lock, LockGuard, Locks, Mode, Moment, Result};
use futures_util::future::{join_all, try_join_all};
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
    /// let inner = scope.acquire(locks.lock("account/7").shared()).await?; // at once
    /// inner.release().await?;
    /// assert!(outer.is_valid());
    /// outer.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn scope(&self) -> Scope {
        Scope(Arc::new(Inner { locks: self.clone(), id: ScopeId(random_id().max(1)), keys: Mutex::default() }))
    }
}

/// One unit of work: see [`Locks::scope`]. Clones refer to the same scope.
///
/// **Its locks are reentrant.** If the scope already holds a lock, it gets that lock again at once, in the same mode or as a reader inside
/// a writer. The second guard has the token and the settings of the first, and the lock is released with the last guard. So the tasks of
/// one scope don't exclude each other.
///
/// **Its deadlocks are found.** If scopes wait for each other in a cycle, also across processes, one of them gets
/// [`ErrorKind::Deadlock`] after about two seconds. It must then drop its guards, so that the others can go on. This covers exclusive
/// and shared locks that scopes with the same prefix hold, but no permits.
///
/// A wait costs no extra request in its first second, or while the scope holds no other lock. After that, the scope holds a shared lock
/// under `dlock-waits/`, and reads the store every second.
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

/// How long a scope waits before it announces its wait, and between two searches for a cycle.
const PATIENCE: Duration = Duration::from_secs(1);

impl Scope {
    /// Waits for a lock, unless the scope already holds it.
    ///
    /// # Cancel safety
    /// Cancel-safe: a dropped future leaves no lock and no queue entry behind.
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
        async move {
            let clock = scope.locks.clock();
            let time_up = lock.0.wait_at_most.map(|limit| clock.now() + limit);
            let (mut lock, mode, turn) = scope.prepare(lock).await?;
            let no_turn = || timed_out(None).during("acquire", scope.locks.0.key(&lock.0.key).ok().as_ref());
            let _turn = match turn.try_lock() {
                Ok(turn) => turn,
                Err(_) => clock.timeout_at(time_up.unwrap_or(Moment::MAX), turn.lock()).await.ok_or_else(no_turn)?,
            };
            if let Some(guard) = scope.reenter(&lock.0.key, mode)? {
                return Ok(guard);
            }
            lock.0.wait_at_most = time_up.map(|time_up| time_up.since(clock.now()));
            let guard = scope.wait(&lock, mode).await?;
            Ok(scope.add(lock.0.key, guard))
        }
    }

    /// Like [`acquire`](Self::acquire), but returns `None` if others hold the lock, or if another call of this scope is requesting it.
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
        async move {
            let (lock, mode, turn) = scope.prepare(lock).await?;
            let turn = turn.try_lock();
            let own = scope.reenter(&lock.0.key, mode)?;
            if own.is_some() || turn.is_err() {
                return Ok(own);
            }
            Ok(lock.try_acquire().await?.map(|guard| scope.add(lock.0.key, guard)))
        }
    }

    /// Acquires a lock, runs `body`, and gives the lock back: see [`Lock::run`].
    ///
    /// # Cancel safety
    /// If the future is dropped, `body` is dropped as well, and the lock is given back in the background.
    ///
    /// # Errors
    /// The same errors as [`acquire`](Self::acquire), and [`LeaseLost`](ErrorKind::LeaseLost) if the lock was lost before `body` finished.
    pub fn run<L, F, Fut, T>(&self, lock: L, body: F) -> impl Future<Output = Result<T>> + use<L, F, Fut, T>
    where
        L: IntoLock,
        F: FnOnce(Held) -> Fut,
        Fut: Future<Output = T>,
    {
        let acquire = self.acquire(lock);
        async move {
            let guard = acquire.await?;
            let output = until_lost(guard.lost(), body, guard.held()).await;
            let output = output.map_err(|cause| Error::lost(cause).during("keep", Some(guard.key())))?;
            after_body(output, guard.release().await)
        }
    }
}

impl Inner {
    /// Checks a lock, and marks it as a lock of this scope.
    async fn prepare(&self, mut lock: Lock) -> Result<(Lock, Mode, Arc<tokio::sync::Mutex<()>>)> {
        check_client(&lock, &self.locks)?;
        self.locks.0.connect().await?;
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

    fn reenter(&self, key: &str, mode: Mode) -> Result<Option<ScopedGuard>> {
        let Some(guard) = locked(&self.keys).get(key).and_then(|of_key| of_key.guard.upgrade()) else {
            return Ok(None);
        };
        guard.check()?;
        let held = guard.claim.shared.queue.settings.mode;
        if held == mode || (held, mode) == (Mode::Exclusive, Mode::Shared) {
            return Ok(Some(ScopedGuard(guard)));
        }
        let message =
            format!("this scope holds the lock as {held}, and can't also get it as {mode}; take it as {mode} first");
        Err(Error::invalid_config(message).during("acquire", Some(guard.key())))
    }

    fn add(&self, key: String, guard: LockGuard) -> ScopedGuard {
        let guard = Arc::new(guard);
        locked(&self.keys).entry(key).or_default().guard = Arc::downgrade(&guard);
        ScopedGuard(guard)
    }

    async fn wait(&self, lock: &Lock, mode: Mode) -> Result<LockGuard> {
        let mut plain = lock.clone();
        // It must not start while this call can still be dropped.
        let at_least = plain.0.at_least.take();
        let mut announced = Vec::new();
        let acquired = tokio::select! {
            biased;
            acquired = plain.acquire() => acquired,
            error = self.watch(lock, mode, &mut announced), if !matches!(mode, Mode::Permit { .. }) => Err(error),
        };
        // An announcement that outlived its wait could become part of a cycle that does not exist.
        join_all(announced.into_iter().map(LockGuard::release)).await;
        acquired.inspect(|guard| guard.start_at_least(at_least))
    }

    /// Resolves if this scope must end a cycle.
    async fn watch(&self, lock: &Lock, mode: Mode, announced: &mut Vec<LockGuard>) -> Error {
        loop {
            self.locks.clock().sleep(PATIENCE).await;
            // Nobody waits for a scope that holds nothing.
            if locked(&self.keys).values().all(|of_key| of_key.guard.strong_count() == 0) {
                continue;
            }
            match Box::pin(self.look(lock, mode, announced)).await {
                Ok(Some(error)) => return error,
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(key = lock.0.key, error = %error.chain(), "could not look for a deadlock; trying again");
                }
            }
        }
    }

    async fn look(&self, lock: &Lock, mode: Mode, announced: &mut Vec<LockGuard>) -> Result<Option<Error>> {
        let key = &lock.0.key;
        if announced.is_empty() || announced.iter().any(|guard| !guard.is_valid()) {
            let mut own = self.locks.lock(self.id.key()).shared();
            // With the same TTL, it shares a session with the wait.
            own.0.ttl = lock.0.ttl;
            own.0.is_open_ended = true;
            let parts = Announcement::labels(self.id, key, mode)
                .into_iter()
                .map(|label| own.clone().label(label).try_acquire());
            *announced = try_join_all(parts).await?.into_iter().collect::<Option<_>>().unwrap_or_default();
        }
        let Some(first) = announced.first() else { return Ok(None) };
        let own = Announcement { scope: self.id, key: key.clone(), mode, id: first.holder() };
        let cycle = Search::new(&self.locks).confirmed_cycle(&own).await?;
        let key = self.locks.0.key(key)?;
        Ok(cycle.map(|cycle| self.locks.0.store.in_context(cycle.error(), "acquire", &key)))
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
}

impl Deref for ScopedGuard {
    type Target = Held;

    fn deref(&self) -> &Held {
        &self.0
    }
}
