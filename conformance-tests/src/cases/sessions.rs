//! Cases for stores that delete a client's entries when its session ends.

use super::inject::{SOON, for_first_requests, retry};
use super::variants::{CROWDED, key_of, modes, rival};
use crate::Proxy;
use crate::case::declare;
use crate::context::{
    CaseContext, Client, Must, NOTICED, OP_TIMEOUT, PATIENCE, acquire_now, eventually, expect_holders, in_time,
    inspect, is_unused, joined, list, now, release, sleep, wait_for, waiters, within,
};
use crate::delay::{loss_of, lost};
use crate::proxy::{Action, Requests};
use crate::unchecked::ignore;
use dlock_core::{ErrorKind, Lock, LockGuard, Locks, LostCause, Mode};
use futures_util::future::join_all;
use std::time::Duration;

declare! {
    sessions:
    watch_sees_a_deletion_since_the_read [Session];
    holder_notices_a_break_after_a_compaction Alone [Session];
    holder_notices_a_break_at_any_time Slow [Session];
    holder_notices_a_break_after_a_fault Slow [Session, Can(Proxy)];
    holder_notices_a_break_after_a_restart Alone Slow [Session, Can(Restart)];
    clean_up_keeps_the_entries_that_are_in_use Slow [Session];
    clean_up_deletes_the_entries_that_are_not_in_use Slow [Session];
    session_ends_if_its_clean_up_keeps_failing Slow [Session, Can(Proxy), QuickExpiry];
    every_call_copes_with_an_ended_session [Session, Can(EndSession)] => Recover;
    close_ends_the_session_and_its_entries [Session];
}

fn lock(context: &CaseContext, locks: &Locks, part: &str, mode: Mode) -> Lock {
    let lock = locks.lock(context.name(part)).ttl(context.ttl(3_000));
    match mode {
        Mode::Exclusive => lock,
        Mode::Shared => lock.shared(),
        Mode::Permit { limit } => lock.permits(limit.get()),
    }
}

async fn break_lock(breaker: &Client, guard: &LockGuard) {
    retry("break_lock", async || breaker.break_lock(guard.key(), &guard.holder()).await).await;
}

/// The application makes no call, so only the client's watch can detect the loss.
async fn expect_loss(guard: &LockGuard, when: &str) {
    loss_of(guard, guard.ttl() + SOON, &format!("a holder learns that its lock was broken {when}")).await;
}

/// Acquires an exclusive lock whose TTL is long enough for the guard to outlast a fault.
async fn hold(context: &CaseContext, locks: &Locks, part: &str) -> LockGuard {
    let lock = locks.lock(context.name(part)).ttl(context.ttl(6_000)).wait_at_most(PATIENCE);
    retry("acquire", async || lock.acquire().await).await
}

/// Breaks a lock whose guard is still valid, and returns the guard. A guard that is already lost would not test the
/// watch. If an earlier fault has made the holder lose its lock, this function acquires a new lock and breaks that one.
async fn break_valid_lock(context: &CaseContext, locks: &Locks, breaker: &Client, mut guard: LockGuard) -> LockGuard {
    let end = now() + PATIENCE;
    while !guard.is_valid() {
        assert!(now() < end, "after a fault, the client keeps losing locks that no client has broken");
        guard = hold(context, locks, &format!("again{}", guard.holder())).await;
        sleep(NOTICED).await;
    }
    break_lock(breaker, &guard).await;
    guard
}

/// A holder begins to watch its entry a moment after the grant, so this break comes before the watch.
async fn watch_sees_a_deletion_since_the_read(context: CaseContext) {
    let locks = context.locks().await;
    let other = context.client().await;
    context.warm_up(&other).await;
    for part in ["a", "b", "c"] {
        let guard = lock(&context, &locks, part, Mode::Exclusive).acquire().await.must("acquire");
        break_lock(&other, &guard).await;
        expect_loss(&guard, "before SessionStore::watch was called").await;
    }
}

/// The store discards the revisions that created the entries of some waiters. As holders, they then watch these
/// entries.
async fn holder_notices_a_break_after_a_compaction(context: CaseContext) {
    let locks = context.locks().await;
    let other = context.client().await;
    let mut waits = Vec::new();
    for mode in modes(&context, 1) {
        let part = key_of(mode);
        let first = acquire_now(&other, &context.request(&part).with_mode(rival(mode))).await;
        let waiting = tokio::spawn(lock(&context, &locks, &part, mode).ttl(context.ttl(6_000)).acquire());
        context.queued(&other, &part, 1).await;
        waits.push((mode, first, waiting));
    }
    // A compaction keeps the newest revision.
    release(&acquire_now(&other, &context.request("unused")).await).await;
    context.compact(&context.key("unused")).await.or_leave_out("a watch after the store has discarded its history");
    join_all(waits.into_iter().map(async |(mode, first, waiting)| {
        release(&first).await;
        let guard = joined(within(PATIENCE, "the waiter gets the lock after a compaction", waiting).await);
        let guard = guard.must("acquire");
        // Let the holder begin its watch.
        sleep(NOTICED).await;
        if !guard.is_valid() {
            lost("a holder lost its lock after a compaction", guard.lost().await);
        }
        break_lock(&other, &guard).await;
        expect_loss(&guard, &format!("after a compaction ({mode})")).await;
    }))
    .await;
}

