//! [`for_each_request`] repeats an operation, each time with a fault in a different request.

pub(crate) use crate::delay::retry;

use crate::context::{
    CaseContext, Client, NOTICED, OP_TIMEOUT, PATIENCE, STALL, eventually, expect_holders, is_unused, now, sleep,
    within,
};
use crate::delay::{fail_with, late};
use crate::proxy::{Action, Proxy, Requests, Rule};
use crate::step::Step;
use crate::unchecked::testing;
use dlock_core::backend::{Cancel, Lease, Release, Request};
use dlock_core::{Acquire, Error, ErrorKind, Lock, LockGuard, LockKey, Result};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How long a case waits until an entry is removed. A forgotten queue entry lasts for at least ten seconds (rule E5),
/// so a longer wait could take its expiry for its removal.
pub(crate) const SOON: Duration = Duration::from_secs(8);
/// How soon a waiter must be back at work after a fault.
pub(crate) const RECOVERY: Duration = Duration::from_secs(4);
/// Faults are injected into at most this many requests per operation.
pub(crate) const MOST_REQUESTS: usize = 8;

/// A test case runs in rounds. Each round uses its own key, and injects a fault into one request.
pub(crate) struct Round<'a> {
    context: &'a CaseContext,
    proxy: &'a Proxy,
    action: Action,
    nth: usize,
    part: String,
    rules: Mutex<Vec<Rule>>,

    /// The call under test, if the case has several.
    call: Mutex<Option<String>>,
    /// Why a call failed before the fault. Its short time limit allows that.
    early_failure: Mutex<Option<String>>,
}

impl Round<'_> {
    /// The key without the case's prefix.
    pub(crate) fn part(&self) -> &str {
        &self.part
    }

    pub(crate) fn name(&self) -> String {
        self.context.name(&self.part)
    }

    pub(crate) fn key(&self) -> LockKey {
        self.context.key(&self.part)
    }

    /// The TTL is so long that the lease does not expire during the case. The request times out after [`OP_TIMEOUT`].
    pub(crate) fn request(&self) -> Request {
        self.context.impatient_request(&self.part)
    }

    /// Names the call that the following checks are about.
    pub(crate) fn begin(&self, call: &str) {
        *self.call.lock().expect("the call") = Some(call.to_owned());
    }

    /// Arms the fault for the `nth` upcoming request that contains this round's key.
    pub(crate) fn arm(&self) -> Rule {
        let rule = self.proxy.on(Requests::with(&self.name()), self.nth, self.action);
        self.rules.lock().expect("the rules").push(rule.clone());
        rule
    }

    /// Waits until the proxy has injected the fault. If the fault targets a request after the first one, waits only for
    /// `limit`, because the call may never send that request.
    pub(crate) async fn wait_for_fault(&self, rule: &Rule, limit: Duration) {
        let _ = tokio::time::timeout(if self.nth == 0 { PATIENCE } else { limit }, rule.triggered()).await;
    }

    fn was_triggered(&self) -> bool {
        self.rules.lock().expect("the rules").iter().any(Rule::is_triggered)
    }

    pub(crate) fn action(&self) -> Action {
        self.action
    }

    pub(crate) fn fault(&self) -> String {
        format!("{:?} of request {} (from 0)", self.action, self.nth)
    }

    /// Waits up to [`SOON`] for the lock to have no holders and no waiters.
    pub(crate) async fn expect_free(&self, direct: &Client) {
        let what = format!("the lock is free after {}", self.fault());
        Step::FreeAfterFault.run(eventually(SOON, &what, async || is_unused(direct, &self.key()).await)).await;
    }

    pub(crate) async fn expect_holder(&self, direct: &Client, lease: &Arc<dyn Lease>) {
        expect_holders(direct, &self.key(), &[lease]).await;
    }

    /// Activates the fault, makes a call, and retries it until it succeeds.
    pub(crate) async fn succeeds<T>(&self, what: &str, mut call: impl AsyncFnMut() -> Result<T>) -> T {
        self.begin(what);
        let rule = self.arm();
        let first = within(PATIENCE, what, call()).await;
        rule.end();
        match first {
            Ok(done) => done,
            Err(error) => {
                self.check_error_of(what, &error);
                retry(what, call).await
            }
        }
    }

    /// Checks the error of a call that had the fault armed. If the call has failed before the fault, the round is
    /// played again.
    pub(crate) fn check_error(&self, error: &Error) {
        let call = self.call.lock().expect("the call").clone();
        self.check_error_of(call.as_deref().unwrap_or("the call"), error);
    }

    fn check_error_of(&self, what: &str, error: &Error) {
        if !self.was_triggered() {
            let failure = format!("{what} failed before {}: {}", self.fault(), error.chain());
            if !error.is_retryable() {
                fail_with(failure, error);
            }
            *self.early_failure.lock().expect("the failure") = Some(failure);
            return;
        }
        if error.kind() != ErrorKind::Unavailable {
            let wrong = format!("it failed with {:?}: {}", error.kind(), error.chain());
            Step::FailAsUnavailable
                .wrong(format!("{what} must fail as Unavailable after {}, but {wrong}", self.fault()));
        }
    }
}

