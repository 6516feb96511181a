//! [`SharedAttempt`]: a single attempt that all callers share.

use crate::types::mutex::locked;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Mutex;

// Rule T4.
/// A single attempt, for example to connect, whose result all callers get. Each caller polls it. With a mutex in its
/// place, a caller that is no longer polled would block the others.
#[derive(Debug)]
#[non_exhaustive]
pub struct SharedAttempt<T>(Mutex<Option<Shared<BoxFuture<'static, T>>>>);

impl<T> Default for SharedAttempt<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Clone + Send + Sync> SharedAttempt<T> {
    /// Waits for the attempt in flight. If there is none, `start` makes one.
    ///
    /// If the attempt panics, so do its callers, but the next caller starts a new one. tokio panics, for example, if it
    /// can't start a thread to look up a host name.
    ///
    /// # Cancel safety
    /// If all callers drop their futures, the next caller continues the attempt.
    pub async fn join(&self, start: impl FnOnce() -> BoxFuture<'static, T> + Send) -> T {
        // `peek` would panic if another caller has just met a panic, and has not removed that attempt yet.
        let own = locked(&self.0).get_or_insert_with(|| start().shared()).clone();
        let result = AssertUnwindSafe(own.clone()).catch_unwind().await;
        locked(&self.0).take_if(|attempt| attempt.ptr_eq(&own));
        result.unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Like [`join`](Self::join), but later callers get the same result for as long as it is usable. The attempt
    /// must not panic.
    pub(crate) fn reuse(
        &self,
        is_usable: impl FnOnce(&T) -> bool,
        start: impl FnOnce() -> BoxFuture<'static, T>,
    ) -> Shared<BoxFuture<'static, T>> {
        let mut attempt = locked(&self.0);
        attempt.take_if(|attempt| attempt.peek().is_some_and(|result| !is_usable(result)));
        attempt.get_or_insert_with(|| start().shared()).clone()
    }

    /// Forgets the attempt and its result.
    pub(crate) fn clear(&self) {
        let attempt = locked(&self.0).take();
        drop(attempt);
    }

    /// The attempt that [`reuse`](Self::reuse) has returned last.
    pub(crate) fn latest(&self) -> Option<Shared<BoxFuture<'static, T>>> {
        locked(&self.0).clone()
    }
}
