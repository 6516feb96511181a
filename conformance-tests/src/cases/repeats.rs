//! The cases of the group `lost_replies` in which a request is repeated, or is overtaken by its withdrawal.

use super::inject::{SOON, for_each_request, release_after_fault, retry};
use crate::case::declare;
use crate::context::{
    CaseContext, Must, NOTICED, OP_TIMEOUT, OrFail, PATIENCE, acquire_now, eventually, expect_held, expect_holders,
    in_time, inspect, is_unused, now, only_holder, release, renew, sleep, within,
};
use crate::proxy::Action;
use dlock_core::ErrorKind;
use dlock_core::backend::{Attempt, Lease, Release};
use std::sync::Arc;
use std::time::Duration;

declare! {
    lost_replies:
    withdrawal_does_not_affect_other_requests [] => TakeFree;
    repeated_call_changes_nothing [] => TakeFree;
    request_delivered_twice_changes_nothing [Can(Proxy), Can(Twice)];
    acquire_that_arrives_after_its_withdrawal_changes_nothing [Can(Proxy), Can(LateRequests)] => TakeFree;
    acquire_that_arrives_seconds_after_its_withdrawal_changes_nothing Slow [Can(Proxy), Can(LateRequests)];
    acquire_that_arrives_after_a_break_does_not_restore_the_lease Slow [Can(Proxy), Can(LateRequests)];
}

async fn withdrawal_does_not_affect_other_requests(context: CaseContext) {
    let client = context.client().await;
    for number in 0..40 {
        let withdrawn = context.request("withdrawn");
        let wanted = context.request(&format!("wanted{number}"));
        let (withdrawal, lease) = tokio::join!(client.withdraw(&withdrawn), acquire_now(&client, &wanted));
        withdrawal.must("withdraw");
        release(&lease).await;
    }
}

async fn repeated_call_changes_nothing(context: CaseContext) {
    let [one, two] = context.clients().await;
    let request = context.request("a");
    let first = acquire_now(&one, &request).await;
    // Acquire and release another lock in the meantime. The repeated request must still return the token of the first
    // request.
    release(&acquire_now(&two, &context.request("other")).await).await;
    let again = acquire_now(&one, &request).await;
    let ids = |lease: &Arc<dyn Lease>| (lease.holder(), lease.token());
    assert_eq!(ids(&first), ids(&again), "a request that was sent twice got two leases");
    for _ in 0..2 {
        renew(&first).or_fail("a renewal").await;
    }
    expect_held(&two, &context.request("a")).await;
    assert_eq!(release(&first).await, Release::Released);
    let next = acquire_now(&two, &context.request("a")).await;
    // `again` and `first` are the same lease.
    release(&again).await;
    expect_holders(&two, &context.key("a"), &[&next]).await;
    for is_first in [true, false] {
        let broken = one.break_lock(&context.key("a"), &next.holder()).or_fail("break_lock").await;
        assert_eq!(broken, is_first, "break_lock answers whether the holder was there");
    }
    let withdrawn = context.request("a");
    let _held = acquire_now(&one, &withdrawn).await;
    for _ in 0..2 {
        one.withdraw(&withdrawn).or_fail("withdraw").await;
    }
    release(&acquire_now(&two, &context.request("a")).await).await;
}

async fn request_delivered_twice_changes_nothing(context: CaseContext) {
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let client = context.client_through(&proxy).await;
    for_each_request(&context, &proxy, &[Action::Twice], async |round| {
        let rule = round.arm();
        let lease = acquire_now(&client, &round.request()).await;
        rule.end();
        round.expect_holder(&direct, &lease).await;
        let token = only_holder(&direct, &round.key()).await.token;
        assert_eq!(token.unwrap_or(lease.token()), lease.token(), "the store has another token (left) than the lease");
        let rule = round.arm();
        renew(&lease).or_fail("a renewal").await;
        rule.end();
        round.expect_holder(&direct, &lease).await;
        let rule = round.arm();
        // A server may close the connection after it has refused the second copy.
        assert_eq!(release_after_fault(&lease).await, Release::Released);
        rule.end();
        round.expect_free(&direct).await;
    })
    .await;
}

async fn acquire_that_arrives_after_its_withdrawal_changes_nothing(context: CaseContext) {
    let scenarios = [
        LateAcquire::default(),
        LateAcquire { used_before: true, ..LateAcquire::default() },
        LateAcquire { used_after: true, ..LateAcquire::default() },
        LateAcquire { is_repeated: true, ..LateAcquire::default() },
    ];
    for scenario in &scenarios {
        overtaken_by_its_withdrawal(&context, scenario).await;
    }
}

async fn acquire_that_arrives_seconds_after_its_withdrawal_changes_nothing(context: CaseContext) {
    let scenario = LateAcquire { used_before: true, late_by: Duration::from_secs(3), ..LateAcquire::default() };
    overtaken_by_its_withdrawal(&context, &scenario).await;
}

