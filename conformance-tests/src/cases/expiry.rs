//! Checks that each lease and queue entry expires at the right time. The cases vary the mode, how the client got the
//! lease, and what other clients do to the same lock.

use super::late_requests::expect_late_request_is_refused;
use super::variants::{CROWDED, Origin, SHOW_REMAINING, expect_stored, key_of, modes, permit, rival};
use crate::Fault;
use crate::case::Requirement::{Can, OwnTtl};
use crate::case::declare;
use crate::context::{
    CaseContext, NOTICED, OP_TIMEOUT, OrFail, PATIENCE, STALL, acquire_now, check_time, eventually, expect_held,
    expect_holders, in_time, inspect, list, now, release, renew, renew_unless_expired, sleep, wait_for, waiters,
    within,
};
use crate::delay::{QUEUE_TTL, check_until, failed};
use crate::unchecked::not_checked;
use dlock_core::backend::{Attempt, Lifetime};
use dlock_core::{Clock, ErrorKind, Mode, Ttl};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use std::time::Duration;

declare! {
    expiry:
    every_kind_of_lease_ends_after_its_deadline Slow [OwnTtl, QuickExpiry];
    every_kind_of_lease_gets_its_whole_ttl [OwnTtl, QuickExpiry];
    data_of_a_lock_lasts_as_long_as_its_entries First Slow [];
    longest_ttl_is_granted_in_full_or_refused Slow [];
    dead_waiters_delay_others_only_until_their_entries_expire Slow [Crash, QuickExpiry] => Grant;
    expired_lock_goes_to_the_first_waiter Slow [OwnTtl, QuickExpiry] => Grant;
    first_call_after_an_expiry_ignores_the_expired_entry Slow [OwnTtl, QuickExpiry];
    expired_entries_are_not_shown Slow [OwnTtl];
}

/// Limits the load on the store, so that a case does not slow down its own calls, or the cases that run in parallel.
const AT_ONCE: usize = 10;

async fn every_kind_of_lease_ends_after_its_deadline(context: CaseContext) {
    let [one, two] = context.clients().await;
    let ttl = context.ttl(1_000);
    for is_renewed in [false, true] {
        stream::iter(Origin::in_all_modes(&context))
            .for_each_concurrent(AT_ONCE, async |(origin, mode)| {
                let part = key_of((origin, mode, is_renewed));
                let lease =
                    origin.lease(&context, [&one, &two], &context.request_for(&part, ttl).with_mode(mode)).await;
                let what = format!("a lease ({mode}, origin: {origin:?}, renewed: {is_renewed})");
                if is_renewed {
                    sleep(ttl / 4).await;
                    renew_unless_expired(&lease).await;
                }
                let extended = now();
                let waiting = wait_for(&two, &context.request(&part).with_mode(rival(mode)));
                let next = waiting.granted(&format!("{what} expires")).await;
                let overlap = lease.deadline().at().since(next.at);
                assert!(overlap.is_zero(), "another client got the lock {overlap:.1?} before the deadline of {what}");
                check_time(
                    next.at.since(extended),
                    context.expiry_limit(lease.ttl()) + CROWDED,
                    &format!("the expiry of {what}"),
                );
                assert!(next.lease.token() > lease.last_token(), "the token did not increase after {what} expired");
                release(&next.lease).await;
            })
            .await;
    }
}

async fn every_kind_of_lease_gets_its_whole_ttl(context: CaseContext) {
    let [one, two] = context.clients().await;
    join_all(Origin::in_all_modes(&context).into_iter().map(async |(origin, mode)| {
        let request = context.request(&key_of((origin, mode))).with_mode(mode);
        let lease = origin.lease(&context, [&one, &two], &request).await;
        let what = format!("a lease ({mode}, origin: {origin:?})");
        assert!(lease.ttl() >= request.ttl().get(), "{what} has a TTL of {:?}, not {}", lease.ttl(), request.ttl());
        expect_stored(&context, &two, request.key(), &lease, "the grant").await;
        renew(&lease).or_fail(format!("the renewal of {what}")).await;
        expect_stored(&context, &two, request.key(), &lease, "a renewal").await;
        let left = lease.deadline().at().since(now());
        assert!(left > lease.ttl() / 2, "after a renewal, {what} has {left:.1?} of {:?} left", lease.ttl());
        release(&lease).await;
    }))
    .await;
}

