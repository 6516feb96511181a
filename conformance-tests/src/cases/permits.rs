//! The cases of the group `modes` for several permits that become free at once, for large limits, and for limits that
//! change.

use super::variants::{CROWDED, cut_short, key_of, mixes_limits, permit};
use crate::case::declare;
use crate::context::{
    CaseContext, Must, NOTICED, OrFail, PATIENCE, acquire_now, check_time, expect_held, now, release, renew, sleep,
    wait_for, within,
};
use crate::unchecked::does_not_apply;
use dlock_core::Locks;
use dlock_core::backend::locked;
use futures_util::future::join_all;
use std::sync::Mutex;
use std::time::Duration;

declare! {
    modes:
    permits_that_are_freed_together_go_to_as_many_waiters [Permits] => Grant;
    large_limit_has_room_for_all_its_holders Slow [Permits] => TakeFree;
    smallest_limit_counts [Permits] => RefuseHeld;
    limit_changes_under_load Slow [Permits];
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

/// The limit does not fit into a byte. A slow store may get fewer holders.
async fn large_limit_has_room_for_all_its_holders(context: CaseContext) {
    const LIMIT: u32 = 260;
    const FEWEST: usize = 35;
    let client = context.client().await;
    let request = || context.request("a").with_mode(permit(LIMIT));
    let end = now() + context.time_for_many_leases();
    let mut leases = Vec::new();
    while leases.len() < FEWEST || leases.len() < LIMIT as usize && now() < end {
        leases.push(acquire_now(&client, &request()).await);
    }
    if leases.len() == LIMIT as usize {
        expect_held(&client, &request()).await;
    } else {
        cut_short("a lock with 260 permits in use");
    }
    for lease in &leases {
        release(lease).await;
    }
}

const ONE_LIMIT: &str = "the backend refuses permits with another limit";

async fn smallest_limit_counts(context: CaseContext) {
    let [one, two] = context.clients().await;
    if !mixes_limits(&context, &one).await {
        does_not_apply(ONE_LIMIT);
    }
    let request = |limit| context.request("a").with_mode(permit(limit));
    let old = acquire_now(&one, &request(2)).await;
    let mut new = vec![acquire_now(&two, &request(3)).await];
    expect_held(&two, &request(3)).await;
    let mut calls = Vec::new();
    for request in [request(3), request(3)] {
        let waiting = wait_for(&two, &request);
        waiting.queued(&request).await;
        calls.push(waiting);
    }
    let freed = now();
    release(&old).await;
    let what = "the hand-over of two permits after the only holder with the smaller limit has left";
    for next in join_all(calls.into_iter().map(|waiting| waiting.granted(what))).await {
        check_time(next.at.since(freed), context.hand_over_limit() + CROWDED, what);
        // A lease from a hand-over may last only as long as the waiter's queue entry (rule E6).
        renew(&next.lease).or_fail("a renewal").await;
        new.push(next.lease);
    }

    let lower = request(2);
    let waiting = wait_for(&one, &lower);
    waiting.queued(&lower).await;
    release(&new[0]).await;
    sleep(NOTICED / 2).await;
    assert!(!waiting.is_finished(), "a waiter that allows 2 holders has stopped waiting, although 2 others are left");
    release(&new[1]).await;
    let lower = waiting.granted("a waiter with a smaller limit gets its permit").await.lease;
    expect_held(&two, &request(3)).await;
    release(&lower).await;
    release(&new[2]).await;
}

/// The tasks change their limit one after the other, as the replicas of a rollout do.
async fn limit_changes_under_load(context: CaseContext) {
    const ROLLOUTS: [u32; 4] = [2, 4, 1, 3];
    if !mixes_limits(&context, &context.client().await).await {
        does_not_apply(ONE_LIMIT);
    }
    let clients = [context.locks().await, context.locks().await, context.locks().await];
    let inside = Mutex::new(Vec::new());
    let replica = async |task: usize, locks: &Locks| {
        for turn in 0..ROLLOUTS.len() * 2 {
            let limit = ROLLOUTS[((turn + task % 2) / 2) % ROLLOUTS.len()];
            let guard = locks.lock(context.name("a")).permits(limit).acquire();
            let guard = within(PATIENCE, "each task gets a permit", guard).await.must("acquire");
            let limits = {
                let mut inside = locked(&inside);
                inside.push((task, limit));
                inside.iter().map(|(_, limit)| *limit as usize).collect::<Vec<_>>()
            };
            assert!(
                limits.iter().all(|limit| limits.len() <= *limit),
                "holders with these limits have met: {limits:?}"
            );
            sleep(Duration::from_millis(10)).await;
            locked(&inside).retain(|(other, _)| *other != task);
            guard.release().or_fail("release").await;
        }
    };
    join_all((0..6).map(|task| replica(task, &clients[task % clients.len()]))).await;
}