/// What happens before the lock is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Before {
    Nothing,
    Pause,
    /// Another client joins the queue and leaves it again.
    OtherWaiter,
    /// The holder has waited for the lock.
    Wait,
}

async fn holder_notices_a_break_at_any_time(context: CaseContext) {
    let locks = context.locks().await;
    let other = context.client().await;
    let events = [Before::Nothing, Before::Pause, Before::OtherWaiter, Before::Wait];
    let variants = modes(&context, 1).into_iter().flat_map(|mode| events.map(|before| (before, mode)));
    join_all(variants.map(async |(before, mode)| {
        let part = key_of((before, mode));
        let rival = context.request(&part).with_mode(rival(mode));
        let lock = lock(&context, &locks, &part, mode);
        let guard = if before == Before::Wait {
            let first = acquire_now(&other, &rival).await;
            let waiting = tokio::spawn(lock.acquire());
            context.queued(&other, &part, 1).await;
            release(&first).await;
            joined(within(PATIENCE, "the waiter gets the lock", waiting).await)
        } else {
            lock.acquire().await
        };
        let guard = guard.must("acquire");
        if before != Before::Nothing {
            sleep(NOTICED).await;
        }
        if before == Before::OtherWaiter {
            let gives_up = async {
                sleep(NOTICED).await;
                rival.cancel().fire();
            };
            let _ = tokio::join!(other.acquire(&rival), gives_up);
            sleep(NOTICED).await;
        }
        break_lock(&other, &guard).await;
        expect_loss(&guard, &format!("({mode}, before the break: {before:?})")).await;
    }))
    .await;
}

async fn holder_notices_a_break_after_a_fault(context: CaseContext) {
    let direct = context.client().await;
    let connect = async || -> (Proxy, Locks) {
        let proxy = context.proxy().await;
        let locks = context.locks_through(&proxy).await;
        (proxy, locks)
    };
    let lost_requests = join_all([Action::LoseRequest, Action::LoseReply, Action::Hold].map(async |action| {
        let (proxy, locks) = connect().await;
        for_first_requests(&context, &proxy, "", action, 3, async |round| {
            let rule = round.arm();
            let guard = hold(&context, &locks, round.part()).await;
            sleep(NOTICED).await;
            if !guard.is_valid() {
                rule.end();
                rule.resume();
            }
            let guard = break_valid_lock(&context, &locks, &direct, guard).await;
            rule.resume();
            expect_loss(&guard, &format!("after {}", round.fault())).await;
            rule.end();
        })
        .await;
    }));
    let outage = async {
        let (proxy, locks) = connect().await;
        let [during, after] = [hold(&context, &locks, "during").await, hold(&context, &locks, "after").await];
        sleep(NOTICED).await;
        proxy.cut().await;
        break_lock(&direct, &during).await;
        sleep(NOTICED).await;
        proxy.heal().await;
        expect_loss(&during, "during an outage").await;
        sleep(NOTICED).await;
        let after = break_valid_lock(&context, &locks, &direct, after).await;
        expect_loss(&after, "after an outage").await;
    };
    tokio::join!(lost_requests, outage);
}

async fn holder_notices_a_break_after_a_restart(context: CaseContext) {
    let locks = context.locks().await;
    let guard = hold(&context, &locks, "a").await;
    context.warm_up(locks.backend()).await;
    sleep(NOTICED).await;
    context.harness.restart().await.expect("the harness restarts the server");
    let other = context.client().await;
    // Give the holder time to watch its entry again.
    sleep(2 * NOTICED).await;
    let guard = break_valid_lock(&context, &locks, &other, guard).await;
    expect_loss(&guard, "after a restart of the server").await;
}

/// The client cleans up each session once per TTL (rule R5).
async fn clean_up_keeps_the_entries_that_are_in_use(context: CaseContext) {
    let [one, two] = context.clients().await;
    let ttl = context.ttl(2_000);
    let mut held = Vec::new();
    for mode in modes(&context, 2) {
        let part = format!("{}a/b %-x-ü", key_of(mode));
        // The second lease belongs to another session of the same client, and the third one to another client.
        for (client, request) in [
            (&one, context.request_for(&format!("{part}1"), ttl)),
            (&one, context.request(&format!("{part}2"))),
            (&two, context.request(&format!("{part}3"))),
        ] {
            held.push((request.key().clone(), acquire_now(client, &request.with_mode(mode)).await));
        }
    }
    let first = acquire_now(&two, &context.request("queue")).await;
    let waiting = wait_for(&one, &context.request_for("queue", ttl));
    context.queued(&two, "queue", 1).await;
    let queue = waiters(&two, &context.key("queue")).await;
    sleep(held[0].1.ttl() + 2 * NOTICED).await;
    // The session has the shortest TTL, so one stall of the store may end it.
    let has_expired = || held[0].1.deadline().at() <= now() && held[0].1.deadline().cause() != Some(LostCause::Revoked);
    for (key, lease) in &held {
        let is_kept = inspect(&two, key).await.holders.iter().any(|holder| holder.id == lease.holder());
        assert!(is_kept || has_expired(), "the entry of {key} was deleted while its holder still used it");
    }
    let is_kept = waiters(&two, &context.key("queue")).await == queue;
    assert!(is_kept || has_expired(), "the entry of a waiter was deleted while the waiter still used it");
    release(&first).await;
    release(&waiting.granted("the waiter gets the lock").await.lease).await;
    join_all(held.iter().map(|(_, lease)| release(lease))).await;
}

