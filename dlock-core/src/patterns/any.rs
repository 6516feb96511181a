//! [`AnyLock`]: the first free one of several locks.

use super::into_lock::{IntoLock, add_settings, check_client};
use crate::api::acquire::wait_for_cleanup;
use crate::backend::listing::{LIMITED_GROUP, in_groups};
use crate::client::cleanups::Selection;
use crate::client::machine::{FIRST_ANSWER, GRACE};
use crate::client::runtime::cooperative;
use crate::client::watchdog::while_polled;
use crate::flow::retry::Stake;
use crate::{Error, ErrorKind, Held, Lock, LockGuard, LockKey, Locks, Mode, Moment, Result, Standing};
use futures_util::StreamExt;
use futures_util::future::{join_all, select_all};
use futures_util::stream::FuturesUnordered;
use std::pin::Pin;
use std::time::Duration;

/// A call tries this many locks one by one, because a pool with room usually has a free lock among them.
const TRIED_FIRST: usize = 3;
/// The call then reads groups of these sizes, and tries only the locks that may be free. The groups grow, because the
/// reads beyond the first free lock are wasted.
const READ_TOGETHER: [usize; 3] = [4, 12, AnyLock::MAX_LOCKS];

impl Locks {
    /// Returns a choice of locks, of which a call takes the first free one. Each is a key, or a [`Lock`] with its
    /// settings. [`Held::name`] says which one the call got. A lock that is named twice has the stricter settings,
    /// as in [`all`](Self::all).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// let gpus = locks.any(["gpu/0", "gpu/1"]);
    /// let first = gpus.acquire().await?;
    /// let second = gpus.acquire().await?;
    /// assert_eq!((first.name(), second.name()), ("gpu/0", "gpu/1"));
    /// assert!(gpus.try_acquire().await?.is_none());
    /// # Ok(())
    /// # }
    /// ```
    pub fn any(&self, locks: impl IntoIterator<Item: IntoLock>) -> AnyLock {
        let named: Vec<_> = locks.into_iter().map(|lock| lock.into_lock(self)).collect();
        let mut choices = named.clone();
        // A call with more locks is refused.
        for choice in choices.iter_mut().take(AnyLock::MAX_LOCKS) {
            let (key, mode) = (choice.0.key.clone(), choice.0.mode);
            let same = named.iter().filter(|other| other.0.key == key && other.0.mode == mode);
            same.for_each(|other| add_settings(choice, other));
        }
        AnyLock { locks: self.clone(), choices }
    }
}

/// A choice of locks: see [`Locks::any`].
#[derive(Clone, Debug)]
#[must_use = "`AnyLock` does nothing until you acquire it"]
#[non_exhaustive]
pub struct AnyLock {
    pub(crate) locks: Locks,
    choices: Vec<Lock>,
}

impl AnyLock {
    /// The maximum number of locks in one call. A waiting call has a queue entry for each.
    pub const MAX_LOCKS: usize = 256;

    /// See [`Lock::wait_at_most`]. If the locks have their own timeouts, the shortest applies.
    pub fn wait_at_most(mut self, limit: Duration) -> Self {
        self.choices = self.choices.into_iter().map(|lock| lock.wait_at_most(limit)).collect();
        self
    }

