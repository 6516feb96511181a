//! The cases of the group `basics` for mistakes that make other cases fail in misleading ways.

use crate::case::declare;
use crate::context::{
    CaseContext, Client, NOTICED, OrFail, PATIENCE, STALL, STEADY, acquire_now, eventually, expect_held, inspect, now,
    release, retry, sleep, wait_for, waiters,
};
use crate::unchecked::{does_not_apply, not_checked, stop};
use dlock_core::backend::{Attempt, Lease, Lifetime};
use dlock_core::{Error, ErrorKind, FencingToken};
use futures_util::future::join_all;
use std::sync::Arc;

declare! {
    basics:
    withdrawal_spares_the_holder [];
    lease_expires_without_any_call [OwnTtl, QuickExpiry];
    failed_try_leaves_the_lease_alone [OwnTtl, QuickExpiry];
    waiter_reports_that_it_waits [] => ReportWait;
    new_connection_reaches_the_same_locks [Can(Proxy)];
    queue_keeps_its_order_when_a_number_gets_another_digit First [];
}

async fn withdrawal_spares_the_holder(context: CaseContext) {
    let [one, two] = context.clients().await;
    let key = context.key("a");
    let lease = acquire_now(&one, &context.request("a")).await;
    // A store with sessions withdraws nothing for a client that has none.
    context.warm_up(&two).await;
    for client in [&two, &one] {
        client.withdraw(&context.request("a")).or_fail("withdraw").await;
        let is_held = inspect(&two, &key).await.is_held();
        assert!(is_held, "withdraw freed the lock of another request, so it does not compare the holder id");
    }
    release(&lease).await;
}

async fn lease_expires_without_any_call(context: CaseContext) {
    let [one, two] = context.clients().await;
    let lease = acquire_now(&one, &context.short_request("a")).await;
    let is_free = async || !inspect(&two, &context.key("a")).await.is_held();
    let what = format!("a lease with a TTL of {:?} expires", lease.ttl());
    eventually(context.expiry_limit(lease.ttl()) + STALL, &what, is_free).await;
}

async fn failed_try_leaves_the_lease_alone(context: CaseContext) {
    let [one, two] = context.clients().await;
    let long = acquire_now(&one, &context.request("long")).await;
    expect_held(&two, &context.short_request("long")).await;
    let short = acquire_now(&one, &context.short_request("short")).await;
    let is_acquired = async || match two.try_acquire(&context.request("short")).or_fail("try_acquire").await {
        Attempt::Acquired(next) => {
            release(&next).await;
            true
        }
        Attempt::Held(_) => false,
    };
    let what = format!("a lease with a TTL of {:?} expires while another client keeps trying the lock", short.ttl());
    eventually(context.expiry_limit(short.ttl()) + STALL, &what, is_acquired).await;
    sleep(NOTICED).await;
    let is_kept = inspect(&two, &context.key("long")).await.is_held() || long.deadline().at() <= now();
    assert!(is_kept, "a long lease has ended early, after another client's failed try with a short TTL");
    release(&long).await;
}

async fn waiter_reports_that_it_waits(context: CaseContext) {
    let [one, two] = context.clients().await;
    let lease = acquire_now(&one, &context.request("a")).await;
    let request = context.request("a");
    let waiting = wait_for(&two, &request);
    waiting.queued(&request).await;
    release(&lease).await;
    release(&waiting.granted("the waiter gets the released lock").await.lease).await;
}

async fn new_connection_reaches_the_same_locks(context: CaseContext) {
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let client = context.client_with_timeout(&proxy, STEADY).await;
    let key = context.key("a");
    let lease = acquire_now(&direct, &context.request("a")).await;
    let is_held = async || {
        let no_answer = |_| Err(Error::new(ErrorKind::Unavailable, "no answer in time"));
        let inspect = async || tokio::time::timeout(STEADY, client.inspect(&key)).await.unwrap_or_else(no_answer);
        retry("inspect on a new connection", inspect).await.is_held()
    };
    assert!(
        is_held().await,
        "a client of Harness::proxied_client does not see the lock of a client of Harness::client"
    );
    proxy.cut().await;
    proxy.heal().await;
    // Calls at the same time reach several connections of a pool.
    let seen = join_all([(); 3].map(|()| is_held())).await;
    assert!(
        !seen.contains(&false),
        "a connection that replaced a broken one does not see a held lock, so it lacks a setting of the first one, \
         such as the database"
    );
    release(&lease).await;
}