async fn clean_up_deletes_the_entries_that_are_not_in_use(context: CaseContext) {
    let [one, two] = context.clients().await;
    let ttl = context.ttl(2_000);
    // Hold this lease throughout, so that the session stays alive and only the clean-up can delete the other entries.
    let stays = acquire_now(&one, &context.request_for("stays", ttl)).await;
    for mode in modes(&context, 2) {
        drop(
            acquire_now(&one, &context.request_for(&format!("dropped{}a/b %", key_of(mode)), ttl).with_mode(mode))
                .await,
        );
    }
    let is_clean = async || {
        sleep(NOTICED).await;
        list(&two, &context.name("dropped")).await.is_empty()
    };
    let limit = 2 * stays.ttl() + context.expiry_limit(stays.ttl()) + CROWDED;
    eventually(limit, "the client deletes the entries of leases that were dropped without a release", is_clean).await;
    release(&stays).await;
}

async fn every_call_copes_with_an_ended_session(context: CaseContext) {
    let other = context.client().await;
    for call in ["renew", "release", "withdraw", "acquire"] {
        let client = context.client().await;
        let request = context.request(call);
        let lease = acquire_now(&client, &request).await;
        context.harness.end_session(&client).await.expect("the harness ends the session");
        let next = wait_for(&other, &context.request(call)).granted("another client gets the lock").await.lease;
        let what = format!("{call} after the end of the session");
        let answer_by = || now() + OP_TIMEOUT;
        match call {
            "renew" => {
                let is_lost = async || match lease.renew(answer_by()).await {
                    Ok(()) => panic!("{what} succeeded, although another client holds the lock"),
                    Err(error) if error.kind() == ErrorKind::LeaseLost => Ok(()),
                    Err(error) => Err(error),
                };
                retry(&what, is_lost).await;
            }
            "release" => drop(retry(&what, async || lease.release(answer_by()).await).await),
            "withdraw" => retry(&what, async || client.withdraw(&request).await).await,
            _ => {
                let free = context.request("free");
                drop(retry(&what, async || client.acquire(&free).await).await);
            }
        }
        expect_holders(&other, &context.key(call), &[&next]).await;
        release(&next).await;
        if let Err(error) = in_time(Duration::from_secs(5) + NOTICED, "close", client.close()).await {
            assert!(error.is_retryable(), "close failed after the end of the session: {}", error.chain());
        }
    }
}

/// The lease is neither released nor dropped, and its TTL outlasts the case. So only the end of the session can free
/// the lock.
async fn close_ends_the_session_and_its_entries(context: CaseContext) {
    let [client, other] = context.clients().await;
    if client.name() == "move" {
        return ignore("one of the two stores may have no sessions");
    }
    let lease = acquire_now(&client, &context.request("a")).await;
    client.close().await.must("close");
    let what = "SessionStore::end, which close calls, deletes the session's entries";
    eventually(SOON.min(lease.ttl() / 2), what, async || is_unused(&other, &context.key("a")).await).await;
}

/// All requests that name the lock fail, but keep-alives succeed.
async fn session_ends_if_its_clean_up_keeps_failing(context: CaseContext) {
    /// The number of requests to refuse. The client sends fewer than this during the case, so all of them fail.
    const FAILURES: usize = 2_000;
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let client = context.client_with_timeout(&proxy, OP_TIMEOUT).await;
    let request = |part| context.request_for(part, context.ttl(2_000)).with_op_timeout(OP_TIMEOUT);
    // Hold this lease throughout, so that the client has a reason to keep the session alive.
    let stays = acquire_now(&client, &request("stays")).await;
    let stuck = request("stuck");
    let lease = acquire_now(&client, &stuck).await;
    let refuse = |nth| proxy.on(Requests::with(stuck.key().as_str()), nth, Action::Refuse);
    let refusals: Vec<_> = (0..FAILURES).map(refuse).collect();
    let _ = client.withdraw(&stuck).await;
    drop(lease);
    let is_free = async || {
        sleep(NOTICED).await;
        is_unused(&direct, stuck.key()).await
    };
    let limit = 4 * stays.ttl() + context.expiry_limit(stays.ttl()) + SOON;
    eventually(limit, "the client ends a session whose unused entry it can't delete", is_free).await;
    assert!(refusals[0].is_triggered(), "the proxy refused no request, because no request contained the lock's key");
}