/// What happens to a lock before a delayed request arrives.
#[derive(Clone, Copy, Debug, Default)]
struct LateAcquire {
    /// Another client acquires and releases the lock before the attempt.
    used_before: bool,
    /// The client retries the delayed request, gets the lock, and then cancels the attempt.
    is_repeated: bool,
    /// After the cancellation, another client acquires and releases the lock.
    used_after: bool,
    /// The time between the cancellation and the arrival of the delayed request.
    late_by: Duration,
}

/// Cancels an attempt to acquire the lock. One of the attempt's requests reaches the store after the cancellation.
async fn overtaken_by_its_withdrawal(context: &CaseContext, scenario: &LateAcquire) {
    let LateAcquire { used_before, is_repeated, used_after, late_by } = *scenario;
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let client = context.client_with_timeout(&proxy, OP_TIMEOUT).await;
    context.warm_up(&client).await;
    for_each_request(context, &proxy, &[Action::Hold], async |round| {
        if used_before {
            release(&acquire_now(&direct, &round.request()).await).await;
        }
        let rule = round.arm();
        let request = round.request();
        let tried = in_time(OP_TIMEOUT + NOTICED, "a try without a reply", client.try_acquire(&request)).await;
        if let Err(error) = &tried {
            round.check_error(error);
        }
        if is_repeated && tried.is_err() {
            let attempt = retry("the repeated request", async || client.try_acquire(&request).await).await;
            assert!(matches!(attempt, Attempt::Acquired(_)), "the lock is free, but was reported as held: {attempt:?}");
        }
        // The cancellation arrives before the delayed request, unless both use the same connection.
        let withdrawn = in_time(OP_TIMEOUT + NOTICED, "a withdrawal", client.withdraw(&request)).await;
        if rule.is_triggered() && !late_by.is_zero() {
            // Cancel a second request, which has a short TTL. After that TTL has passed, the store must still remember
            // the first cancellation.
            direct.withdraw(&context.short_request(round.part())).or_fail("the withdrawal of another request").await;
            sleep(late_by).await;
        }
        if used_after && withdrawn.is_ok() {
            release(&acquire_now(&direct, &round.request()).await).await;
        }
        rule.resume();
        if rule.is_triggered() {
            within(PATIENCE, "the late request is carried out", rule.answered()).await;
        }
        rule.end();
        if withdrawn.is_err() {
            retry("the withdrawal", async || client.withdraw(&request).await).await;
        }
        let info = inspect(&direct, &round.key()).await;
        assert!(
            !info.is_held(),
            "an acquisition that was withdrawn took the lock when its request arrived late: {info:?}"
        );
        release(&acquire_now(&direct, &round.request()).await).await;
        assert!(is_unused(&direct, &round.key()).await, "a withdrawn acquisition is left in the queue");
    })
    .await;
}

/// The first acquire request is delayed, and the repeated request gets the lock. After `break_lock`, the first request
/// arrives.
async fn acquire_that_arrives_after_a_break_does_not_restore_the_lease(context: CaseContext) {
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let client = context.client_with_timeout(&proxy, OP_TIMEOUT).await;
    context.warm_up(&client).await;
    for_each_request(&context, &proxy, &[Action::Hold], async |round| {
        let rule = round.arm();
        let request = round.request();
        let first = in_time(OP_TIMEOUT + NOTICED, "a try without a reply", client.try_acquire(&request)).await;
        let attempt = match first {
            Ok(attempt) => attempt,
            Err(error) => {
                round.check_error(&error);
                retry("the repeated request", async || client.try_acquire(&request).await).await
            }
        };
        let Attempt::Acquired(lease) = attempt else {
            panic!("the lock is free, but was reported as held: {attempt:?}")
        };
        let broken = direct.break_lock(&round.key(), &lease.holder()).or_fail("break_lock").await;
        assert!(broken, "the holder was not found");
        release(&acquire_now(&direct, &round.request()).await).await;
        rule.resume();
        if rule.is_triggered() {
            within(PATIENCE, "the late request is carried out", rule.answered()).await;
        }
        rule.end();
        let info = inspect(&direct, &round.key()).await;
        assert!(!info.is_held(), "a late request of a broken holder took the lock again: {info:?}");
        let is_lost = async || match lease.renew(now() + OP_TIMEOUT).await {
            Ok(()) => panic!("the lock was broken, but its old holder could renew the lease after a late request"),
            Err(error) => error.kind() == ErrorKind::LeaseLost,
        };
        eventually(2 * SOON, "a renewal reports that the lock was broken", is_lost).await;
        retry("the withdrawal", async || client.withdraw(&request).await).await;
    })
    .await;
}
