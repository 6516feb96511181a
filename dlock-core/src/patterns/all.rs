//! [`AllLocks`]: several locks at once.

use super::all_guard::release;
use super::into_lock::{IntoLock, add_settings, check_client};
use super::scope_wait::wait_inside;
use crate::api::acquire::{MAX_EXPIRED, expired_too_often};
use crate::client::machine::FIRST_ANSWER;
use crate::client::runtime::cooperative;
use crate::client::watchdog::while_polled;
use crate::flow::retry::Stake;
use crate::{AllGuard, AllHeld, Effect, Error, HolderId, Lock, LockGuard, Locks, Mode, Moment, Result};
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::pin::Pin;
use std::time::Duration;

impl Locks {
    /// Returns several locks that are acquired together: all or none. Each is a key, or a [`Lock`] with its mode and
    /// other settings.
    ///
    /// Two such calls never deadlock, because a call waits for a lock only while it holds locks with smaller keys. Free
    /// locks are requested together, which takes only a few requests on Redis and in SQL databases.
    ///
    /// A key that is named twice counts once, with the longer `at_least`, `margin` and TTL, and the shorter `max_hold`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// let accounts = locks.all(["account/7", "account/9"]).acquire().await?;
    /// println!("the token of account 7 is {:?}", accounts.token("account/7"));
    /// accounts.release().await?;
    ///
    /// let mixed = locks.all([locks.lock("prices").shared(), locks.lock("order/3")]);
    /// mixed.run(async |held| println!("{} locks are held", held.iter().count())).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn all(&self, locks: impl IntoIterator<Item: IntoLock>) -> AllLocks {
        let parts = locks.into_iter().map(|lock| lock.into_lock(self)).collect();
        AllLocks { locks: self.clone(), parts, outer: None }
    }
}

/// Several locks that are acquired together: see [`Locks::all`]. Each setting applies to all of them.
#[derive(Clone, Debug)]
#[must_use = "`AllLocks` does nothing until you acquire it"]
#[non_exhaustive]
pub struct AllLocks {
    locks: Locks,
    parts: Vec<Lock>,
    /// See [`AllLocks::inside`].
    outer: Option<Vec<HolderId>>,
}

/// After a wait, a call tries this many of the next locks together, and this many times more after each success.
const GROWTH: usize = 8;

impl AllLocks {
    /// The maximum number of locks in one call.
    pub const MAX_LOCKS: usize = 10_000;

    fn each(mut self, change: impl Fn(Lock) -> Lock) -> Self {
        self.parts = self.parts.into_iter().map(change).collect();
        self
    }

    /// See [`Lock::shared`].
    pub fn shared(self) -> Self {
        self.each(Lock::shared)
    }

    /// See [`Lock::ttl`].
    pub fn ttl(self, ttl: Duration) -> Self {
        self.each(|lock| lock.ttl(ttl))
    }

    /// See [`Lock::label`].
    pub fn label(self, label: impl Into<String>) -> Self {
        let label = label.into();
        self.each(|lock| lock.label(&label))
    }

    /// Limits the wait for all locks together: see [`Lock::wait_at_most`]. If the locks have their own timeouts, the
    /// shortest applies.
    pub fn wait_at_most(self, limit: Duration) -> Self {
        self.each(|lock| lock.wait_at_most(limit))
    }

    /// See [`Lock::margin`].
    pub fn margin(self, margin: Duration) -> Self {
        self.each(|lock| lock.margin(margin))
    }

    /// See [`Lock::max_hold`]. The time counts from when all locks are held.
    pub fn max_hold(self, limit: Duration) -> Self {
        self.each(|lock| lock.max_hold(limit))
    }

    /// For work that runs under `holders` of other processes, as a nested `dlock run` does. If such calls wait for each
    /// other in a cycle, one of them gets [`Deadlock`](crate::ErrorKind::Deadlock).
    #[doc(hidden)]
    pub fn inside(mut self, holders: Vec<HolderId>) -> Self {
        self.outer = Some(holders);
        self
    }

