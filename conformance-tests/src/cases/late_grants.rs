//! The cases of the group `lost_replies` in which a waiter learns late of its grant.

use super::inject::{RECOVERY, release_after_fault};
use crate::case::declare;
use crate::context::{
    CaseContext, Client, Granted, OP_TIMEOUT, PATIENCE, Waiting, acquire_now, eventually, expect_held, in_time,
    release, sleep, wait_for, wait_through_faults, within,
};
use crate::proxy::{Action, Direction, Requests};
use std::time::Duration;

declare! {
    lost_replies:
    grant_during_an_outage_is_noticed_soon [Can(Proxy)] => Grant;
    grant_that_arrives_too_late_is_ignored [Can(Proxy), OwnTtl];
    grant_for_an_expired_queue_entry_is_ignored [Can(Proxy), OwnTtl];
}

async fn grant_during_an_outage_is_noticed_soon(context: CaseContext) {
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let client = context.impatient_client(&proxy).await;
    for round in 0..3 {
        let part = format!("r{round}-");
        let lease = acquire_now(&direct, &context.request(&part)).await;
        let waiting = wait_through_faults(&client, &context.request(&part).with_op_timeout(OP_TIMEOUT));
        context.queued(&direct, &part, 1).await;
        proxy.freeze(Direction::Down);
        release(&lease).await;
        // The notification is lost together with the connection.
        proxy.cut().await;
        // Let the first attempt to reconnect fail.
        sleep(OP_TIMEOUT / 4).await;
        proxy.heal().await;
        let limit = RECOVERY + context.hand_over_limit();
        let next =
            in_time(limit, "a waiter notices a grant from an outage", waiting.granted("the waiter gets the lock"))
                .await;
        release_after_fault(&next.lease).await;
    }
}

async fn grant_that_arrives_too_late_is_ignored(context: CaseContext) {
    for repeat_arrives in [false, true] {
        late_grant(&context, repeat_arrives).await;
    }
}

async fn late_grant(context: &CaseContext, repeat_arrives: bool) {
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let client = context.impatient_client(&proxy).await;
    let part = format!("{repeat_arrives}-");
    let first = acquire_now(&direct, &context.request(&part)).await;
    let request = context.short_request(&part).with_op_timeout(OP_TIMEOUT);
    let late = wait_through_faults(&client, &request);
    context.queued(&direct, &part, 1).await;
    if repeat_arrives {
        proxy.freeze(Direction::Down);
        release(&first).await;
        // Wait for the waiter's next request. Some backends never send one, so give up after `OP_TIMEOUT`.
        let repeats = proxy.count(Requests::with(&context.name(&part)));
        let asks = eventually(PATIENCE, "the waiter asks again", async || repeats.seen() > 0);
        let _ = tokio::time::timeout(OP_TIMEOUT, asks).await;
        proxy.freeze(Direction::Up);
    } else {
        proxy.freeze_both();
        release(&first).await;
    }
    let next = next_after(context, &direct, &part, request.ttl().get()).await;
    let asked = proxy.count(Requests::with(&context.name(&part)));
    proxy.heal().await;
    // The old grant arrives now, and the waiter must ignore it.
    eventually(PATIENCE, "the waiter goes on", async || asked.seen() > 0 || late.is_finished()).await;
    expect_held(&direct, &context.request(&part)).await;
    check_late_waiter(late, next).await;
}

/// Waits until the first waiter's queue entry has expired and the next client gets the lock.
async fn next_after(context: &CaseContext, direct: &Client, part: &str, ttl: Duration) -> Granted {
    let next = wait_for(direct, &context.request(part));
    let limit = 2 * context.expiry_limit(ttl) + PATIENCE;
    next.granted_within(limit, "the next client gets the lock").await
}

/// Checks that the delayed waiter and the next client do not hold the lock at the same time.
async fn check_late_waiter(late: Waiting, next: Granted) {
    if late.is_finished() {
        let late = late.granted("the waiter gets the lock").await.lease;
        let overlap = late.deadline().at().since(next.at);
        assert!(
            overlap.is_zero(),
            "a waiter relied on an old grant for {overlap:.1?} while another client held the lock"
        );
        release_after_fault(&late).await;
        release(&next.lease).await;
        return;
    }
    release(&next.lease).await;
    let late = late.granted("the waiter queues again and gets the lock").await.lease;
    let has_expired = late.deadline().at() <= next.at;
    assert!(
        late.token() > next.lease.token() || has_expired,
        "a waiter got the lock by an old grant, and has an old token"
    );
    release_after_fault(&late).await;
}

async fn grant_for_an_expired_queue_entry_is_ignored(context: CaseContext) {
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let client = context.impatient_client(&proxy).await;
    context.warm_up(&client).await;
    let first = acquire_now(&direct, &context.request("a")).await;
    let ttl = context.ttl(1_000);
    let request = context.request_for("a", ttl).with_op_timeout(4 * OP_TIMEOUT);
    // The proxy drops the reply to the waiter's first request, and delays the second request. As a result, the grant
    // for the old queue entry arrives first.
    let asks = Requests::with(&context.name("a"));
    proxy.freeze(Direction::Down);
    let late = wait_through_faults(&client, &request);
    // With some backends, a waiter needs a reply from the store before it can join the queue. Continue after the
    // timeout, even if the waiter has not joined yet.
    let _ = tokio::time::timeout(OP_TIMEOUT, context.queued(&direct, "a", 1)).await;
    proxy.cut().await;
    sleep(ttl.mul_f64(0.6)).await;
    let repeated = proxy.on(asks.clone(), 0, Action::Hold);
    proxy.heal().await;
    within(PATIENCE, "the waiter asks again", repeated.triggered()).await;
    release(&first).await;
    let next = next_after(&context, &direct, "a", ttl).await;
    let asked = proxy.count(asks);
    repeated.resume();
    // A correct waiter ignores the grant for its old queue entry, and sends another request.
    eventually(PATIENCE, "the waiter goes on", async || asked.seen() > 0 || late.is_finished()).await;
    expect_held(&direct, &context.request("a")).await;
    check_late_waiter(late, next).await;
}
