//! The cases for the watches of a store with sessions that need only its backend.

use super::inject::{SOON, deliver, for_first_requests};
use super::races::patient_client;
use crate::case::declare;
use crate::context::{
    CaseContext, Client, NOTICED, OP_TIMEOUT, OrFail, PATIENCE, STEADY, Waiting, acquire_now, eventually, inspect,
    release, retry, sleep, wait_through_faults,
};
use crate::proxy::Action;
use crate::unchecked::does_not_apply;
use dlock_core::backend::Attempt;
use dlock_core::{LockKey, Mode};
use futures_util::future::join_all;

declare! {
    hand_over:
    waiter_that_is_removed_while_its_watch_begins_gets_no_lease [Session, Can(Proxy)];
    waiter_that_is_removed_during_an_outage_gets_no_lease [Session, Can(Proxy)];
    dropped_watches_end_on_the_server Alone [Session];
}

async fn client_of_one_store(context: &CaseContext) -> Client {
    let client = context.client().await;
    if client.name() == "move" {
        does_not_apply("one of the two stores may have no sessions");
    }
    client
}

/// Checks that a waiter whose entry was removed has joined the queue again before it got the lock.
async fn expect_real_grant(direct: &Client, key: &LockKey, waiting: Waiting, when: &str) {
    let lease = waiting.granted("a removed waiter joins the queue again, and gets the lock").await.lease;
    let is_stored = inspect(direct, key).await.holders.iter().any(|holder| holder.id == lease.holder());
    assert!(
        is_stored,
        "a waiter whose entry was removed {when} got a lease without an entry, so another client can hold the lock \
         too; check SessionStore::watch_hand_over"
    );
    direct.break_lock(key, &lease.holder()).or_fail("break_lock").await;
}

async fn waiter_that_is_removed_while_its_watch_begins_gets_no_lease(context: CaseContext) {
    let direct = client_of_one_store(&context).await;
    let (proxy, client) = patient_client(&context).await;
    for_first_requests(&context, &proxy, "", Action::Hold, 4, async |round| {
        let lease = acquire_now(&direct, &context.request(round.part())).await;
        let request = context.request(round.part());
        let rule = round.arm();
        let waiting = wait_through_faults(&client, &request);
        round.wait_for_fault(&rule, NOTICED).await;
        direct.break_lock(&round.key(), &request.holder()).or_fail("break_lock").await;
        deliver(&rule).await;
        sleep(NOTICED).await;
        release(&lease).await;
        expect_real_grant(&direct, &round.key(), waiting, "between its read and its watch").await;
    })
    .await;
}

async fn waiter_that_is_removed_during_an_outage_gets_no_lease(context: CaseContext) {
    let direct = client_of_one_store(&context).await;
    let proxy = context.proxy().await;
    let client = context.client_with_timeout(&proxy, STEADY).await;
    let lease = acquire_now(&direct, &context.request("a")).await;
    let request = context.request("a").with_op_timeout(STEADY);
    let waiting = wait_through_faults(&client, &request);
    waiting.queued(&request).await;
    // Let the waiter begin its watch.
    sleep(NOTICED).await;
    proxy.cut().await;
    sleep(NOTICED).await;
    direct.break_lock(request.key(), &request.holder()).or_fail("break_lock").await;
    proxy.heal().await;
    let other = context.request("other").with_op_timeout(STEADY);
    retry("withdraw after an outage", async || client.withdraw(&other).await).await;
    // The store may restore its watch on the new connection.
    sleep(OP_TIMEOUT).await;
    release(&lease).await;
    expect_real_grant(&direct, request.key(), waiting, "during an outage").await;
}

async fn dropped_watches_end_on_the_server(context: CaseContext) {
    const WAITS: usize = 20;
    /// The holder watches its entry, and each client may keep a few watches for all its locks.
    const KEPT: usize = 6;
    let watches = async || context.watches().await.or_stop("whether a dropped watch ends on the server");
    let before = watches().await;
    let [holder, client] = context.clients().await;
    let lease = acquire_now(&holder, &context.request("a")).await;
    let wait_and_give_up = async |mode, time| {
        let request = context.request("a").with_mode(mode);
        let give_up = async {
            eventually(PATIENCE, "a waiter joins the queue", async || request.was_queued()).await;
            sleep(time).await;
            request.cancel().fire();
        };
        let (attempt, ()) = tokio::join!(client.acquire(&request).or_fail("acquire"), give_up);
        assert!(matches!(attempt, Attempt::Held(_)), "a waiter got a lock that is held");
    };
    let expect_ended = async |method: &str| {
        let what = format!("the server has no watch of {WAITS} cancelled waits, which have called {method}");
        eventually(SOON, &what, async || watches().await <= before + KEPT).await;
    };
    for _ in 0..WAITS {
        wait_and_give_up(Mode::Exclusive, NOTICED / 10).await;
    }
    expect_ended("SessionStore::watch_hand_over, or else SessionStore::watch").await;
    // Only the first waiter of a queue uses `watch_hand_over`.
    join_all((0..WAITS).map(|_| wait_and_give_up(Mode::Exclusive, NOTICED))).await;
    expect_ended("SessionStore::watch").await;
    // Those waiters have watched each other's entries, whose deletion may end a watch anyway. Shared waiters all watch
    // the holder's entry, which stays.
    if context.capabilities.shared {
        join_all((0..WAITS).map(|_| wait_and_give_up(Mode::Shared, NOTICED))).await;
        expect_ended("SessionStore::watch for a shared lock").await;
    }
    release(&lease).await;
}
