//! Cases in which a request of a waiter or a holder reaches the store after the client has given up on it.

use super::inject::{Round, SOON, deliver, for_first_requests, guard_of, release_after_fault, retry};
use super::variants::{key_of, modes, rival};
use crate::case::declare;
use crate::context::{
    CaseContext, Client, NOTICED, OP_TIMEOUT, OrFail, PATIENCE, acquire_again, acquire_now, can_check_the_queue,
    eventually, inspect, is_unused, now, release, sleep, wait_for, within,
};
use crate::proxy::{Action, Direction, Requests, Rule};
use dlock_core::backend::{Attempt, Lease, Lifetime, Release, Request};
use dlock_core::{Clock, Effect, LocksBuilder};
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;

declare! {
    late_requests:
    waiter_that_gave_up_does_not_come_back Slow [Can(Proxy), Can(LateRequests)];
    lock_stays_free_after_its_guard_has_ended Slow [Can(Proxy), Can(LateRequests)];
    renewal_does_not_restore_a_lease Slow [Can(Proxy), Can(LateRequests), OwnTtl, QuickExpiry];
    reply_after_the_deadline_does_not_restore_a_lease Slow [Can(Proxy), OwnTtl, QuickExpiry];
    late_reply_does_not_confirm_a_later_renewal Slow [Can(Proxy), Can(LateRequests), QuickExpiry];
    withdrawal_is_remembered_for_a_long_time Slow [Can(Proxy), Can(LateRequests), OwnTtl];
}

async fn waiter_that_gave_up_does_not_come_back(context: CaseContext) {
    let direct = context.client().await;
    // With a short TTL, the waiter soon refreshes its queue entry, so the proxy also delays a refresh.
    let ttl = context.ttl(if context.capabilities.lifetime == Lifetime::Session { 60_000 } else { 2_400 });
    join_all([false, true].map(async |is_released| {
        let proxy = context.proxy().await;
        let client = context.impatient_client(&proxy).await;
        for_first_requests(&context, &proxy, &key_of(is_released), Action::Hold, 3, async |round| {
            // The previous round may have left a broken connection behind.
            let other = context.request(&key_of(("other", is_released))).with_op_timeout(OP_TIMEOUT);
            drop(retry("try_acquire", async || client.try_acquire(&other).await).await);
            retry("withdraw", async || client.withdraw(&other).await).await;
            let lease = acquire_now(&direct, &context.request(round.part())).await;
            let request = context.request_for(round.part(), ttl).with_op_timeout(OP_TIMEOUT);
            let rule = round.arm();
            let mut call = client.acquire(&request);
            let waited = tokio::select! {
                waited = &mut call => waited,
                () = round.wait_for_fault(&rule, OP_TIMEOUT) => {
                    request.cancel().fire();
                    within(PATIENCE, "a cancelled acquire returns", call).await
                }
            };
            request.cancel().fire();
            assert!(!matches!(waited, Ok(Attempt::Acquired(_))), "a waiter got a lock that is held");
            // dlock-core withdraws a request only after an error.
            let mut must_withdraw =
                waited.is_err_and(|error| error.effect() == Effect::Unknown || request.was_queued());
            must_withdraw = must_withdraw && client.withdraw(&request).await.is_err();
            if is_released {
                release(&lease).await;
            }
            deliver(&rule).await;
            if must_withdraw {
                retry("the withdrawal", async || client.withdraw(&request).await).await;
            }
            let info = inspect(&direct, &round.key()).await;
            let is_back = info.holders.iter().any(|holder| holder.id != lease.holder())
                || can_check_the_queue(&context.capabilities) && info.waiters.iter().flatten().next().is_some();
            assert!(!is_back, "a waiter gave up, but has an entry after {}: {info:?}", round.fault());
            release(&lease).await;
        })
        .await;
    }))
    .await;
}

