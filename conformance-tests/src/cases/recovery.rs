//! Checks that waiters and holders carry on correctly after a fault, a restart or a loss of data.

use super::inject::{RECOVERY, Round, SOON, deliver, for_first_requests, release_after_fault, retry};
use super::tokens::clock_passes;
use super::variants::{Origin, expect_stored, key_of, modes, permit, remaining_of, rival};
use crate::Fault;
use crate::case::{Requirement, declare};
use crate::context::{
    CaseContext, Client, NOTICED, OP_TIMEOUT, OrFail, PATIENCE, acquire_now, can_check_the_queue, check_time,
    eventually, expect_held, expect_holders, in_time, inspect, is_unused, now, release, renew_in_time, sleep, wait_for,
    wait_through_faults, waiters, within,
};
use crate::delay::{QUEUE_TTL, check_until};
use crate::proxy::{Action, Direction};
use crate::unchecked::not_checked;
use dlock_core::backend::{Attempt, Lifetime};
use dlock_core::{Effect, ErrorKind, Mode};
use futures_util::future::join_all;
use std::time::Duration;

declare! {
    recovery:
    waiter_keeps_its_place_after_a_fault_in_any_request Slow [Can(Proxy)];
    waiter_whose_entry_vanished_in_an_outage_queues_again Slow [Can(Proxy), QuickExpiry] => Call;
    waiters_are_notified_after_each_outage Slow [Can(Proxy)] => Grant;
    repeated_try_leaves_no_queue_entry [Can(Proxy)] => FreeAfterFault;
    failed_call_that_changed_the_store_is_in_doubt Slow [Can(Proxy)];
    each_call_keeps_its_own_time_limit Slow [Can(Proxy)];
    every_change_survives_a_restart Alone Slow [Can(Restart), LeasesSurviveRestart];
    old_leases_are_lost_after_a_loss_of_data Alone [Can(LoseData)];
}

async fn waiter_keeps_its_place_after_a_fault_in_any_request(context: CaseContext) {
    let direct = context.client().await;
    let mut actions = vec![Action::LoseRequest, Action::LoseReply];
    if context.can_check("a waiter whose request arrives late", &[Requirement::Can(Fault::LateRequests)]) {
        actions.push(Action::Hold);
    }
    if context.can_check("a waiter whose request arrives twice", &[Requirement::Can(Fault::Twice)]) {
        actions.push(Action::Twice);
    }
    join_all(actions.into_iter().map(async |action| {
        let proxy = context.proxy().await;
        let client = context.impatient_client(&proxy).await;
        for_first_requests(&context, &proxy, "", action, 4, async |round| {
            wait_through_a_fault(&context, round, [&client, &direct]).await;
        })
        .await;
    }))
    .await;
}

async fn wait_through_a_fault(context: &CaseContext, round: &Round<'_>, [client, direct]: [&Client; 2]) {
    let fault = round.fault();
    let lease = acquire_now(direct, &context.request(round.part())).await;
    let rule = round.arm();
    let request = round.request();
    let end = now() + QUEUE_TTL;
    let first = wait_through_faults(client, &request);
    first.queued(&request).await;
    let behind = context.request(round.part());
    let second = context.capabilities.fifo.then(|| wait_for(direct, &behind));
    if let Some(second) = &second {
        second.queued(&behind).await;
    }
    sleep(NOTICED).await;
    // If the proxy has held back a request, forward it now. Other kinds of fault stay armed, and may hit a request
    // during the hand-over.
    rule.resume();
    if rule.is_triggered() && round.action() == Action::Hold {
        deliver(&rule).await;
    }
    if context.shows_order() {
        let queue = waiters(direct, &round.key()).await;
        let expected = [request.holder(), behind.holder()];
        let mistake = format!("after {fault} of the first waiter, the queue is {queue:?}, not {expected:?}");
        check_until(end, queue == expected, &mistake);
    }
    release(&lease).await;
    let what = format!("the hand-over to the first waiter after {fault}");
    let next = in_time(RECOVERY + context.hand_over_limit(), &what, first.granted(&what)).await.lease;
    rule.end();
    round.expect_holder(direct, &next).await;
    expect_stored(context, direct, &round.key(), &next, &fault).await;
    assert!(next.token() > lease.last_token(), "the token did not increase after {fault}");
    release_after_fault(&next).await;
    if let Some(second) = second {
        let what = format!("the hand-over to the second waiter after {fault} of the first one");
        release(&in_time(RECOVERY + context.hand_over_limit(), &what, second.granted(&what)).await.lease).await;
    }
    round.expect_free(direct).await;
}

