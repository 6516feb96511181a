//! [`Step`]: what many cases do on the way to their own assertion.

use crate::failure::Failure;
use futures_util::FutureExt;
use std::panic::AssertUnwindSafe;

/// A step that many cases share. If it fails, the case has not reached what it tests, so its cause does not apply.
///
/// A case whose own assertion is such a step says so in its [declaration](crate::case::declare).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Connect,
    Call,
    Return,
    TakeFree,
    RefuseHeld,
    ReadRecord,
    ShowHolders,
    ReportWait,
    ShowWaiters,
    KeepWaiting,
    Grant,
    FailAsUnavailable,
    Recover,
    FreeAfterFault,
}

impl Step {
    /// Returns what the step expects, and the usual cause of its failure.
    pub(crate) fn explanation(self) -> (&'static str, &'static str) {
        match self {
            Step::Connect => (
                "the harness connects a client",
                "The server is not running, the harness has the wrong address, or the server has no free connection.",
            ),
            Step::Call => (
                "a call succeeds while the store is healthy",
                "The error above names the call. The backend sends a request that the store rejects, misreads the \
                 reply, or has lost an entry that it still needs.",
            ),
            Step::Return => (
                "each call returns",
                "The backend waits for a reply, a connection or a mutex without a timeout. Each call must end \
                 within its request's `op_timeout`.",
            ),
            Step::TakeFree => (
                "`try_acquire` grants a lock that nobody holds",
                "An earlier call has left an entry behind, two keys share their data, or a repeated request does not \
                 recognise its own holder id.",
            ),
            Step::RefuseHeld => (
                "`try_acquire` refuses a lock that another request holds",
                "`try_acquire` overlooks the holder, or the holder's entry has ended early or was removed by a call \
                 of another holder.",
            ),
            Step::ReadRecord => (
                "`read` returns the record of a held lock",
                "`read` is stale, or the backend stores the lock under another name than the one that `read` gets. Or \
                 `Harness::record_store` connects to other data than `Harness::client`.",
            ),
            Step::ShowHolders => (
                "`inspect` shows the holders of the valid leases",
                "A call has removed or replaced the entry of another holder, a lease was granted without an entry, or \
                 `inspect` shows the wrong entries.",
            ),
            Step::ReportWait => (
                "`acquire` reports that it waits",
                "`acquire` does not call `Request::report_queued`. A backend without a queue must call it too, \
                 whenever the store responds that the lock is held.",
            ),
            Step::ShowWaiters => (
                "`inspect` shows each waiter",
                "`acquire` does not add its queue entry or loses it, `inspect` omits it, or the waiter got a \
                 lock that is held.",
            ),
            Step::KeepWaiting => (
                "`acquire` waits until it has the lock or is cancelled",
                "`acquire` has a timeout of its own, or returns the result of a single attempt.",
            ),
            Step::Grant => (
                "a waiter gets the lock once its holder is gone",
                "The waiter does not learn that the lock is free. Or the lock stays held, because a release removes \
                 nothing, a lease has no expiry, or another client's calls extend it.",
            ),
            Step::FailAsUnavailable => (
                "a call fails as `Unavailable` if its connection fails",
                "The backend gives a timeout or a broken connection another `ErrorKind`, or mistakes it for a result.",
            ),
            Step::Recover => (
                "a repeated call succeeds after a fault",
                "The client keeps a broken or silent connection, or the repeated call fails because the first one has \
                 taken effect.",
            ),
            Step::FreeAfterFault => (
                "a call that meets a fault leaves no entry behind",
                "The client keeps a connection that has gone silent, so the withdrawal never reaches the store. \
                 Replace the connection after a timeout. Or the error lacks `Effect::Unknown`, so dlock does not \
                 withdraw the request. Or `withdraw` or `release` reports success without removing the entry.",
            ),
        }
    }

    /// Runs `work`. If it fails outside a step of its own, the failure belongs to this step.
    #[allow(clippy::future_not_send, reason = "the future is `Send` if `work` is")]
    pub(crate) fn run<T>(self, work: impl Future<Output = T>) -> impl Future<Output = T> {
        let ended = AssertUnwindSafe(work).catch_unwind();
        ended.map(move |ended| ended.unwrap_or_else(|panic| Failure::of(&*panic).in_step(self).raise()))
    }

    /// Ends the case because this step has seen a wrong result.
    pub(crate) fn wrong(self, message: String) -> ! {
        // Unlike `raise`, a panic is noted even if nobody awaits its task.
        std::panic::panic_any(Failure::Wrong(message).in_step(self))
    }
}