const SORTED_AS_TEXT: &str = "if the queue is sorted as text, 10 comes before 9";

async fn queue_keeps_its_order_when_a_number_gets_another_digit(context: CaseContext) {
    let [one, two] = context.clients().await;
    let has_session = context.capabilities.lifetime == Lifetime::Session;
    if has_session {
        // The order of the entries also decides who holds the lock.
        pass_a_power_of_ten(&context, [&one, &two]).await;
    }
    match (context.capabilities.fifo, has_session) {
        (true, _) => {}
        (false, true) => return,
        (false, false) => does_not_apply("not FIFO"),
    }
    if !context.capabilities.shows.waiters {
        stop("the order of more than ten waiters; show the waiters in inspect");
    }
    // A store may also count the entries of each lock, from 0 or from 1.
    let key = context.key("counted");
    let lease = acquire_now(&one, &context.request("counted")).await;
    // Ten waiters in one client could use up its connections, which is the subject of a later case.
    let clients: [_; 4] = context.clients().await;
    let mut calls = Vec::new();
    let mut order = Vec::new();
    for number in 1..=10 {
        let request = context.request("counted");
        let waiting = wait_for(&clients[number % clients.len()], &request);
        let has_arrived = async || waiting.is_finished() || waiters(&one, &key).await.len() == number;
        eventually(PATIENCE, "inspect shows a new waiter", has_arrived).await;
        assert!(!waiting.is_finished(), "waiter {number} overtook the holder; {SORTED_AS_TEXT}");
        order.push(request.holder());
        calls.push(waiting);
    }
    let shown = waiters(&one, &key).await;
    let positions: Vec<_> = shown.iter().filter_map(|id| order.iter().position(|other| other == id)).collect();
    assert!(positions.is_sorted(), "the waiters stand in the order {positions:?}; {SORTED_AS_TEXT}");
    release(&lease).await;
    join_all(
        calls
            .into_iter()
            .map(|waiting| async move { release(&waiting.granted("each waiter gets the lock").await.lease).await }),
    )
    .await;
}

/// Queues waiters behind holders until the store's revision has another digit. Each holder begins before the previous
/// one gets its waiter, so the digit arrives between a holder and its waiter, whatever else writes to the store.
async fn pass_a_power_of_ten(context: &CaseContext, [one, two]: [&Client; 2]) {
    /// The case starts first, so a new store is at most this far from its next power of ten.
    const REACH: u64 = 1_000;
    let revision = |lease: &Arc<dyn Lease>| (lease.token().0 / FencingToken::from_revision(1).0).max(1);
    let mut holder = acquire_now(one, &context.request("0")).await;
    let goal = 10_u64.saturating_pow(revision(&holder).ilog10() + 1);
    let end = now() + PATIENCE;
    for round in 0..REACH {
        let next = acquire_now(one, &context.request(&(round + 1).to_string())).await;
        let request = context.request(&round.to_string());
        let waiting = wait_for(two, &request);
        waiting.queued(&request).await;
        assert!(
            !waiting.is_finished(),
            "a waiter overtook the holder of revision {}; {SORTED_AS_TEXT}",
            revision(&holder)
        );
        release(&holder).await;
        release(&waiting.granted("the waiter gets the released lock").await.lease).await;
        holder = next;
        if revision(&holder) >= goal || goal - revision(&holder) > REACH || now() > end {
            break;
        }
    }
    if revision(&holder) < goal {
        not_checked(
            "the order of a queue when a revision gets another digit; use a new store, whose revision is below 1,000",
        );
    }
    release(&holder).await;
}
