//! The cases of the group `modes` for several permits that become free at once, and for large limits.

use super::variants::{CROWDED, key_of, permit};
use crate::case::declare;
use crate::context::{
    CaseContext, NOTICED, OrFail, acquire_now, check_time, expect_held, now, release, sleep, wait_for,
};
use futures_util::future::join_all;
use std::time::Duration;

declare! {
    modes:
    permits_that_are_freed_together_go_to_as_many_waiters [Permits];
    large_limit_has_room_for_all_its_holders Slow [Permits];
}

async fn permits_that_are_freed_together_go_to_as_many_waiters(context: CaseContext) {
    let [holds, one, two] = context.clients().await;
    for variant @ (end, is_one_client) in [("release", true), ("release", false), ("break_lock", false)] {
        let part = key_of(variant);
        let request = || context.request(&part).with_mode(permit(2));
        let leases = [acquire_now(&holds, &request()).await, acquire_now(&holds, &request()).await];
        let mut calls = Vec::new();
        for client in [&one, if is_one_client { &one } else { &two }] {
            let request = request();
            let waiting = wait_for(client, &request);
            waiting.queued(&request).await;
            calls.push(waiting);
        }
        // Let the waiters start their watches.
        sleep(NOTICED / 5).await;
        let freed = now();
        join_all(leases.iter().map(async |lease| match end {
            "release" => drop(release(lease).await),
            _ => drop(holds.break_lock(&context.key(&part), &lease.holder()).or_fail("break_lock").await),
        }))
        .await;
        // No waiter releases its permit before both have one, because that would wake the other.
        let what = format!("the hand-over of two permits to two waiters after two simultaneous calls of {end}");
        for next in join_all(calls.into_iter().map(|waiting| waiting.granted(&what))).await {
            check_time(next.at.since(freed), context.hand_over_limit() + CROWDED, &what);
            release(&next.lease).await;
        }
    }
}

/// The limit does not fit into a byte. A slow store gets fewer holders.
async fn large_limit_has_room_for_all_its_holders(context: CaseContext) {
    const LIMIT: u32 = 260;
    const FEWEST: usize = 35;
    let client = context.client().await;
    let request = || context.request("a").with_mode(permit(LIMIT));
    let end = now() + Duration::from_millis(1_500);
    let mut leases = Vec::new();
    while leases.len() < FEWEST || leases.len() < LIMIT as usize && now() < end {
        leases.push(acquire_now(&client, &request()).await);
    }
    if leases.len() == LIMIT as usize {
        expect_held(&client, &request()).await;
    }
    for lease in &leases {
        release(lease).await;
    }
}