    /// Waits until all locks are held.
    ///
    /// If the future is kept but not polled for a second, the client releases the locks that it has so far. At the next
    /// poll, the call starts again.
    ///
    /// # Cancel safety
    /// Cancel-safe: a dropped future leaves no lock and no queue entry behind. The clean-up runs in the
    /// [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// The same errors as [`Lock::acquire`]. After an error, no lock is held. More than [`MAX_LOCKS`](Self::MAX_LOCKS)
    /// locks, or a lock of another client, are [`InvalidConfig`](crate::ErrorKind::InvalidConfig).
    pub fn acquire(&self) -> impl Future<Output = Result<AllGuard>> + Send + use<> {
        let this = self.clone();
        cooperative(async move {
            let limit = this.parts.iter().filter_map(|lock| lock.0.wait_at_most).min();
            let time_up = limit.map(|limit| this.locks.clock().now() + limit);
            // A limit of zero means one attempt, which has all of `op_timeout`.
            let tried_by = if limit == Some(Duration::ZERO) { Moment::MAX } else { time_up.unwrap_or(Moment::MAX) };
            this.attempt(limit, |attempt| attempt.wait(time_up, tried_by)).await
        })
    }

    /// Acquires all locks if they are free now. Otherwise, holds none and returns `None`. Two calls at the same time
    /// whose locks only overlap may both get `None`.
    ///
    /// # Cancel safety
    /// Cancel-safe: a dropped future leaves no lock behind. The clean-up runs in the
    /// [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// The same errors as [`acquire`](Self::acquire), except `TimedOut`.
    pub fn try_acquire(&self) -> impl Future<Output = Result<Option<AllGuard>>> + Send + use<> {
        let this = self.clone();
        cooperative(async move { this.attempt(None, Attempt::try_once).await })
    }

    /// Waits for all locks, runs `body`, and releases them. If one of them is lost, `body` is dropped.
    ///
    /// # Cancel safety
    /// If the future is dropped, `body` is dropped as well, and the locks are released in the
    /// [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// The same errors as [`Lock::run`].
    pub fn run<F, Fut, T>(&self, body: F) -> impl Future<Output = Result<T>> + use<F, Fut, T>
    where
        F: FnOnce(AllHeld) -> Fut,
        Fut: Future<Output = T>,
    {
        let acquire = self.acquire();
        async move { acquire.await?.run(body).await?.unless_lost() }
    }

    /// Like [`run`](Self::run), but returns `None` without running `body` if others hold one of the locks. For a body
    /// that can fail, use [`try_run_fallible`](Self::try_run_fallible): an error inside the `Option` is easy to
    /// miss.
    ///
    /// # Cancel safety
    /// The same as for [`run`](Self::run).
    ///
    /// # Errors
    /// The same errors as [`run`](Self::run), except `TimedOut`.
    pub fn try_run<F, Fut, T>(&self, body: F) -> impl Future<Output = Result<Option<T>>> + use<F, Fut, T>
    where
        F: FnOnce(AllHeld) -> Fut,
        Fut: Future<Output = T>,
    {
        let acquire = self.try_acquire();
        async move {
            let Some(guard) = acquire.await? else { return Ok(None) };
            guard.run(body).await?.unless_lost().map(Some)
        }
    }