/// The holder releases some locks while the waiters' client is reconnecting, and the other locks after it has
/// reconnected.
async fn waiters_are_notified_after_each_outage(context: CaseContext) {
    // A waiter that has missed the notification repeats its request only after five seconds (rule E5).
    let limit = Duration::from_secs(2) + context.hand_over_limit();
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let client = context.impatient_client(&proxy).await;
    for outage in 1..=2 {
        let locks = join_all([0, 10, 30, 80, 200, 800].map(async |millis| {
            let part = key_of((outage, millis));
            let lease = acquire_now(&direct, &context.request(&part)).await;
            let request = context.request(&part).with_op_timeout(OP_TIMEOUT);
            let waiting = wait_through_faults(&client, &request);
            waiting.queued(&request).await;
            (Duration::from_millis(millis), lease, waiting)
        }))
        .await;
        sleep(NOTICED / 2).await;
        proxy.cut().await;
        sleep(NOTICED / 5).await;
        proxy.heal().await;
        join_all(locks.into_iter().map(async |(delay, lease, waiting)| {
            sleep(delay).await;
            release(&lease).await;
            let what = format!("the hand-over of a lock that was released {delay:?} after outage {outage}");
            let next = in_time(limit, &what, waiting.granted(&what)).await;
            release_after_fault(&next.lease).await;
        }))
        .await;
    }
}

async fn failed_call_that_changed_the_store_is_in_doubt(context: CaseContext) {
    let direct = context.client().await;
    join_all([Action::Refuse, Action::LoseReply, Action::Stall].map(async |action| {
        let proxy = context.proxy().await;
        let client = context.impatient_client(&proxy).await;
        for call in ["try_acquire", "acquire", "release", "withdraw", "break_lock"] {
            // Skip this combination, because a stalled `break_lock` takes five seconds to time out.
            if (call, action) == ("break_lock", Action::Stall) {
                continue;
            }
            for_first_requests(&context, &proxy, &key_of(call), action, 3, async |round| {
                round.begin(call);
                let request = round.request();
                // The previous round may have left a broken connection behind.
                let earlier = round.request();
                let lease = acquire_now(&client, &earlier).await;
                let adds = call.ends_with("acquire");
                if adds {
                    release_after_fault(&lease).await;
                }
                let rule = round.arm();
                let result = within(PATIENCE, call, async {
                    match call {
                        "try_acquire" => client.try_acquire(&request).await.map(drop),
                        "acquire" => client.acquire(&request).await.map(drop),
                        "release" => lease.release(now() + OP_TIMEOUT).await.map(drop),
                        "withdraw" => client.withdraw(&earlier).await,
                        _ => client.break_lock(&round.key(), &lease.holder()).await.map(|was_there| {
                            assert!(was_there, "break_lock returned false for a holder after {}", round.fault());
                        }),
                    }
                })
                .await;
                rule.end();
                let has_changed = is_unused(&direct, &round.key()).await != adds;
                match result {
                    Ok(()) => {
                        assert!(has_changed, "{call} reported success after {}, but changed nothing", round.fault())
                    }
                    Err(error) => {
                        round.check_error(&error);
                        assert!(
                            !has_changed || error.effect() == Effect::Unknown || request.was_queued(),
                            "{call} changed the store, but its error after {} has Effect::NotApplied",
                            round.fault()
                        );
                    }
                }
                retry("withdraw", async || client.withdraw(if adds { &request } else { &earlier }).await).await;
            })
            .await;
        }
    }))
    .await;
}