    /// Tries the locks in their order. If all are held, waits in all their queues, takes the first grant, and leaves
    /// the others. The guard's [`release`](LockGuard::release) returns only when the call has left those queues, or
    /// `op_timeout` after the grant.
    ///
    /// # Cancel safety
    /// Cancel-safe: a dropped future leaves no lock and no queue entry behind. The clean-up runs in the
    /// [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// The same errors as [`Lock::acquire`]. No locks, more than [`MAX_LOCKS`](Self::MAX_LOCKS), or a lock of another
    /// client are [`InvalidConfig`](ErrorKind::InvalidConfig).
    pub fn acquire(&self) -> impl Future<Output = Result<LockGuard>> + Send + use<> {
        let this = self.clone();
        async move {
            let clock = this.locks.clock();
            let asked = clock.now();
            let limit = this.choices.iter().filter_map(|lock| lock.0.wait_at_most).min();
            if limit.is_some_and(|limit| limit.is_zero()) {
                return this.try_acquire().await?.ok_or_else(|| this.timed_out());
            }
            // Waiting for all at once would take every free lock for a moment, and others would find none.
            let tried_by = limit.map_or(Moment::MAX, |limit| asked + (limit / 2).max(FIRST_ANSWER));
            let mut first_pass = this.clone();
            first_pass.choices.iter_mut().for_each(|lock| lock.0.waits_if_busy = true);
            let first_error = match clock.timeout_at(tried_by, first_pass.try_acquire()).await {
                Some(Ok(Some(guard))) => return Ok(guard),
                Some(Err(error)) if !this.locks.0.store.retry(Stake::Wait, Moment::MAX).outlasts(&error) => {
                    return Err(error);
                }
                tried => tried.and_then(Result::err),
            };
            // A limit of zero would mean one attempt, whose refusal could overtake a grant.
            let left = limit.map(|limit| (asked + limit).since(clock.now()).max(Duration::from_millis(1)));
            let waits = this.choices.iter().cloned().map(|mut lock| {
                lock.0.wait_at_most = left;
                lock.acquire()
            });
            let (acquired, _, others) = select_all(waits).await;
            let withdrawals = this.locks.0.store.cleanups.select_later();
            drop(others);
            let error = match acquired {
                Ok(guard) => {
                    // The caller's work need not wait for the withdrawals.
                    if let Some(left) = this.left_queues(withdrawals, Moment::MAX) {
                        guard.leave_other_queues(left);
                    }
                    return Ok(guard);
                }
                Err(error) => error,
            };
            // The other waits have the same timeout, so some have begun their withdrawals themselves.
            let time_up = limit.map_or(Moment::MAX, |limit| asked + limit).min(clock.now());
            if let Some(left) = this.left_queues(Selection::ALL, time_up + GRACE) {
                left.await;
            }
            // A pause lasts longer for a longer TTL, so it may still keep the call from a lock that nobody holds.
            if let Some(paused) = first_error.filter(|error| error.pause_end() > Some(clock.now()))
                && error.kind() == ErrorKind::TimedOut
            {
                return Err(paused);
            }
            Err(match error.lock_info().cloned() {
                Some(info) if error.kind() == ErrorKind::TimedOut && !error.is_crowded() => {
                    this.timed_out().with_lock_info(info).with_source(error)
                }
                _ => error,
            })
        }
    }

    /// Takes the first lock that is free now, and returns `None` if there is none.
    ///
    /// The call first checks each lock without waiting, which takes a few round trips even for many locks. Only if all
    /// are busy does it wait for its own client's unfinished releases of them, for `op_timeout` at most. It then takes
    /// the first lock that such a release frees.
    ///
    /// # Cancel safety
    /// Cancel-safe: a dropped future leaves no lock behind. The clean-up runs in the
    /// [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// The same errors as [`acquire`](Self::acquire), except `TimedOut`. If the request for one lock fails, the later
    /// ones are not tried.
    pub fn try_acquire(&self) -> impl Future<Output = Result<Option<LockGuard>>> + Send + use<> {
        let this = self.clone();
        cooperative(async move {
            loop {
                if let Some(tried) = while_polled(&this.locks.0.store, this.clone().try_each()).await {
                    return tried;
                }
            }
        })
    }

    /// Waits for one of the locks, runs `body`, and releases the lock.
    ///
    /// # Cancel safety
    /// The same as for [`Lock::run`].
    ///
    /// # Errors
    /// The same errors as [`Lock::run`].
    pub fn run<F, Fut, T>(&self, body: F) -> impl Future<Output = Result<T>> + use<F, Fut, T>
    where
        F: FnOnce(Held) -> Fut,
        Fut: Future<Output = T>,
    {
        let acquire = self.acquire();
        async move { acquire.await?.run(body).await?.unless_lost() }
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
        F: FnOnce(Held) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let acquire = self.acquire();
        async move { acquire.await?.run_fallible(body).await }
    }

    async fn try_each(self) -> Result<Option<LockGuard>> {
        let count = self.choices.len();
        if !(1..=Self::MAX_LOCKS).contains(&count) {
            return Err(Error::invalid_config(format!(
                "can't choose among {count} locks; name 1 to {}",
                Self::MAX_LOCKS
            )));
        }
        self.choices.iter().try_for_each(|lock| check_client(lock, &self.locks))?;
        self.locks.0.connect().await.inspect_err(|error| self.choices[0].0.count_error(error))?;
        self.choices.iter().try_for_each(|lock| lock.requested_ttl().map(drop))?;
        let mut in_cleanup = Vec::new();
        let (first, mut rest) = self.choices.split_at(count.min(TRIED_FIRST));
        if let Some(guard) = self.try_in_order(first.iter().collect(), &mut in_cleanup).await? {
            return Ok(Some(guard));
        }
        for size in READ_TOGETHER {
            let group;
            (group, rest) = rest.split_at(size.min(rest.len()));
            let candidates = self.without_busy(group).await;
            if let Some(guard) = self.try_in_order(candidates, &mut in_cleanup).await? {
                return Ok(Some(guard));
            }
        }
        self.try_after_cleanups(&in_cleanup).await
    }

