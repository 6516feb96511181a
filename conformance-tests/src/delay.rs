//! The time limits of the cases.
//!
//! A case fails in one of two ways. A panic means a wrong result, and is final. [`late`] means that a time limit has
//! run out, which a starved machine may have caused. All waits and all calls that must succeed go through this module,
//! so no case has to tell the two apart. The loss of a lock that its client renews is a wrong result, even if the lease
//! has only expired. Otherwise, a renewal that the client rarely misses would pass at the second try.
//!
//! Most waits are not about time: [`within`], [`eventually`] and [`retry`] only tell an event from one that does not
//! happen. A promise about time is checked by [`in_time`] or [`check_time`].

use crate::context::{now, sleep};
use crate::failure::Failure;
use crate::step::Step;
use dlock_core::{Error, ErrorKind, LockGuard, LostCause, Moment, Result};
use futures_util::FutureExt;
use std::time::Duration;

/// The limit of each request and each wait that is not about time.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);
/// How much later than promised an event may happen, because the machine or the store may stall. A case must be built
/// so that a mistake costs more: a waiter that misses its notification is five seconds late (rule E5).
pub(crate) const STALL: Duration = Duration::from_secs(2);
/// The shortest TTL or time limit that must not run out by accident.
pub(crate) const STEADY: Duration = Duration::from_secs(3);
/// The maximum lifetime of a queue entry that is not renewed (rule E5).
pub(crate) const QUEUE_TTL: Duration = Duration::from_secs(15);

/// Ends the case because a time limit has run out.
pub(crate) fn late(message: String) -> ! {
    Failure::Late(message).raise()
}

/// Returns the output of a future, or fails the test case after `limit`. `what` names the future in the failure
/// message.
pub(crate) async fn within<T>(limit: Duration, what: &str, future: impl Future<Output = T>) -> T {
    let output = tokio::time::timeout(limit, future).await;
    output.unwrap_or_else(|_| late(format!("did not happen within {limit:?}: {what}")))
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
    if took > limit {
        late(format!("{what} took {took:.1?}, and at most {limit:.1?} is allowed"));
    }
}

/// Checks a result that relies on a queue entry or a lease which may expire from `end` on. Never use it for two valid
/// leases.
#[track_caller]
pub(crate) fn check_until(end: Moment, is_right: bool, mistake: &str) {
    if !is_right && now() >= end {
        late(format!("{mistake}; a queue entry or a lease may have expired"));
    }
    assert!(is_right, "{mistake}");
}

/// Calls `done` until it returns `true`. Fails the test case if a call that begins after `limit` still returns `false`.
pub(crate) async fn eventually(limit: Duration, what: &str, mut done: impl AsyncFnMut() -> bool) {
    let began = now();
    loop {
        let waited = now().since(began);
        if done().await {
            return;
        }
        if waited >= limit {
            late(format!("did not happen within {limit:?}: {what}"));
        }
        // `done` usually sends a request. Without growing pauses, the wait for an expiry would take a whole CPU.
        sleep((waited / 8).clamp(Duration::from_millis(2), Duration::from_millis(100))).await;
    }
}

/// Repeats a call while it fails as `Unavailable`, as dlock-core does. Use it after a fault, and for calls with a short
/// time limit.
pub(crate) async fn retry<T>(what: &str, mut call: impl AsyncFnMut() -> Result<T>) -> T {
    let mut end = now() + PATIENCE;
    loop {
        let is_last = now() >= end;
        match call().await {
            Ok(done) => return done,
            Err(error) if error.kind() == ErrorKind::Unavailable && !is_last => {
                end = error.pause_end().map_or(end, |pause_end| end.max(pause_end + STEADY));
                sleep(Duration::from_millis(20)).await;
            }
            Err(error) => failed_in(Step::Recover, what, &error),
        }
    }
}

/// Fails the case with the error of a call that had to succeed.
pub(crate) fn failed(what: &str, error: &Error) -> ! {
    failed_in(Step::Call, what, error)
}

/// Like [`failed`], for a call of another step.
pub(crate) fn failed_in(step: Step, what: &str, error: &Error) -> ! {
    let message = format!("{what} failed with {:?}: {}", error.kind(), error.chain());
    if is_timeout(error) {
        Failure::Late(message).in_step(step).raise();
    }
    step.wrong(message)
}

/// Returns the cause that a guard reports within `promised`, which is at least its TTL, after its lock has ended.
///
/// A slow machine can't keep a guard valid for longer, because a client that does not run loses its locks. So that is a
/// wrong result.
pub(crate) async fn loss_of(guard: &LockGuard, promised: Duration, what: &str) -> LostCause {
    let limit = promised + STALL;
    let _ = tokio::time::timeout(limit, guard.lost()).await;
    assert!(!guard.is_valid(), "the guard is still valid after {limit:.0?}, so this did not happen: {what}");
    in_time(Duration::ZERO, what, guard.lost()).await
}

/// Fails the case with the loss of a lock that had to stay valid.
pub(crate) fn lost(what: &str, cause: LostCause) -> ! {
    panic!("{what}: {cause}")
}

/// Fails the case with this message. The error says whether a time limit has run out.
pub(crate) fn fail_with(message: String, error: &Error) -> ! {
    if is_timeout(error) {
        late(message);
    }
    panic!("{message}")
}

fn is_timeout(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::TimedOut)
}

/// Checks that a wait for a held lock has ended with `TimedOut`. A short wait is `Unavailable` if the store's answer
/// takes even longer.
pub(crate) fn expect_timed_out(error: &Error) {
    if error.kind() != ErrorKind::TimedOut {
        failed("a wait that must end with TimedOut", error);
    }
}

/// The result of a call that must succeed.
pub(crate) trait Must<T> {
    /// Returns the value, or fails the case. `what` names the call.
    fn must(self, what: &str) -> T;
}

impl<T> Must<T> for Result<T> {
    fn must(self, what: &str) -> T {
        self.unwrap_or_else(|error| failed(what, &error))
    }
}

/// A call that must succeed.
pub(crate) trait OrFail<T>: Future<Output = Result<T>> + Sized {
    /// Returns the result of the call, or fails the case. `what` names the call.
    fn or_fail(self, what: impl AsRef<str>) -> impl Future<Output = T> {
        self.map(move |result| result.must(what.as_ref()))
    }
}

impl<T, F: Future<Output = Result<T>>> OrFail<T> for F {}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};
    use std::panic::AssertUnwindSafe;

    async fn is_late(check: impl Future<Output = ()> + Send) -> bool {
        let panic = AssertUnwindSafe(check).catch_unwind().await.expect_err("a failure");
        Failure::of(&*panic).is_about_time()
    }

    #[tokio::test]
    async fn only_a_time_limit_makes_a_case_late() {
        check_time(STEADY + STALL, STEADY, "a");
        assert!(is_late(async { check_time(PATIENCE, STEADY, "a") }).await);
        assert!(is_late(within(Duration::ZERO, "a", pending())).await);
        check_until(now(), true, "a");
        assert!(is_late(async { check_until(now(), false, "a") }).await);
        assert!(!is_late(async { check_until(Moment::MAX, false, "a") }).await);
        assert!(!is_late(async { lost("a", LostCause::Expired) }).await);
        for (error, expected) in [
            (Error::new(ErrorKind::Unavailable, "no answer in time"), true),
            (Error::lost(LostCause::Expired), false),
            (Error::lost(LostCause::Revoked), false),
            (Error::new(ErrorKind::Corrupt, "no answer in time"), false),
        ] {
            assert_eq!(is_late(ready(Err(error.clone())).or_fail("a")).await, expected, "{error}");
        }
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