/// The client's own `op_timeout` is much longer than the limits of these calls.
async fn each_call_keeps_its_own_time_limit(context: CaseContext) {
    let limit = OP_TIMEOUT / 2;
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let client = context.client_through(&proxy).await;
    let mut leases = Vec::new();
    for number in 0..6 {
        leases.push(acquire_now(&client, &context.request(&number.to_string())).await);
    }
    let request = |part: &str| context.request(part).with_op_timeout(limit);
    let _held = acquire_now(&direct, &context.request("held")).await;
    let waiter = request("held");
    let waits = async {
        while client.acquire(&waiter).await.is_err() && !waiter.cancel().is_fired() {
            sleep(NOTICED / 5).await;
        }
        now()
    };
    let others = async {
        eventually(PATIENCE, "the waiter joins the queue", async || waiter.was_queued()).await;
        proxy.freeze(Direction::Down);
        let cancelled = now();
        waiter.cancel().fire();
        // In the second round, the client may have to connect again.
        for round in ["a silent connection", "a second timeout"] {
            let what = |call: &str| format!("{call} with a limit of {limit:?} after {round}");
            let [renewals, tried, waited, withdrawn] =
                ["several renewals", "try_acquire", "acquire", "withdraw"].map(what);
            let [a, b, c] = ["a", "b", "c"].map(request);
            let _ = tokio::join!(
                // The client may send these renewals in one batch.
                in_time(limit, &renewals, join_all(leases.iter().map(|lease| lease.renew(now() + limit)))),
                in_time(limit, &tried, client.try_acquire(&a)),
                in_time(limit, &waited, client.acquire(&b)),
                in_time(limit, &withdrawn, client.withdraw(&c)),
            );
        }
        cancelled
    };
    let (returned, cancelled) =
        within(PATIENCE, "a cancelled acquire returns", async { tokio::join!(waits, others) }).await;
    // One request may be in flight, and a second one removes the queue entry.
    check_time(returned.since(cancelled), 2 * limit + NOTICED, "a cancelled acquire on a silent connection");
    proxy.heal().await;
}

async fn every_change_survives_a_restart(context: CaseContext) {
    let [one, two] = context.clients().await;
    let mut variants = Origin::in_all_modes(&context);
    variants.retain(|(origin, _)| matches!(origin, Origin::Try | Origin::AfterRelease));
    let held = join_all(variants.into_iter().map(async |(origin, mode)| {
        let part = key_of((origin, mode));
        let lease = origin.lease(&context, [&one, &two], &context.request(&part).with_mode(mode)).await;
        (part, mode, lease)
    }))
    .await;
    let ended = ["release", "withdraw", "break_lock"];
    for call in ended {
        let request = context.request(call);
        let lease = acquire_now(&one, &request).await;
        match call {
            "release" => drop(release(&lease).await),
            "withdraw" => one.withdraw(&request).or_fail("withdraw").await,
            _ => drop(two.break_lock(request.key(), &lease.holder()).or_fail("break_lock").await),
        }
    }
    if context.capabilities.lifetime == Lifetime::Lease {
        // Wait before renewing, so that a lost renewal changes the expiry time by more than the tolerance of the check
        // below.
        sleep(context.capabilities.lateness.min(SOON) + NOTICED).await;
        if context.capabilities.lateness > SOON {
            not_checked("whether a restart undoes a renewal; a lateness of more than 8 s hides that");
        }
    }
    let renewed = now();
    for (_, _, lease) in &held {
        renew_in_time(lease).await;
    }
    context.harness.restart().await.expect("the harness restarts the server");
    let three = context.client().await;
    retry("inspect after a restart", async || three.inspect(&context.key("other")).await).await;
    for call in ended {
        let info = inspect(&three, &context.key(call)).await;
        assert!(!info.is_held(), "a restart restored a lease that {call} had removed: {info:?}");
    }
    for (part, mode, lease) in &held {
        let key = context.key(part);
        let holders = inspect(&three, &key).await.holders;
        let shown: Vec<_> = holders.iter().map(|holder| (holder.id.clone(), holder.token)).collect();
        assert_eq!(shown, [(lease.holder(), Some(lease.token()))], "a restart changed the holders (left) of {key}");
        if context.capabilities.lifetime == Lifetime::Lease
            && let Some(stored) = remaining_of(&holders[0])
        {
            let lost = lease.ttl().saturating_sub(now().since(renewed) + stored);
            assert!(
                lost <= context.capabilities.lateness,
                "a restart undid a renewal: {key} expires {lost:.1?} too early"
            );
        }
        expect_held(&three, &context.request(part).with_mode(rival(*mode))).await;
    }
}