/// The first request is delayed, and the repeated request gets the lock. The first request arrives after the lease has
/// ended.
async fn lock_stays_free_after_its_guard_has_ended(context: CaseContext) {
    let direct = context.client().await;
    join_all(["released", "broken"].map(async |end| {
        let proxy = context.proxy().await;
        let locks = context.locks_through(&proxy).await;
        for_first_requests(&context, &proxy, end, Action::Hold, 3, async |round| {
            let rule = round.arm();
            let guard = guard_of(&locks.lock(round.name()).wait_at_most(PATIENCE)).await;
            rule.end();
            if end == "broken" {
                direct.break_lock(&round.key(), &guard.holder()).or_fail("break_lock").await;
            }
            let _ = guard.release().await;
            sleep(NOTICED).await;
            deliver(&rule).await;
            let what =
                format!("the lock is free after its lease was {end} and a request arrived late ({})", round.fault());
            eventually(SOON, &what, async || is_unused(&direct, &round.key()).await).await;
        })
        .await;
    }))
    .await;
}

async fn renewal_does_not_restore_a_lease(context: CaseContext) {
    let direct = context.client().await;
    join_all(modes(&context, 1).into_iter().map(async |mode| {
        let proxy = context.proxy().await;
        let client = context.impatient_client(&proxy).await;
        for end in ["released", "expired"] {
            for_first_requests(&context, &proxy, &key_of((end, mode)), Action::Hold, 2, async |round| {
                let ttl = context.ttl(if end == "expired" { 1_000 } else { 60_000 });
                let request = || context.request_for(round.part(), ttl).with_mode(mode).with_op_timeout(OP_TIMEOUT);
                let (lease, rule) = within(PATIENCE, "a renewal reaches the proxy", async {
                    loop {
                        if let Some(delayed) = delay_a_renewal(round, &client, &request()).await {
                            return delayed;
                        }
                    }
                })
                .await;
                let mut expected = Vec::new();
                let mut is_released = true;
                if end == "expired" {
                    let next = wait_for(&direct, &context.request(round.part()).with_mode(rival(mode)));
                    expected.push(next.granted("the lease expires").await.lease);
                } else {
                    is_released = lease.release(now() + OP_TIMEOUT).await.is_ok();
                }
                deliver(&rule).await;
                if !is_released {
                    release_after_fault(&lease).await;
                }
                let holders = inspect(&direct, &round.key()).await.holders;
                assert!(
                    holders.iter().map(|holder| holder.id.clone()).eq(expected.iter().map(|lease| lease.holder())),
                    "a late renewal of a lease ({mode}, already {end}) changed the holders: {holders:?}"
                );
                join_all(expected.iter().map(release)).await;
            })
            .await;
        }
    }))
    .await;
}

/// Acquires a lease, arms the round's fault, and renews the lease. Returns `None` if the renewal failed before it
/// reached the proxy.
async fn delay_a_renewal(round: &Round<'_>, client: &Client, request: &Request) -> Option<(Arc<dyn Lease>, Rule)> {
    let lease = acquire_again(client, request).await;
    let before = lease.deadline().at();
    let rule = round.arm();
    let renewed = lease.renew(now() + NOTICED).await;
    if renewed.is_err() {
        assert!(lease.deadline().at() <= before, "a renewal failed, but extended the deadline");
        // The request may still be on its way to the proxy.
        let _ = tokio::time::timeout(OP_TIMEOUT, rule.triggered()).await;
    }
    rule.end();
    if renewed.is_ok() || rule.seen() > 0 {
        return Some((lease, rule));
    }
    rule.resume();
    release_after_fault(&lease).await;
    None
}

/// This delay is longer than the lifetime of a queue entry (rule E5), but much shorter than the request's TTL.
const VERY_LATE: Duration = Duration::from_millis(15_500);

async fn withdrawal_is_remembered_for_a_long_time(context: CaseContext) {
    let direct = context.client().await;
    let variants = [("withdraw", false), ("withdraw", true), ("break_lock", true)];
    join_all(variants.map(|variant| expect_late_request_is_refused(&context, &direct, variant, VERY_LATE))).await;
}

