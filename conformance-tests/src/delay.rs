//! The time limits of the cases.
//!
//! Most waits are not about time: [`within`], [`eventually`] and [`retry`] only tell an event from one that does not happen. A promise
//! about time is checked by [`in_time`] or [`check_time`], whose failures begin with [`DELAY`].

use crate::context::{now, sleep};
use dlock_core::{Error, ErrorKind, LostCause, Result};
use futures_util::FutureExt;
use std::time::Duration;

/// Begins the message of a case that has missed a promised time. A test runner may repeat such a case alone.
pub(crate) const DELAY: &str = "[delay] ";
/// The limit of each request and each wait that is not about time.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);
/// How much later than promised an event may happen, because the machine or the store may stall. A case must be built so that a mistake
/// costs more: a waiter that misses its notification is five seconds late (rule E5).
pub(crate) const STALL: Duration = Duration::from_secs(2);
/// The shortest TTL or time limit that must not run out by accident.
pub(crate) const STEADY: Duration = Duration::from_secs(3);

/// Returns the output of a future, or fails the test case after `limit`. `what` names the future in the failure message.
pub(crate) async fn within<T>(limit: Duration, what: &str, future: impl Future<Output = T>) -> T {
    let output = tokio::time::timeout(limit, future).await;
    output.unwrap_or_else(|_| panic!("did not happen within {limit:?}: {what}"))
}

/// Returns the output of a future that must end within `promised`.
pub(crate) async fn in_time<T>(promised: Duration, what: &str, future: impl Future<Output = T>) -> T {
    let began = now();
    let output = within(promised + PATIENCE, what, future).await;
    check_time(now().since(began), promised, what);
    output
}

/// Fails the test case if something took longer than `promised` plus [`STALL`].
pub(crate) fn check_time(took: Duration, promised: Duration, what: &str) {
    let limit = promised + STALL;
    assert!(took <= limit, "{DELAY}{what} took {took:.1?}, and at most {limit:.1?} is allowed");
}

/// Calls `done` until it returns `true`. Fails the test case if a call that begins after `limit` still returns `false`.
pub(crate) async fn eventually(limit: Duration, what: &str, mut done: impl AsyncFnMut() -> bool) {
    let began = now();
    loop {
        let waited = now().since(began);
        if done().await {
            return;
        }
        assert!(waited < limit, "did not happen within {limit:?}: {what}");
        // `done` usually sends a request. Without growing pauses, the wait for an expiry would take a whole CPU.
        sleep((waited / 8).clamp(Duration::from_millis(2), Duration::from_millis(100))).await;
    }
}

/// Repeats a call while it fails as `Unavailable`, as dlock-core does. Use it after a fault, and for calls with a short time limit.
pub(crate) async fn retry<T>(what: &str, mut call: impl AsyncFnMut() -> Result<T>) -> T {
    let end = now() + PATIENCE;
    loop {
        let is_last = now() >= end;
        match call().await {
            Ok(done) => return done,
            Err(error) if error.kind() == ErrorKind::Unavailable && !is_last => sleep(Duration::from_millis(20)).await,
            Err(error) => failed(what, &error),
        }
    }
}

/// Returns [`DELAY`] if a lease has outlasted its TTL, and otherwise an empty text.
pub(crate) fn mark(cause: Option<LostCause>) -> &'static str {
    if cause == Some(LostCause::Expired) { DELAY } else { "" }
}

/// Fails the case with the error of a call that had to succeed.
pub(crate) fn failed(what: &str, error: &Error) -> ! {
    panic!("{what} failed with {:?}: {}", error.kind(), error.chain())
}

/// A call that must succeed.
pub(crate) trait OrFail<T>: Future<Output = Result<T>> + Sized {
    /// Returns the result of the call, or fails the case. `what` names the call.
    fn or_fail(self, what: impl AsRef<str>) -> impl Future<Output = T> {
        self.map(move |result| result.unwrap_or_else(|error| failed(what.as_ref(), &error)))
    }
}

impl<T, F: Future<Output = Result<T>>> OrFail<T> for F {}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};
    use std::panic::AssertUnwindSafe;

    async fn failure(check: impl Future<Output = ()> + Send) -> String {
        *AssertUnwindSafe(check).catch_unwind().await.expect_err("a failure").downcast().expect("a message")
    }

    #[tokio::test]
    async fn only_a_missed_promise_is_a_delay() {
        check_time(STEADY + STALL, STEADY, "a");
        assert!(failure(async { check_time(PATIENCE, STEADY, "a") }).await.starts_with(DELAY));
        assert!(!failure(within(Duration::ZERO, "a", pending())).await.starts_with(DELAY));
        let timed_out = ready(Err(Error::new(ErrorKind::Unavailable, "no answer in time")));
        assert!(!failure(timed_out.or_fail("a")).await.starts_with(DELAY));
    }

    #[tokio::test]
    async fn slow_check_that_began_in_time_is_repeated() {
        let limit = Duration::from_millis(500);
        let mut calls = 0;
        eventually(limit, "a", async || {
            calls += 1;
            sleep(limit).await;
            calls == 2
        })
        .await;
    }
}