async fn old_leases_are_lost_after_a_loss_of_data(context: CaseContext) {
    // Start with an empty store. The store's counters for sessions, entries and versions then repeat their values after
    // the second loss of data, so old and new leases may get the same numbers.
    context.harness.lose_data().await.expect("the harness deletes all data");
    let one = context.client().await;
    let hold_all = async |client: &Client| {
        let mut leases = Vec::new();
        for variant in modes(&context, 1).into_iter().flat_map(|mode| [("renew", mode), ("release", mode)]) {
            let request = context.request(&key_of(variant)).with_mode(variant.1);
            leases.push((variant.0, request.key().clone(), acquire_now(client, &request).await));
        }
        leases
    };
    let old = hold_all(&one).await;
    clock_passes(old.iter().map(|(_, _, lease)| lease.last_token().0).max().unwrap_or_default()).await;
    context.harness.lose_data().await.expect("the harness deletes all data");
    let two = context.client().await;
    for ((call, key, old), (_, _, new)) in old.into_iter().zip(hold_all(&two).await) {
        let ends = async || match call {
            "release" => old.release(now() + OP_TIMEOUT).await.map(drop),
            _ => match old.renew(now() + OP_TIMEOUT).await {
                Ok(()) => {
                    panic!("the store lost its data and another client holds {key}, but the old lease was renewed")
                }
                Err(error) if error.kind() == ErrorKind::LeaseLost => Ok(()),
                Err(error) => Err(error),
            },
        };
        retry(&format!("{call} after a loss of data"), ends).await;
        expect_holders(&two, &key, &[&new]).await;
        release(&new).await;
    }
}

async fn waiter_whose_entry_vanished_in_an_outage_queues_again(context: CaseContext) {
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let client = context.impatient_client(&proxy).await;
    let mut locks = Vec::new();
    for (cause, request) in [("removed", context.request("removed")), ("expired", context.short_request("expired"))] {
        let lease = acquire_now(&direct, &context.request(cause)).await;
        let request = request.with_op_timeout(OP_TIMEOUT);
        let waiting = wait_through_faults(&client, &request);
        waiting.queued(&request).await;
        locks.push((cause, lease, request.holder(), waiting));
    }
    proxy.cut().await;
    let was_found = direct.break_lock(&context.key("removed"), &locks[0].2).or_fail("break_lock").await;
    let had_entry = was_found || context.capabilities.shows.waiters;
    context.queued(&direct, "expired", 0).await;
    proxy.heal().await;
    for (cause, lease, old_id, waiting) in locks {
        if can_check_the_queue(&context.capabilities) {
            let is_back = async || waiting.is_finished() || !waiters(&direct, &context.key(cause)).await.is_empty();
            eventually(PATIENCE, &format!("a waiter whose entry was {cause} rejoins the queue"), is_back).await;
        } else {
            sleep(OP_TIMEOUT + context.hand_over_limit()).await;
        }
        if waiting.is_finished() {
            waiting.granted("acquire returns").await;
            panic!("a waiter whose entry was {cause} got a lock that another client holds");
        }
        release(&lease).await;
        let what = format!("the hand-over to a waiter whose entry was {cause}");
        let next = in_time(RECOVERY + context.hand_over_limit(), &what, waiting.granted(&what)).await.lease;
        // Clients may disagree about whether an entry has just expired, so only a removed entry is certain to be gone.
        let needs_new_id = cause == "removed" && had_entry && context.capabilities.lifetime == Lifetime::Lease;
        assert!(!needs_new_id || next.holder() != old_id, "a waiter whose entry was removed kept its holder id");
        release_after_fault(&next).await;
    }
}

/// Some backends add an entry for each attempt, and delete it again if the lock is held.
async fn repeated_try_leaves_no_queue_entry(context: CaseContext) {
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let client = context.impatient_client(&proxy).await;
    let mut variants = vec![(Mode::Exclusive, false), (Mode::Exclusive, true)];
    variants.extend(context.capabilities.permits.then_some((permit(2), false)));
    for ((mode, is_released), action) in
        variants.into_iter().flat_map(|one| [(one, Action::LoseRequest), (one, Action::LoseReply)])
    {
        for_first_requests(&context, &proxy, &key_of((mode, is_released)), action, 4, async |round| {
            let lease = acquire_now(&direct, &context.request(round.part())).await;
            let request = round.request().with_mode(mode);
            let call = async || match client.try_acquire(&request).await {
                Err(error) if error.kind() == ErrorKind::InvalidConfig => Ok(None),
                attempt => attempt.map(Some),
            };
            retry("inspect", async || client.inspect(&round.key()).await).await;
            let rule = round.arm();
            let first = within(PATIENCE, "try_acquire answers", call()).await;
            rule.end();
            if first.is_err() {
                if is_released {
                    release(&lease).await;
                }
                let attempt = retry("the repeated request", call).await;
                let is_granted = matches!(attempt, Some(Attempt::Acquired(_)));
                assert_eq!(is_granted, is_released, "after {}, a repeated try returned {attempt:?}", round.fault());
                if let Some(Attempt::Acquired(next)) = attempt {
                    release(&next).await;
                }
            }
            release(&lease).await;
            round.expect_free(&direct).await;
        })
        .await;
    }
}