/// Many servers silently limit a session's TTL to this value or less.
const USUAL_CAP: Duration = Duration::from_secs(60);

async fn longest_ttl_is_granted_in_full_or_refused(context: CaseContext) {
    let [one, two] = context.clients().await;
    let capabilities = context.capabilities;
    let request = context.request_for("a", capabilities.ttl.max);
    let lease = match one.try_acquire(&request).await {
        Ok(Attempt::Acquired(lease)) => lease,
        Err(error) if error.kind() == ErrorKind::InvalidConfig => return,
        Err(error) => failed(&format!("try_acquire with the longest TTL of {}", request.ttl()), &error),
        other => panic!("try_acquire of a free lock with the longest TTL of {} returned {other:?}", request.ttl()),
    };
    assert!(lease.ttl() >= request.ttl().get(), "requested a TTL of {}, but got {:?}", request.ttl(), lease.ttl());
    expect_stored(&context, &two, request.key(), &lease, "a request with the longest TTL").await;
    renew(&lease).or_fail("a renewal").await;
    expect_stored(&context, &two, request.key(), &lease, "a renewal with the longest TTL").await;
    // The server may have shortened the TTL without the backend noticing. If `inspect` does not show the remaining
    // time, the case can detect this only by waiting. Skip the wait if the store takes several TTLs to end a
    // session, because it would take too long.
    let declares_no_limit = capabilities.lifetime == Lifetime::Session && capabilities.ttl.max == Ttl::MAX_DURATION;
    let must_wait = declares_no_limit && !capabilities.shows.remaining;
    if must_wait && capabilities.expires_after_ttls > 1 {
        not_checked(SHOW_REMAINING);
    } else if must_wait {
        let end = now() + capabilities.expires_within(USUAL_CAP) + NOTICED;
        while now() < end {
            sleep(2 * NOTICED).await;
            let is_held = inspect(&two, request.key()).await.is_held();
            assert!(is_held, "the store ended a lease with a TTL of {} after a minute or less", request.ttl());
        }
    }
    release(&lease).await;
}

/// What a waiter does that is queued in front of the waiter under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ahead {
    Dead(Mode),
    /// The waiter gets the exclusive lock, and releases it at once.
    Live,
}

