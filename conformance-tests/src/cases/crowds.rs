//! The cases of the group `waiting` that check what many waiters cost.

use super::waiting::Crowd;
use crate::case::declare;
use crate::context::{
    CaseContext, Must, NOTICED, OP_TIMEOUT, OrFail, PATIENCE, acquire_now, in_time, inspect, joined, now, release,
    renew, sleep, wait_through_faults, waiters, within,
};
use crate::unchecked::stop;
use dlock_core::Locks;
use dlock_core::backend::{Lease, Wake};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

declare! {
    waiting:
    many_waits_do_not_delay_other_calls Alone [] => ShowWaiters, Call, Return;
    hundreds_of_waiters_get_the_lock Alone Slow [] => Call;
    cost_of_a_hand_over_does_not_grow_with_the_queue Alone [Event, Can(Requests)];
    cost_of_a_hand_over_does_not_grow_with_other_queues Alone Slow [Event, Can(Requests)];
}

/// Acquires locks, and makes a second client wait for each of them. Returns the leases and the waiting tasks.
async fn wait_for_many(context: &CaseContext, waits: &Locks, count: usize) -> (Vec<Arc<dyn Lease>>, JoinSet<()>) {
    let holder = context.client().await;
    let mut held = Vec::new();
    let mut tasks = JoinSet::new();
    for number in 0..count {
        let key = format!("held/{number}");
        held.push(acquire_now(&holder, &context.request(&key)).await);
        let lock = waits.lock(context.name(&key));
        tasks.spawn(async move { drop(lock.acquire().or_fail("a waiting acquire").await) });
    }
    for number in 0..count {
        if number + 1 == count || context.capabilities.shows.waiters {
            let key = format!("held/{number}");
            tokio::select! {
                () = context.queued(&holder, &key, 1) => {}
                Some(ended) = tasks.join_next() => {
                    joined(ended);
                    panic!("a waiter got a lock that another client holds");
                }
            }
        }
    }
    (held, tasks)
}

async fn many_waits_do_not_delay_other_calls(context: CaseContext) {
    let locks = context.locks().await;
    let client = locks.backend();
    let own = acquire_now(client, &context.request("own")).await;
    // A waiter that polls a queue also writes, to refresh its entry. Those stores are too slow for many waiters.
    let polls_a_queue = context.capabilities.wake != Wake::Event && context.capabilities.shows.waiters;
    let count = if polls_a_queue { 16 } else { 64 };
    let (held, waiting) = wait_for_many(&context, &locks, count).await;
    in_time(OP_TIMEOUT, "a renewal while the client waits for other locks", renew(&own)).or_fail("a renewal").await;
    in_time(OP_TIMEOUT, "a lock is acquired while the client waits for others", async {
        release(&acquire_now(client, &context.request("free")).await).await;
    })
    .await;
    in_time(OP_TIMEOUT, "a release while the client waits for other locks", release(&own)).await;
    drop(waiting);
    for lease in &held {
        release(lease).await;
    }
}

async fn hundreds_of_waiters_get_the_lock(context: CaseContext) {
    /// The case checks that the queue keeps moving, not how long it takes to serve everybody.
    const WHOLE_CROWD: Duration = Duration::from_secs(3600);
    // Start more than 128 waiters, the maximum queue length of some backends. If waiters poll, start fewer of them,
    // because polling causes load.
    let size = if context.capabilities.wake == Wake::Event { 150 } else { 40 };
    let clients: [_; 4] = context.clients().await;
    let lease = acquire_now(&clients[0], &context.request("a")).await;
    let mut crowd = JoinSet::new();
    for number in 0..size {
        // Calls may fail, because a small server may be too slow for this many waiters.
        let waiting = wait_through_faults(&clients[number % 4], &context.request("a"));
        crowd.spawn(async move {
            release(&waiting.granted_within(WHOLE_CROWD, "a waiter of the crowd gets the lock").await.lease).await;
        });
    }
    for _ in 0..4 {
        let locks = context.locks().await;
        for _ in 0..25 {
            let lock = locks.lock(context.name("a")).wait_at_most(WHOLE_CROWD);
            crowd.spawn(async move {
                let guard = loop {
                    match lock.acquire().await {
                        Err(error) if error.is_retryable() => {}
                        acquired => break acquired.must("a waiter of the crowd"),
                    }
                };
                guard.release().or_fail("release").await;
            });
        }
    }
    // Wait until the queue stops growing.
    let mut before = 0;
    loop {
        sleep(NOTICED).await;
        let queued = waiters(&clients[0], &context.key("a")).await.len();
        if queued == before {
            break;
        }
        before = queued;
    }
    release(&lease).await;
    while let Some(served) = within(2 * PATIENCE, "the next waiter gets the lock", crowd.join_next()).await {
        joined(served);
    }
}