    /// Like [`run`](Self::run), for a body that can fail: see [`Lock::run_fallible`].
    ///
    /// # Cancel safety
    /// The same as for [`run`](Self::run).
    ///
    /// # Errors
    /// The error of `body`, or else one of [`run`](Self::run).
    pub fn run_fallible<F, Fut, T, E>(&self, body: F) -> impl Future<Output = Result<T, E>> + use<F, Fut, T, E>
    where
        F: FnOnce(AllHeld) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let acquire = self.acquire();
        async move { acquire.await?.run_fallible(body).await }
    }

    /// Like [`try_run`](Self::try_run), for a body that can fail: see [`Lock::run_fallible`].
    ///
    /// # Cancel safety
    /// The same as for [`run`](Self::run).
    ///
    /// # Errors
    /// The error of `body`, or else one of [`try_run`](Self::try_run).
    pub fn try_run_fallible<F, Fut, T, E>(
        &self,
        body: F,
    ) -> impl Future<Output = Result<Option<T>, E>> + use<F, Fut, T, E>
    where
        F: FnOnce(AllHeld) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let acquire = self.try_acquire();
        async move {
            let Some(guard) = acquire.await? else { return Ok(None) };
            guard.run_fallible(body).await.map(Some)
        }
    }

    /// Starts again each time the caller has not polled an attempt for a second.
    async fn attempt<T: 'static, F>(
        &self,
        limit: Option<Duration>,
        make: impl Fn(Attempt) -> F + Send + Sync,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        loop {
            if let Some(ended) = while_polled(&self.locks.0.store, make(self.begin(limit).await?)).await {
                return ended;
            }
            tracing::warn!("several locks were released, because their acquire future was not polled for a second");
        }
    }

    /// Checks all settings before the first request, and orders the locks by their keys.
    async fn begin(&self, limit: Option<Duration>) -> Result<Attempt> {
        if self.parts.len() > Self::MAX_LOCKS {
            let message =
                format!("{} locks are too many for one call; use at most {}", self.parts.len(), Self::MAX_LOCKS);
            return Err(Error::invalid_config(message));
        }
        self.locks.0.connect_within(limit).await.inspect_err(|error| {
            if let Some(first) = self.parts.first() {
                first.0.count_error(error);
            }
        })?;
        let mut by_key = BTreeMap::new();
        for lock in &self.parts {
            check_client(lock, &self.locks)?;
            let mode = lock.0.queue_settings()?.mode;
            let key = lock.0.key.as_str();
            let (chosen, chosen_mode) = match by_key.entry(key) {
                Entry::Vacant(first) => {
                    first.insert((lock.clone(), mode));
                    continue;
                }
                Entry::Occupied(chosen) => chosen.into_mut(),
            };
            if !mode.agrees_with(*chosen_mode) {
                let message = format!("the lock {key:?} is named as {chosen_mode} and as {mode}; use one mode");
                return Err(Error::invalid_config(message));
            }
            add_settings(chosen, lock);
            if mode == Mode::Exclusive {
                (chosen.0.mode, *chosen_mode) = (Some(mode), mode);
            }
        }
        let wanted = by_key.into_values().map(|(lock, _)| lock).collect();
        Ok(Attempt { wanted, guards: Vec::new(), outer: self.outer.clone() })
    }
}

/// Awaiting this value is short for [`acquire`](AllLocks::acquire).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
/// let guard = locks.all(["a", "b"]).await?;
/// assert!(locks.lock("a").try_acquire().await?.is_none());
/// guard.release().await?;
/// # Ok(())
/// # }
/// ```
impl IntoFuture for AllLocks {
    type Output = Result<AllGuard>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.acquire())
    }
}

/// Holds the first few of the wanted locks.
struct Attempt {
    wanted: Vec<Lock>,
    outer: Option<Vec<HolderId>>,
    guards: Vec<LockGuard>,
}

impl Attempt {
    async fn wait(mut self, time_up: Option<Moment>, tried_by: Moment) -> Result<AllGuard> {
        self.wanted.iter_mut().for_each(|lock| lock.0.waits_if_busy = true);
        let mut losses = 0;
        // The first lock is requested alone. Calls for the same locks then meet there, and don't take a part each.
        let mut together = 0;
        loop {
            if self.is_complete() {
                let Some(lost) = self.guards.iter().position(|guard| !guard.is_valid()) else {
                    return Ok(self.finish());
                };
                losses += 1;
                self.keep_first(lost).await;
                if losses == MAX_EXPIRED {
                    return self.fail(expired_too_often()).await;
                }
            }
            let sent = self.wanted[0].0.client.store.clock.now();
            match self.try_next(together, tried_by).await {
                Err(error) if !self.waits_after(&error, sent, time_up) => return self.fail(error).await,
                Ok(true) if together > 0 => together = together.saturating_mul(GROWTH),
                _ => {
                    let mut next = self.plain(self.guards.len());
                    next.0.wait_at_most = time_up.map(|time_up| time_up.since(next.0.client.store.clock.now()));
                    match self.wait_for(&next).await {
                        Ok(guard) => self.guards.push(guard),
                        Err(error) => return self.fail(error).await,
                    }
                    together = if together == 0 { usize::MAX } else { GROWTH };
                }
            }
        }
    }