async fn dead_waiters_delay_others_only_until_their_entries_expire(context: CaseContext) {
    use Ahead::{Dead, Live};
    use Mode::{Exclusive, Shared};
    let [holds, crashes, lives, waits] = context.clients().await;
    // Each tuple is (the holder's mode, the waiters ahead, the mode of the waiter under test).
    let mut queues = vec![(Exclusive, vec![Dead(Exclusive), Dead(Exclusive)], Exclusive)];
    if context.capabilities.fifo {
        queues.push((Exclusive, vec![Live, Dead(Exclusive)], Exclusive));
    }
    if context.capabilities.shared {
        queues.extend([
            (Shared, vec![Dead(Exclusive)], Shared),
            (Exclusive, vec![Dead(Shared), Dead(Shared)], Exclusive),
        ]);
    }
    if context.capabilities.permits {
        queues.push((permit(1), vec![Dead(permit(1))], permit(1)));
    }
    let ttl = context.ttl(1_000);
    let ready = join_all(queues.iter().enumerate().map(async |(number, (held, ahead, last))| {
        let part = key_of(number);
        let lease = acquire_now(&holds, &context.request(&part).with_mode(*held)).await;
        let (mut dead, mut alive) = (Vec::new(), Vec::new());
        for waiter in ahead {
            let request = match waiter {
                Dead(mode) => context.request_for(&part, ttl).with_mode(*mode),
                Live => context.request(&part),
            };
            match waiter {
                Dead(_) => dead.push(wait_for(&crashes, &request)),
                Live => alive.push(wait_for(&lives, &request)),
            }
            context.queued_last(&holds, &request, dead.len() + alive.len()).await;
        }
        let request = context.request(&part).with_mode(*last);
        let waiting = wait_for(&waits, &request);
        waiting.queued(&request).await;
        (dead, (lease, alive, waiting))
    }));
    let (calls, locks): (Vec<_>, Vec<_>) = ready.await.into_iter().unzip();
    join_all(calls.into_iter().flatten().map(|call| call.abort())).await;
    context.harness.crash(crashes).await;
    let crashed = now();
    join_all(queues.iter().zip(locks).map(async |((held, ahead, last), (lease, alive, waiting))| {
        // If the last waiter is a reader, no release is needed. It shares the lock with the holder once the dead
        // writer's entry expires.
        if *last != Shared {
            release(&lease).await;
        }
        for waiter in alive {
            release(&waiter.granted("the first waiter gets the lock").await.lease).await;
        }
        let what = format!("the hand-over ({held} to {last}) past these waiters: {ahead:?}");
        let next = waiting.granted(&what).await;
        check_time(next.at.since(crashed), context.expiry_limit(ttl), &what);
        release(&next.lease).await;
        release(&lease).await;
    }))
    .await;
}

async fn expired_lock_goes_to_the_first_waiter(context: CaseContext) {
    let [one, two, three] = context.clients().await;
    let mut variants: Vec<_> = modes(&context, 1).into_iter().map(|mode| (mode, false)).collect();
    if context.capabilities.fifo {
        variants.extend(modes(&context, 1).into_iter().map(|mode| (mode, true)));
    }
    join_all(variants.into_iter().map(async |(mode, has_rival)| {
        let part = key_of((mode, has_rival));
        let request = |mode| context.request(&part).with_mode(mode);
        let lease = acquire_now(&one, &context.request_for(&part, context.ttl(1_000)).with_mode(mode)).await;
        let end = now() + QUEUE_TTL;
        let first = request(rival(mode));
        let waiting = wait_for(&two, &first);
        waiting.queued(&first).await;
        // The waiter has already calculated when the lease expires. The renewal changes that time.
        sleep(NOTICED).await;
        renew_unless_expired(&lease).await;
        let renewed = now();
        Clock::system().sleep_until(lease.deadline().at()).await;
        let overtake = async {
            while has_rival && !waiting.is_finished() {
                let request = request(mode);
                let attempt = three.try_acquire(&request).or_fail("try_acquire").await;
                let mistake = format!("after an expiry, try_acquire ({mode}) overtook a waiter");
                check_until(end, matches!(attempt, Attempt::Held(_)), &mistake);
                sleep((context.capabilities.lateness / 100).max(Duration::from_millis(1))).await;
            }
        };
        within(PATIENCE, "the waiter gets the expired lock", overtake).await;
        let next = waiting.granted("the waiter gets the expired lock").await;
        check_time(
            next.at.since(renewed),
            context.expiry_limit(lease.ttl()) + CROWDED,
            "the hand-over after a renewed lease expired",
        );
        expect_held(&three, &request(mode)).await;
        release(&next.lease).await;
    }))
    .await;
}