/// Returns the average number of requests per hand-over with this many waiters.
async fn cost_of_a_hand_over(context: &CaseContext, key: &str, waiters: usize) -> f64 {
    let [one, two] = context.clients().await;
    let lease = acquire_now(&one, &context.request(key)).await;
    let mut crowd = Crowd::default();
    for number in 0..waiters {
        crowd.add(&two, &context.request(key), number);
    }
    context.queued(&one, key, waiters).await;
    // New holders and waiters send a few more requests during their first second, for example to fetch labels. Wait
    // until they are done, so that only the hand-overs are counted.
    sleep(Duration::from_secs(1)).await;
    let before = context.harness.requests().await.expect("the harness counts requests");
    let start = now();
    release(&lease).await;
    crowd.served().await;
    let after = context.harness.requests().await.expect("the harness counts requests");
    #[allow(clippy::cast_precision_loss, reason = "small numbers")]
    let cost = (after - before) as f64 / (waiters + 1) as f64;
    // Each waiter also refreshes its queue entry. These requests depend on the elapsed time, and not on the hand-overs.
    (cost - now().since(start).as_secs_f64().floor()).max(1.0)
}

/// Measures until the cost is at most `limit`, and returns the least cost. Waiters refresh their entries together,
/// every few seconds, which adds requests to some measurements. A backend that wakes too many waiters adds them to all.
async fn least_cost(context: &CaseContext, key: &str, waiters: usize, limit: f64) -> f64 {
    let end = now() + PATIENCE;
    let mut least = f64::INFINITY;
    let mut round = 0;
    while least > limit && now() < end {
        // Growing pauses move the measurement away from the refreshes.
        sleep(Duration::from_millis(300) * round).await;
        least = least.min(cost_of_a_hand_over(context, &format!("{key}-{round}"), waiters).await);
        round += 1;
    }
    least
}

/// Ends the case if the store is slow. Its queues are then shorter than 64 waiters (rule E7), and the waiters'
/// refreshes outnumber the requests of a hand-over.
async fn stop_if_too_slow(context: &CaseContext) {
    let client = context.client().await;
    for _ in 0..10 {
        let start = now();
        inspect(&client, &context.key("free")).await;
        if now().since(start) < Duration::from_millis(15) {
            return;
        }
    }
    stop("the store is too slow to count the requests of a hand-over");
}

async fn cost_of_a_hand_over_does_not_grow_with_the_queue(context: CaseContext) {
    stop_if_too_slow(&context).await;
    let few = cost_of_a_hand_over(&context, "few", 8).await;
    let limit = few * 1.5 + 1.0;
    let many = least_cost(&context, "many", 64, limit).await;
    assert!(many <= limit, "a hand-over costs {few:.1} requests with 8 waiters, and {many:.1} with 64");
}

async fn cost_of_a_hand_over_does_not_grow_with_other_queues(context: CaseContext) {
    stop_if_too_slow(&context).await;
    let alone = cost_of_a_hand_over(&context, "alone", 8).await;
    let (held, waiting) = wait_for_many(&context, &context.locks().await, 64).await;
    let limit = alone * 1.5 + 1.0;
    let among_others = least_cost(&context, "among-others", 8, limit).await;
    assert!(
        among_others <= limit,
        "a hand-over costs {alone:.1} requests, and {among_others:.1} while others wait for 64 other locks"
    );
    drop(waiting);
    for lease in &held {
        release(lease).await;
    }
}