    /// Whether the call waits for the lock whose single attempt has failed. An outage has already had its `op_timeout`,
    /// but one unanswered request is no outage (rule K7).
    fn waits_after(&self, error: &Error, sent: Moment, time_up: Option<Moment>) -> bool {
        let store = &self.wanted[0].0.client.store;
        let now = store.clock.now();
        if !error.may_pass() {
            return store.retry(Stake::Wait, Moment::MAX).outlasts(error);
        }
        match time_up {
            Some(end) if now >= end => false,
            Some(_) if store.settings.wait_through_outages => true,
            _ if error.pause_end().is_some() => true,
            _ => error.is_unanswered(now.since(sent), store.settings.op_timeout),
        }
    }

    async fn wait_for(&self, lock: &Lock) -> Result<LockGuard> {
        let Some(mut holders) = self.outer.clone() else { return lock.acquire().await };
        holders.extend(self.guards.iter().map(|guard| guard.holder()));
        Box::pin(wait_inside(lock, &holders)).await
    }

    async fn try_once(mut self) -> Result<Option<AllGuard>> {
        for together in [1, usize::MAX] {
            match self.try_next(together, Moment::MAX).await {
                Ok(true) => {}
                Ok(false) => {
                    self.keep_first(0).await;
                    return Ok(None);
                }
                Err(error) => return self.fail(error).await,
            }
        }
        match self.guards.iter().find_map(|guard| guard.check().err()) {
            Some(error) => self.fail(error).await,
            None => Ok(Some(self.finish())),
        }
    }

    fn is_complete(&self) -> bool {
        self.guards.len() == self.wanted.len()
    }

    /// A wanted lock without the limits that start when all locks are held.
    fn plain(&self, index: usize) -> Lock {
        let mut lock = self.wanted[index].clone();
        (lock.0.max_hold, lock.0.at_least) = (None, None);
        lock
    }

    /// Tries the next `count` locks together. Keeps those before the first one that others hold, and returns whether it
    /// has kept all.
    ///
    /// After `tried_by`, it goes on only while answers keep coming.
    async fn try_next(&mut self, count: usize, tried_by: Moment) -> Result<bool> {
        let next = self.guards.len()..self.wanted.len().min(self.guards.len().saturating_add(count));
        let is_bulk = next.len() > GROWTH;
        let try_one = |index| {
            let mut lock = self.plain(index);
            lock.0.is_bulk = is_bulk;
            lock.try_acquire()
        };
        let mut tries: FuturesOrdered<_> = next.clone().map(try_one).collect();
        let mut outcome = Ok(true);
        let mut beyond = Vec::new();
        for lock in &self.wanted[next] {
            let store = &lock.0.client.store;
            let answer_by = tried_by.max(store.clock.now() + FIRST_ANSWER);
            let Some(one) = store.clock.timeout_at(answer_by, tries.next()).await.flatten() else {
                let key = lock.0.queue_settings()?.key;
                let error = store.in_context(Error::no_answer(Effect::Unknown), "acquire", &key);
                lock.0.count_error(&error);
                return outcome.and(Err(error));
            };
            match one {
                Ok(Some(guard)) if matches!(outcome, Ok(true)) => self.guards.push(guard),
                Ok(Some(guard)) => beyond.push(guard),
                Ok(None) => outcome = outcome.and(Ok(false)),
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        if outcome.is_ok() {
            // A release that fails continues in the background.
            let _ = release(beyond).await;
        }
        outcome
    }

    async fn keep_first(&mut self, count: usize) {
        let _ = release(self.guards.split_off(count)).await;
    }

    async fn fail<T>(mut self, error: Error) -> Result<T> {
        // During an outage, waiting for the releases would only delay the error.
        if !error.may_pass() {
            self.keep_first(0).await;
        }
        Err(error)
    }

    fn finish(self) -> AllGuard {
        for (lock, guard) in self.wanted.iter().zip(&self.guards) {
            guard.start_max_hold(lock.0.max_hold);
            guard.start_at_least(lock.0.at_least);
        }
        AllGuard::new(self.wanted.into_iter().map(|lock| lock.0.key), self.guards)
    }
}