/// No client writes to these locks after their entries have expired, so the store can't remove the entries during a
/// write.
async fn expired_entries_are_not_shown(context: CaseContext) {
    let [one, crashes, three] = context.clients().await;
    let mut expired = Vec::new();
    for mode in modes(&context, 2) {
        let part = key_of(mode);
        expired.push((context.key(&part), acquire_now(&one, &context.short_request(&part).with_mode(mode)).await));
    }
    let stays = acquire_now(&one, &context.request("stays")).await;
    let waiting = wait_for(&crashes, &context.short_request("stays"));
    context.queued(&one, "stays", 1).await;
    waiting.abort().await;
    context.harness.crash(crashes).await;
    sleep(context.expiry_limit(context.short_ttl()) + NOTICED).await;
    let shown = async || {
        let listed = list(&three, context.prefix()).await;
        listed.into_iter().map(|info| (info.key, info.waiters.unwrap_or_default().len())).collect::<Vec<_>>()
    };
    // A new client may have to watch an entry for one TTL before it treats the entry as expired (rule C2).
    let limit = context.expiry_limit(context.short_ttl()) + STALL;
    let what = "list omits expired holders and waiters";
    eventually(limit, what, async || shown().await == [(context.key("stays"), 0)]).await;
    assert_eq!(waiters(&three, &context.key("stays")).await, [], "inspect shows a waiter whose entry has expired");
    for (key, lease) in &expired {
        expect_holders(&three, key, &[]).await;
        let broken = three.break_lock(key, &lease.holder()).or_fail("break_lock").await;
        assert!(!broken, "break_lock returned true for a holder whose lease had expired");
    }
    release(&stays).await;
}

/// What happens to the first holder of a lock before the lock's other entry expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FirstHolder {
    Stays,
    Releases,
    /// The holder's lease expires too, so no call removes an entry or hands the lock over.
    Expires,
}

/// One client holds a lock, and a second client's entry expires. No call touches the lock between the expiry and the
/// call under test.
async fn first_call_after_an_expiry_ignores_the_expired_entry(context: CaseContext) {
    use FirstHolder::{Expires, Releases, Stays};
    let [one, crashes, three] = context.clients().await;
    let mut variants = Vec::new();
    for first in [Stays, Releases, Expires] {
        // The second client must wait if the lock has one permit, and gets a lease if the lock has two.
        let waits = modes(&context, 1).into_iter().map(|mode| (mode, true));
        let holds = modes(&context, 2).into_iter().filter(|mode| *mode != Mode::Exclusive).map(|mode| (mode, false));
        for (mode, has_waited) in waits.chain(holds) {
            let mut next = if first == Stays { vec![mode] } else { modes(&context, 3) };
            // Skip the variants in which the first holder blocks the next request.
            next.retain(|_| first != Stays || mode == Mode::Shared || !has_waited);
            variants.extend(next.into_iter().map(|next| (mode, has_waited, first, next)));
        }
    }
    let ttl = context.ttl(1_000);
    let ready = join_all(variants.iter().map(async |variant @ &(mode, has_waited, first, _)| {
        let part = key_of(variant);
        let request = if first == Expires { context.request_for(&part, ttl) } else { context.request(&part) };
        let lease = acquire_now(&one, &request.with_mode(mode)).await;
        let short = context.request_for(&part, ttl).with_mode(if has_waited { rival(mode) } else { mode });
        let waiting = wait_for(&crashes, &short);
        waiting.queued(&short).await;
        waiting.abort().await;
        if first == Releases {
            release(&lease).await;
        }
        lease
    }));
    let leases = ready.await;
    context.harness.crash(crashes).await;
    // A request of an aborted waiter may still be in flight.
    sleep(context.expiry_limit(ttl) + STALL).await;
    for (index, (variant @ &(mode, has_waited, first, next), lease)) in variants.iter().zip(leases).enumerate() {
        let request = context.request(&key_of(variant)).with_mode(next);
        let call = || if index % 2 == 0 { three.try_acquire(&request) } else { three.acquire(&request) };
        let entry = if has_waited { "waiter" } else { "holder" };
        let what = format!("a request ({next}) after the expiry of a {entry} ({mode} lock, first holder: {first:?})");
        match in_time(OP_TIMEOUT, &what, call()).await {
            Ok(Attempt::Acquired(lease)) => drop(release(&lease).await),
            other => panic!("{what} must get the lock, but returned {other:?}"),
        }
        release(&lease).await;
    }
}

/// More than twice the 15 s lifetime of a queue entry (rule E5), but less than the TTL of [`CaseContext::request`].
const LONG_PAUSE: Duration = Duration::from_secs(32);

