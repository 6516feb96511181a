//! Fails a case because something took too long. Such a failure has a mark, so that a test runner may repeat the case alone.
//!
//! A wrong result never has the mark. Nor has an event that does not happen at all.

use crate::context::{OP_TIMEOUT, PATIENCE, now, sleep};
use crate::stopwatch::Stopwatch;
use dlock_core::{Error, ErrorKind, LockGuard, LostCause, Moment, Result};
use futures_util::FutureExt;
use std::pin::pin;
use std::time::Duration;
use tokio::time::timeout;

/// The beginning of the message of such a failure.
pub(crate) const DELAY: &str = "[delay] ";

/// How long a case still waits after a limit, to learn whether the event is late or does not happen at all.
fn overtime(limit: Duration) -> Duration {
    if limit < PATIENCE { PATIENCE / 3 } else { Duration::ZERO }
}

fn missed(limit: Duration, what: &str, is_late: bool) -> ! {
    panic!("{}did not happen within {limit:?}: {what}", if is_late { DELAY } else { "" })
}

/// Returns the output of a future, or fails the test case after `limit`. `what` names the future in the failure message.
pub(crate) async fn within<T>(limit: Duration, what: &str, future: impl Future<Output = T>) -> T {
    let stopwatch = Stopwatch::start();
    let mut future = pin!(future);
    if let Ok(output) = timeout(limit, &mut future).await {
        return output;
    }
    let has_happened = timeout(overtime(limit), future).await.is_ok();
    // Only much work gets more time than `PATIENCE`, and a busy machine may need even longer for it.
    missed(limit, what, has_happened || limit > PATIENCE && stopwatch.excuses_a_failure())
}

/// Like [`within`], but time spent waiting for a CPU does not count towards the limit.
pub(crate) async fn in_time<T>(limit: Duration, what: &str, future: impl Future<Output = T>) -> T {
    let stopwatch = Stopwatch::start();
    let output = timeout(limit + PATIENCE / 3, future).await;
    let output = output.unwrap_or_else(|_| missed(limit, what, false));
    stopwatch.check_now(limit, what);
    output
}

/// Calls `done` until it returns `true`. Fails the test case if this takes longer than `limit`.
///
/// The failure is a delay only if a busy CPU explains it, because a wrong state may also end by itself, when a lease expires.
pub(crate) async fn eventually(limit: Duration, what: &str, mut done: impl AsyncFnMut() -> bool) {
    let stopwatch = Stopwatch::start();
    let began = now();
    let end = began + limit;
    let mut is_late = false;
    while !done().await {
        is_late = now() >= end;
        if now() >= end + overtime(limit) {
            missed(limit, what, false);
        }
        // `done` usually sends a request. Without growing pauses, the wait for an expiry would take a whole CPU.
        sleep((now().since(began) / 8).clamp(Duration::from_millis(2), Duration::from_millis(100))).await;
    }
    if is_late {
        missed(limit, what, stopwatch.stalled() >= now().since(end));
    }
}

/// Returns [`DELAY`] if a call that began at `began` has only run out of time, and otherwise an empty text.
pub(crate) fn mark(error: &Error, began: Moment) -> &'static str {
    // A backend may give up shortly before its limit.
    let has_timed_out = error.kind() == ErrorKind::Unavailable && now().since(began) >= OP_TIMEOUT * 3 / 4;
    if has_timed_out || error.lost_cause() == Some(LostCause::Expired) { DELAY } else { "" }
}

/// Returns [`DELAY`] if the holder's lease has expired, and a busy CPU has taken a third of its TTL since `stopwatch` started.
pub(crate) fn mark_of_loss(guard: &LockGuard, stopwatch: Stopwatch) -> &'static str {
    if guard.lost_cause() == Some(LostCause::Expired) && stopwatch.stalled() >= guard.ttl() / 3 { DELAY } else { "" }
}

/// Fails the case with the error of a call that had to succeed.
pub(crate) fn failed(what: &str, error: &Error, began: Moment) -> ! {
    panic!("{}{what} failed with {:?}: {}", mark(error, began), error.kind(), error.chain())
}

/// A call that must succeed.
pub(crate) trait OrFail<T>: Future<Output = Result<T>> + Sized {
    /// Returns the result of the call, or fails the case. `what` names the call.
    fn or_fail(self, what: impl AsRef<str>) -> impl Future<Output = T> {
        let began = now();
        self.map(move |result| result.unwrap_or_else(|error| failed(what.as_ref(), &error, began)))
    }
}

impl<T, F: Future<Output = Result<T>>> OrFail<T> for F {}

#[cfg(test)]
mod tests {
    use super::*;
    use std::panic::AssertUnwindSafe;

    async fn failure(check: impl Future<Output = ()> + Send) -> String {
        *AssertUnwindSafe(check).catch_unwind().await.expect_err("a failure").downcast().expect("a message")
    }

    #[tokio::test]
    async fn event_that_happens_after_its_limit_is_a_delay() {
        let (send, receive) = tokio::sync::oneshot::channel();
        let mut late = pin!(failure(within(Duration::ZERO, "a", receive.map(drop))));
        assert!(timeout(Duration::from_millis(20), &mut late).await.is_err());
        assert!(timeout(Duration::from_millis(20), &mut late).await.is_err());
        send.send(()).expect("the check still waits");
        assert!(late.await.starts_with(DELAY));
    }

    #[test]
    fn only_an_error_after_a_timeout_or_an_expiry_is_a_delay() {
        let error = |kind| Error::new(kind, "a");
        assert_eq!(mark(&error(ErrorKind::Unavailable), now() - OP_TIMEOUT), DELAY);
        assert_eq!(mark(&Error::lost(LostCause::Expired), now()), DELAY);
        assert_eq!(mark(&error(ErrorKind::Unavailable), now() + PATIENCE), "");
        assert_eq!(mark(&error(ErrorKind::Corrupt), now() - PATIENCE), "");
        assert_eq!(mark(&Error::lost(LostCause::Revoked), now() - PATIENCE), "");
    }
}