/// Holds back an acquire request, and calls `withdraw` or `break_lock` for its holder id. Delivers the request after
/// `delay`, and checks that it does not get the lock. With `is_repeated`, the client first repeats the request.
pub(super) async fn expect_late_request_is_refused(
    context: &CaseContext,
    direct: &Client,
    (call, is_repeated): (&str, bool),
    delay: Duration,
) {
    let part = key_of((call, is_repeated));
    let proxy = context.proxy().await;
    let client = context.impatient_client(&proxy).await;
    // Use another lock first. A client of a record store can then send its write as the first request, without a read
    // before it.
    context.with_suffix(&format!("first{part}")).warm_up(&client).await;
    let request = context.request(&part).with_op_timeout(OP_TIMEOUT);
    let rule = proxy.on(Requests::with(request.key().as_str()), 0, Action::Hold);
    if client.try_acquire(&request).await.is_err() && is_repeated {
        drop(retry("try_acquire", async || client.try_acquire(&request).await).await);
    }
    match call {
        "withdraw" => retry("withdraw", async || client.withdraw(&request).await).await,
        _ => drop(direct.break_lock(request.key(), &request.holder()).or_fail("break_lock").await),
    }
    assert!(rule.is_triggered(), "the proxy held back no request, because no request contained the lock's key");
    let end = now() + delay;
    // End other leases of this lock in every possible way. The store must still remember that it has to refuse the
    // delayed request.
    let other = || context.short_request(&part);
    let broken = acquire_now(direct, &other()).await;
    direct.break_lock(request.key(), &broken.holder()).or_fail("break_lock").await;
    direct.withdraw(&other()).or_fail("withdraw").await;
    release(&acquire_now(direct, &other()).await).await;
    if is_repeated {
        let _expires = acquire_now(direct, &other()).await;
    }
    sleep(end.since(now())).await;
    deliver(&rule).await;
    let info = inspect(direct, request.key()).await;
    let is_back = info.holders.iter().any(|holder| holder.id == request.holder());
    assert!(!is_back, "a request arrived {delay:?} after {call}, and took the lock: {info:?}");
}

async fn reply_after_the_deadline_does_not_restore_a_lease(context: CaseContext) {
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let client = context.client_with_timeout(&proxy, LocksBuilder::OP_TIMEOUT).await;
    let clock = Clock::system();
    let ttl = context.ttl(1_500);
    let unreleased = acquire_now(&client, &context.request_for("unreleased", ttl)).await;
    let lease = acquire_now(&client, &context.request_for("a", ttl)).await;
    let lost = proxy.on(Requests::with(&context.name("unreleased")), 0, Action::LoseRequest);
    let has_failed = unreleased.release(now() + OP_TIMEOUT).await.is_err();
    lost.end();
    retry("inspect", async || client.inspect(&context.key("a")).await).await;
    let deadline = lease.deadline().at();
    clock.sleep_until(deadline - ttl / 4).await;
    proxy.freeze(Direction::Down);
    let (renewed, ()) = tokio::join!(lease.renew(now() + SOON), async {
        clock.sleep_until(deadline + NOTICED / 5).await;
        proxy.heal().await;
    });
    assert!(renewed.is_err(), "a renewal succeeded, although its reply arrived after the deadline");
    assert!(lease.deadline().at() <= deadline, "a late reply extended a deadline that had already passed");
    // The store has extended the lease, so the client must still release it.
    retry("the release", async || lease.release(now() + SOON).await).await;
    let info = inspect(&direct, &context.key("a")).await;
    assert!(!info.is_held(), "a release after the deadline left the lease in the store: {info:?}");
    if has_failed {
        let next = wait_for(&direct, &context.request("unreleased")).granted("the lease expires").await.lease;
        let repeated = release(&unreleased).await;
        assert_eq!(repeated, Release::AlreadyLost, "wrong result of a repeated release of a lost lock");
        release(&next).await;
    }
}

/// The reply to a renewal or keep-alive arrives after the client has sent its next request. That next request never
/// reaches the store.
async fn late_reply_does_not_confirm_a_later_renewal(context: CaseContext) {
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let locks = context.locks_through(&proxy).await;
    let guard = guard_of(&locks.lock(context.name("a")).ttl(context.steady_ttl())).await;
    // Let the client start its watch.
    sleep(NOTICED).await;
    proxy.delay(Direction::Down, guard.ttl().mul_f64(0.3));
    for nth in 1..100 {
        proxy.on(Requests::all(), nth, Action::Hold);
    }
    let next = wait_for(&direct, &context.request("a"));
    tokio::select! {
        _ = next.granted_within(guard.ttl() + PATIENCE, "the lease expires, because no renewal reaches the store") => {}
        _ = guard.lost() => return,
    }
    assert!(!guard.is_valid(), "another client got the lock {:.1?} before the holder's deadline", guard.remaining());
}