/// Runs `play` repeatedly for each fault in `actions`, injecting the fault into a different request each time.
#[allow(clippy::future_not_send, reason = "a case runs on one thread")]
pub(crate) async fn for_each_request(
    context: &CaseContext,
    proxy: &Proxy,
    actions: &[Action],
    play: impl AsyncFn(&Round<'_>),
) {
    for &action in actions {
        for_first_requests(context, proxy, "", action, MOST_REQUESTS, &play).await;
    }
}

/// Runs `play` up to `count` times. Round `n` injects the fault into the `n`th request for the round's key. Stops after
/// a round that sends no such request. After the case's prefix, each round's key begins with `variant`.
pub(crate) async fn for_first_requests(
    context: &CaseContext,
    proxy: &Proxy,
    variant: &str,
    action: Action,
    count: usize,
    play: impl AsyncFn(&Round<'_>),
) {
    for nth in 0..count {
        let end = now() + PATIENCE;
        for attempt in 0.. {
            let is_last = now() >= end;
            let again = if attempt == 0 { String::new() } else { format!("again{attempt}") };
            let part = round_part(&format!("{variant}{again}"), action, nth);
            let (rules, call, early_failure) = Default::default();
            let round = Round { context, proxy, action, nth, part, rules, call, early_failure };
            let call = || {
                round.call.lock().expect("the call").as_ref().map(|call| format!("`{call}`, with {}", round.fault()))
            };
            testing(call, play(&round)).await;
            if round.was_triggered() {
                break;
            }
            let failure = match round.early_failure.into_inner().expect("the failure") {
                Some(failure) => failure,
                None if nth == 0 => "no request with the lock's key came through the proxy".to_owned(),
                None => return,
            };
            if is_last {
                late(failure);
            }
            sleep(NOTICED).await;
        }
    }
}

/// The key of a round, without the case's prefix.
pub(crate) fn round_part(variant: &str, action: Action, nth: usize) -> String {
    format!("{variant}{action:?}{nth}-").to_lowercase()
}

/// Forwards a request that the proxy has held back, and gives the server time to carry it out.
pub(crate) async fn deliver(rule: &Rule) {
    rule.end();
    rule.resume();
    if rule.is_triggered() {
        // The reply may never come. The request may be a long poll that waits for a change, or the server may have
        // closed the connection.
        let _ = tokio::time::timeout(OP_TIMEOUT, rule.answered()).await;
    }
}

/// Runs `call` until it returns or the proxy holds back one of its requests. In both cases, then runs `meanwhile`.
/// Finally, forwards the request if the proxy has held one back.
pub(crate) async fn interrupted<T, U>(
    rule: &Rule,
    call: impl Future<Output = T>,
    meanwhile: impl Future<Output = U>,
) -> (T, U) {
    let has_returned = Cancel::new();
    let call = async {
        let output = within(2 * PATIENCE, "a call returns after one of its requests was delayed", call).await;
        has_returned.fire();
        output
    };
    tokio::join!(call, async {
        tokio::select! {
            () = rule.triggered() => {}
            () = has_returned.fired() => rule.end(),
        }
        let output = meanwhile.await;
        deliver(rule).await;
        output
    })
}

/// Releases a lease, and retries if an earlier fault has broken the connection.
pub(crate) async fn release_after_fault(lease: &Arc<dyn Lease>) -> Release {
    retry("the release", async || lease.release(now() + OP_TIMEOUT).await).await
}

/// Acquires a free lock with a client that has a short time limit.
pub(crate) async fn guard_of(lock: &Lock) -> LockGuard {
    retry("acquire", async || lock.acquire().await).await
}

/// Releases a guard of a client that has a short time limit. After that time, the client goes on in the background.
pub(crate) async fn release_guard(guard: LockGuard) {
    if let Err(error) = guard.release().await {
        assert_eq!(error.kind(), ErrorKind::Unavailable, "the release failed: {}", error.chain());
    }
}

/// Starts to wait for a held lock. Returns the call when its client knows that it is in the queue, or the call's error.
pub(crate) async fn queued_call(context: &CaseContext, direct: &Client, part: &str, lock: &Lock) -> Result<Acquire> {
    let mut call = lock.acquire();
    // A backend need not report what it has seen. The reply that confirms the entry has arrived by the end of this
    // wait.
    let mut is_listed = std::pin::pin!(async {
        context.queued(direct, part, 1).await;
        sleep(STALL).await;
    });
    while call.last_seen().is_none() {
        tokio::select! {
            acquired = &mut call => return Err(acquired.expect_err("a waiter got a lock that is held")),
            () = &mut is_listed => break,
            () = sleep(Duration::from_millis(2)) => {}
        }
    }
    Ok(call)
}