    /// Adds the busy locks that the client is releasing to `in_cleanup`.
    async fn try_in_order(
        &self,
        choices: Vec<&Lock>,
        in_cleanup: &mut Vec<(LockKey, Lock)>,
    ) -> Result<Option<LockGuard>> {
        let cleanups = &self.locks.0.store.cleanups;
        for choice in choices {
            let key = self.locks.0.key(&choice.0.key)?;
            let mut lock = choice.clone();
            lock.0.waits_if_busy = true;
            // The cleanup may end before the response arrives.
            let was_cleaning = cleanups.is_pending(&key);
            if let Some(guard) = lock.try_acquire().await? {
                return Ok(Some(guard));
            }
            if !choice.0.waits_if_busy && (was_cleaning || cleanups.is_pending(&key)) {
                in_cleanup.push((key, lock));
            }
        }
        Ok(None)
    }

    /// Reads the locks together, and leaves out the busy ones.
    async fn without_busy<'a>(&self, group: &'a [Lock]) -> Vec<&'a Lock> {
        // A read would save nothing.
        if group.len() <= 1 {
            return group.iter().collect();
        }
        let reads: Vec<_> = group.iter().map(|lock| self.is_seen_busy(lock)).collect();
        let is_busy: Vec<_> = in_groups(reads.into_iter(), LIMITED_GROUP).collect().await;
        group.iter().zip(is_busy).filter(|(_, is_busy)| !is_busy).map(|(lock, _)| lock).collect()
    }

    /// Whether a read shows that a try would find the lock busy. In any doubt, the lock gets its try, which also
    /// reports the errors.
    async fn is_seen_busy(&self, lock: &Lock) -> bool {
        let store = &self.locks.0.store;
        let (Ok(key), Some(mode)) = (self.locks.0.key(&lock.0.key), lock.0.mode) else { return false };
        if store.cleanups.is_pending(&key) {
            return false;
        }
        // A key that hangs must not hide the free locks of its group for long.
        let answer_by = store.clock.now() + store.settings.op_timeout / 5;
        let Some(Ok(info)) = store.clock.timeout_at(answer_by, self.locks.inspect(&lock.0.key)).await else {
            return false;
        };
        let holders = info.holders.iter().filter(|holder| !holder.has_left && holder.remaining != Some(Duration::ZERO));
        let queue: Vec<_> = holders.map(|holder| holder.mode.unwrap_or(Mode::Exclusive)).chain([mode]).collect();
        let must_wait = matches!(Standing::with_smallest_limit(&queue, queue.len() - 1), Standing::Waits { .. });
        must_wait && !store.cleanups.is_pending(&key)
    }

    /// Asks once more for each busy lock as soon as the client's cleanups of it have ended, so that one which hangs
    /// does not hide the others. If such a request fails, the first response stands (rule T8).
    async fn try_after_cleanups(&self, busy: &[(LockKey, Lock)]) -> Result<Option<LockGuard>> {
        let store = &self.locks.0.store;
        let ends_by = store.clock.now() + store.settings.op_timeout;
        let mut waits = FuturesUnordered::new();
        for (key, lock) in busy {
            waits.push(async move { (lock, wait_for_cleanup(store, key, ends_by).await) });
        }
        while let Some((lock, has_ended)) = waits.next().await {
            if !has_ended? {
                break;
            }
            match store.clock.timeout_at(ends_by, lock.try_acquire()).await {
                Some(Ok(Some(guard))) => return Ok(Some(guard)),
                Some(Ok(None)) | None => {}
                Some(Err(error)) if error.kind() == ErrorKind::Closed => return Err(error),
                Some(Err(error)) => {
                    tracing::debug!(key = lock.0.key, error = %error.chain(), "could not ask again for a busy lock");
                }
            }
        }
        Ok(None)
    }

    /// Returns the wait for the selected cleanups of all locks, or `None` if there are none (rule T9).
    fn left_queues(&self, selection: Selection, limit: Moment) -> Option<impl Future<Output: Send> + Send + use<>> {
        let leavings: Vec<_> = self.choices.iter().filter_map(|lock| lock.0.leaving(selection)).collect();
        if leavings.is_empty() {
            return None;
        }
        Some(join_all(leavings.into_iter().map(move |leaving| async move { leaving.wait_until(limit).await })))
    }

    fn timed_out(&self) -> Error {
        let message = format!("others held all {} locks until the wait timeout expired", self.choices.len());
        Error::new(ErrorKind::TimedOut, message)
    }
}

/// Awaiting this value is short for [`acquire`](AnyLock::acquire).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
/// let guard = locks.any(["a", "b"]).await?;
/// assert!(locks.lock("a").try_acquire().await?.is_none());
/// guard.release().await?;
/// # Ok(())
/// # }
/// ```
impl IntoFuture for AnyLock {
    type Output = Result<LockGuard>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.acquire())
    }
}