/// A store may keep a lock's entries in a key, a set or an index that has its own TTL. `inspect` does not show this
/// TTL, so the case has to wait.
async fn data_of_a_lock_lasts_as_long_as_its_entries(context: CaseContext) {
    if context.capabilities.lifetime == Lifetime::Lease {
        context.needs_ttl(LONG_PAUSE + 2 * STALL);
    }
    let withdrawn_id_lasts = async {
        let check = "how long the store refuses a withdrawn request";
        if context.can_check(check, &[OwnTtl, Can(Fault::Proxy), Can(Fault::LateRequests)]) {
            expect_late_request_is_refused(&context, &context.client().await, ("withdraw", false), LONG_PAUSE).await;
        }
    };
    tokio::join!(leases_last(&context), queues_last(&context), withdrawn_id_lasts);
}

async fn leases_last(context: &CaseContext) {
    let [one, two] = context.clients().await;
    let origins = Origin::in_all_modes(context);
    let variants = origins.into_iter().flat_map(|(origin, mode)| [(origin, mode, false), (origin, mode, true)]);
    let held = stream::iter(variants).map(async |variant @ (origin, mode, is_renewed)| {
        let request = context.request(&key_of(variant)).with_mode(mode);
        let lease = origin.lease(context, [&one, &two], &request).await;
        if is_renewed {
            renew(&lease).or_fail("a renewal").await;
        }
        (variant, lease)
    });
    let held: Vec<_> = held.buffer_unordered(AT_ONCE).collect().await;
    sleep(LONG_PAUSE).await;
    let listed = list(&two, context.prefix()).await;
    let checks =
        stream::iter(held).for_each_concurrent(AT_ONCE, async |(variant @ (origin, mode, is_renewed), lease)| {
            let next = context.request(&key_of(variant)).with_mode(rival(mode));
            let key = next.key();
            let what = format!("a lease ({mode}, origin: {origin:?}, renewed: {is_renewed})");
            let is_stored = inspect(&two, key).await.holders.iter().any(|holder| holder.id == lease.holder());
            // A lease from a hand-over may last only as long as the waiter's queue entry (rule E6).
            let left = lease.deadline().at().since(now());
            if left > CROWDED {
                assert!(
                    is_stored,
                    "{what} vanished from the store within {LONG_PAUSE:?}, but is valid for another {left:.1?}"
                );
                assert!(listed.iter().any(|info| info.key == *key), "after {LONG_PAUSE:?}, list omits {what}");
            }
            release(&lease).await;
            let next = wait_for(&two, &next).granted(&format!("another client gets the lock after {what}")).await.lease;
            assert!(
                next.token() > lease.last_token(),
                "the token did not increase {LONG_PAUSE:?} after the grant of {what}"
            );
            release(&next).await;
        });
    checks.await;
}

async fn queues_last(context: &CaseContext) {
    let [holds, one, two] = context.clients().await;
    join_all(modes(context, 1).into_iter().map(async |mode| {
        let part = key_of(("queue", mode));
        let queue = async || {
            let mut ids = waiters(&holds, &context.key(&part)).await;
            if !context.capabilities.fifo {
                ids.sort();
            }
            ids
        };
        let lease = acquire_now(&holds, &context.request(&part).with_mode(rival(mode))).await;
        let mut calls = Vec::new();
        for client in [&one, &two] {
            calls.push(wait_for(client, &context.request(&part).with_mode(mode)));
            context.queued(&holds, &part, calls.len()).await;
        }
        let before = queue().await;
        sleep(LONG_PAUSE).await;
        assert_eq!(
            queue().await,
            before,
            "live waiters ({mode}) lost their queue entries within {LONG_PAUSE:?} (left: now, right: before)"
        );
        release(&lease).await;
        let what = format!("a waiter ({mode}) gets the lock after {LONG_PAUSE:?}");
        join_all(calls.into_iter().map(async |call| release(&call.granted(&what).await.lease).await)).await;
    }))
    .await;
}
