//! [`AllGuard`] holds several locks, and [`AllHeld`] shows whether they are still held.

use crate::api::body::{Fallible, Handles, HasFailed, end_after_loss, never, until_lost};
use crate::{Error, ErrorKind, FencingToken, Finished, Held, LockGuard, LostCause, Result};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::TaskTracker;

/// Starts all releases at once. The future reports a lost lock rather than any other error.
pub(super) fn release(guards: Vec<LockGuard>) -> impl Future<Output = Result<()>> + Send {
    let releases: FuturesUnordered<_> = guards.into_iter().map(LockGuard::release).collect();
    async move {
        let errors = releases.collect::<Vec<_>>().await.into_iter().filter_map(Result::err);
        errors.min_by_key(|error| error.kind() != ErrorKind::LeaseLost).map_or(Ok(()), Err)
    }
}

/// Holds several locks. Dropping the guard releases them in the background.
#[derive(Debug)]
#[must_use = "dropping the guard releases the locks"]
#[non_exhaustive]
pub struct AllGuard {
    held: AllHeld,
    guards: Vec<LockGuard>,
}

impl AllGuard {
    /// The keys are those of the guards, in ascending order.
    pub(super) fn new(keys: impl Iterator<Item = String>, guards: Vec<LockGuard>) -> Self {
        Self { held: AllHeld(keys.zip(guards.iter().map(LockGuard::held)).collect()), guards }
    }

    /// Returns a handle with which other tasks can check the locks.
    pub fn held(&self) -> AllHeld {
        self.held.clone()
    }

    /// Returns a guard for each lock, ordered by key.
    #[doc(hidden)]
    pub fn into_guards(self) -> Vec<LockGuard> {
        self.guards
    }

    /// Releases all locks.
    ///
    /// # Cancel safety
    /// The same as for [`LockGuard::release`].
    ///
    /// # Errors
    /// The same errors as [`LockGuard::release`]. The other locks are released even if one fails.
    pub fn release(self) -> impl Future<Output = Result<()>> + Send + use<> {
        release(self.guards)
    }

    /// Runs `body` and releases the locks. If a loss shows only after `body` has returned, the caller gets both the
    /// output and the loss.
    ///
    /// # Cancel safety
    /// The same as for [`LockGuard::run`].
    ///
    /// # Errors
    /// The same error as [`LockGuard::run`].
    #[allow(clippy::future_not_send, reason = "it is `Send` if the body is")]
    pub async fn run<Fut: Future>(self, body: impl FnOnce(AllHeld) -> Fut) -> Result<Finished<Fut::Output>> {
        self.run_body(body, never).await
    }

    #[allow(clippy::future_not_send, reason = "it is `Send` if the body is")]
    async fn run_body<Fut: Future>(
        self,
        body: impl FnOnce(AllHeld) -> Fut,
        has_failed: HasFailed<Fut::Output>,
    ) -> Result<Finished<Fut::Output>> {
        match until_lost(self.lost(), body, self.held(), has_failed).await {
            Ok(output) => Ok(Finished::caught(output, self.release().await)),
            Err(cause) => {
                let loss = self.check().err().unwrap_or_else(|| Error::lost(cause));
                Err(end_after_loss(loss, self.release()).await)
            }
        }
    }

    #[allow(clippy::future_not_send, reason = "it is `Send` if the body is")]
    pub(super) async fn run_fallible<Fut, T, E>(self, body: impl FnOnce(AllHeld) -> Fut) -> Result<T, E>
    where
        Fut: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        self.run_body(async |held| held.fallible().judge(body(held).await), Result::is_err).await?.flatten()
    }
}

impl Deref for AllGuard {
    type Target = AllHeld;

    fn deref(&self) -> &AllHeld {
        &self.held
    }
}

/// Shows whether several locks are still held. They count as lost as soon as one of them is.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AllHeld(Arc<[(String, Held)]>);

impl Handles for AllHeld {
    fn each(&self) -> impl Iterator<Item = &Held> {
        self.iter().map(|(_, held)| held)
    }

    fn lend(&self, handles: &TaskTracker) -> Self {
        Self(self.iter().map(|(key, held)| (key.to_owned(), held.lend(handles))).collect())
    }
}

impl AllHeld {
    /// The lock with this key, as it was given to [`Locks::all`](crate::Locks::all).
    pub fn get(&self, key: &str) -> Option<&Held> {
        self.0.binary_search_by_key(&key, |(key, _)| key).ok().map(|index| &self.0[index].1)
    }

    /// The fencing token of the lock with this key.
    pub fn token(&self, key: &str) -> Option<FencingToken> {
        self.get(key).map(Held::token)
    }

    /// All keys and their locks, ordered by key.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Held)> {
        self.0.iter().map(|(key, held)| (key.as_str(), held))
    }

    pub(crate) fn fallible(&self) -> Fallible {
        Fallible(self.iter().map(|(_, held)| held.clone()).collect())
    }

    /// Whether all locks are still held.
    pub fn is_valid(&self) -> bool {
        self.iter().all(|(_, held)| held.is_valid())
    }

    /// Fails unless all locks are still held.
    ///
    /// # Errors
    /// [`LeaseLost`](ErrorKind::LeaseLost), with the key of a lost lock.
    pub fn check(&self) -> Result<()> {
        self.iter().try_for_each(|(_, held)| held.check())
    }

    /// Calls [`Held::extend_max_hold`] for each lock.
    ///
    /// # Errors
    /// The same error as [`check`](Self::check).
    pub fn extend_max_hold(&self, limit: Duration) -> Result<()> {
        self.iter().try_for_each(|(_, held)| held.extend_max_hold(limit))
    }

    /// Waits until one of the locks is no longer held, and returns the cause.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub fn lost(&self) -> impl Future<Output = LostCause> + Send + 'static + use<> {
        let mut each: FuturesUnordered<_> = self.iter().map(|(_, held)| held.lost()).collect();
        Box::pin(async move {
            match each.next().await {
                Some(cause) => cause,
                None => std::future::pending().await,
            }
        })
    }
}
