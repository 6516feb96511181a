//! Cases in which the store can't be reached, does not reply, restarts, or resets connections.

use super::inject::{RECOVERY, for_each_request, guard_of, release_after_fault, retry};
use crate::case::declare;
use crate::context::{
    CaseContext, Must, NOTICED, OP_TIMEOUT, OrFail, PATIENCE, STEADY, acquire_now, check_time, eventually, expect_held,
    expect_holders, in_time, joined, now, release, sleep, wait_for, wait_through_faults, within,
};
use crate::delay::{failed, late, lost};
use crate::pauses::{PAUSED_TTL, is_paused};
use crate::proxy::{Action, Direction, Proxy, Requests};
use crate::unchecked::{does_not_apply, not_checked, testing};
use dlock_core::backend::{Attempt, Lifetime, Release};
use dlock_core::{Clock, Effect, ErrorKind, LockGuard, LocksBuilder, LostCause, Result};
use futures_util::TryStreamExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;

declare! {
    outages:
    calls_fail_in_time_when_the_server_is_down [Can(Proxy)];
    calls_fail_in_time_when_the_server_is_silent [Can(Proxy)];
    lock_is_lost_in_time_when_the_server_is_down [Can(Proxy)];
    lock_is_lost_in_time_when_the_server_is_silent [Can(Proxy)];
    calls_end_in_time_on_a_slow_connection Slow [Can(Proxy)];
    renewal_and_release_keep_their_own_time_limit [Can(Proxy)];
    silent_connections_are_replaced [Can(Proxy)] => Recover;
    clients_survive_a_restart_of_the_server Alone [Can(Restart)] => Recover;
    request_that_a_restart_interrupts_is_in_doubt Alone Slow [Can(Restart)];
    release_just_after_a_restart_is_noticed Alone Slow [Can(Restart)] => Grant;
    every_operation_survives_a_reset_connection Slow [Can(Proxy)] => FreeAfterFault;
}

#[derive(Clone, Copy, Debug)]
enum Outage {
    /// The server does not accept connections.
    Refused,
    /// The server never answers.
    Silent,
}

impl Outage {
    async fn begin(self, proxy: &Proxy) {
        match self {
            Outage::Refused => proxy.cut().await,
            Outage::Silent => proxy.freeze_both(),
        }
    }
}

async fn fails<T>(what: &str, call: impl Future<Output = Result<T>>) {
    fails_within(OP_TIMEOUT, what, call).await;
}

async fn fails_within<T>(limit: Duration, what: &str, call: impl Future<Output = Result<T>>) {
    testing(|| Some(what.to_owned()), async {
        match in_time(limit, what, call).await {
            Ok(_) => panic!("{what} succeeded without the store"),
            Err(error) => assert_eq!(error.kind(), ErrorKind::Unavailable, "{what}: {}", error.chain()),
        }
    })
    .await;
}

async fn calls_fail_in_time(context: &CaseContext, outage: Outage) {
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let client = context.impatient_client(&proxy).await;
    let locks = context.locks_through(&proxy).await;
    let request = |key: &str| context.impatient_request(key);
    let renewed = acquire_now(&client, &request("renewed")).await;
    let released = acquire_now(&client, &request("released")).await;
    let withdrawn = request("withdrawn");
    let _held = acquire_now(&client, &withdrawn).await;
    let has_session = context.capabilities.lifetime == Lifetime::Session;
    outage.begin(&proxy).await;
    let answer_by = now() + OP_TIMEOUT;
    let tried = request("a");
    let waited = request("b");
    let seen = context.name("a");
    let key = context.key("broken");
    // A call that waits tries once more after an unanswered request (rule K7).
    let tries = if matches!(outage, Outage::Silent) { 2 } else { 1 };
    tokio::join!(
        fails("connecting", context.harness.proxied_client(&proxy, OP_TIMEOUT)),
        fails("try_acquire", client.try_acquire(&tried)),
        fails("acquire", client.acquire(&waited)),
        fails("withdraw", client.withdraw(&withdrawn)),
        fails("release", released.release(answer_by)),
        async {
            // With a session, keep-alives renew the lease, so `renew` may not need a request.
            if !has_session {
                fails("renew", renewed.renew(answer_by)).await;
            }
        },
        async {
            let broken = async { client.break_lock(&key, &renewed.holder()).await };
            let error = in_time(LocksBuilder::OP_TIMEOUT, "break_lock", broken).await;
            assert_eq!(error.expect_err("break_lock succeeded without the store").kind(), ErrorKind::Unavailable);
        },
        fails("inspect", locks.inspect(&seen)),
        fails("list", locks.list(context.prefix()).try_collect::<Vec<_>>()),
        fails("try_acquire of an application", locks.lock(context.name("c")).try_acquire()),
        fails_within(tries * OP_TIMEOUT, "acquire of an application", locks.lock(context.name("d")).acquire()),
    );
    proxy.heal().await;
    retry("connecting after an outage", async || context.harness.proxied_client(&proxy, OP_TIMEOUT).await).await;
    retry("try_acquire after an outage", async || locks.lock(context.name("e")).try_acquire().await).await;
    retry("a renewal after an outage", async || renewed.renew(now() + OP_TIMEOUT).await).await;
    expect_held(&direct, &context.request("renewed")).await;
    retry("the withdrawal", async || client.withdraw(&withdrawn).await).await;
    release_after_fault(&released).await;
    for key in ["c", "d", "withdrawn", "released"] {
        let waiting = wait_for(&direct, &context.request(key));
        let what = format!("the lock {key:?}, which was given up during an outage, is free");
        release(&waiting.granted(&what).await.lease).await;
    }
}

async fn lock_is_lost_in_time(context: &CaseContext, outage: Outage) {
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let locks = context.locks_through(&proxy).await;
    let guard = guard_of(&locks.lock(context.name("a")).ttl(context.steady_ttl())).await;
    let waiting = wait_for(&direct, &context.request("a"));
    let lost = tokio::spawn({
        let held = guard.held();
        async move { (held.lost().await, now()) }
    });
    outage.begin(&proxy).await;
    // A renewal sent before the outage may still extend the deadline.
    let ends = async || {
        loop {
            let until = guard.valid_until();
            Clock::system().sleep_until(until).await;
            if guard.valid_until() == until {
                break until;
            }
        }
    };
    let deadline = tokio::select! {
        deadline = ends() => deadline,
        () = waiting.finished() => {
            assert!(!guard.is_valid(), "another client got the lock while its first holder still treated it as valid");
            ends().await
        }
    };
    let ended = now();
    let (cause, reported) = joined(within(PATIENCE, "the holder is notified of the loss", lost).await);
    assert_eq!(cause, LostCause::Expired, "the cause that the guard reports after an outage");
    assert!(reported >= deadline, "the loss was reported {:.1?} before the deadline", deadline.since(reported));
    check_time(reported.since(ended), Duration::ZERO, "the report of a loss");
    assert!(!guard.is_valid(), "is_valid returned true after the loss of the lock was reported");
    assert_eq!(guard.remaining(), Duration::ZERO, "a lost lock has time left");
    let next = waiting.granted("another client gets the lock after the deadline").await;
    let overlap = deadline.since(next.at);
    assert!(overlap.is_zero(), "another client got the lock {overlap:.1?} before the deadline of its holder");
    let released = in_time(OP_TIMEOUT, "the release of a lost lock", guard.release()).await;
    let error = released.expect_err("the release of a lost lock succeeded");
    assert!(matches!(error.kind(), ErrorKind::LeaseLost | ErrorKind::Unavailable), "{}", error.chain());
    let requests = proxy.count(Requests::all());
    proxy.heal().await;
    // The late release of the lost lock must not free the next holder's lock. If the client's session has ended, no
    // release request is sent.
    let last = now() + 2 * OP_TIMEOUT;
    while context.capabilities.lifetime != Lifetime::Session && requests.seen() == 0 && now() < last {
        sleep(Duration::from_millis(5)).await;
    }
    retry("another lock after the outage", async || locks.lock(context.name("b")).try_acquire().await).await;
    expect_holders(&direct, &context.key("a"), &[&next.lease]).await;
    release(&next.lease).await;
}

async fn calls_fail_in_time_when_the_server_is_down(context: CaseContext) {
    calls_fail_in_time(&context, Outage::Refused).await;
}

async fn calls_fail_in_time_when_the_server_is_silent(context: CaseContext) {
    calls_fail_in_time(&context, Outage::Silent).await;
}

async fn lock_is_lost_in_time_when_the_server_is_down(context: CaseContext) {
    lock_is_lost_in_time(&context, Outage::Refused).await;
}

async fn lock_is_lost_in_time_when_the_server_is_silent(context: CaseContext) {
    lock_is_lost_in_time(&context, Outage::Silent).await;
}

/// Two replies that take most of this time each exceed it by more than a stall does.
const SLOW_LIMIT: Duration = Duration::from_secs(5);

/// Each reply uses up most of the time limit, so a call that needs several requests can't succeed.
async fn calls_end_in_time_on_a_slow_connection(context: CaseContext) {
    let proxy = context.proxy().await;
    let client = context.client_through(&proxy).await;
    let request = |key: &str| context.request(key).with_op_timeout(SLOW_LIMIT);
    let renewed = acquire_now(&client, &request("renewed")).await;
    let released = acquire_now(&client, &request("released")).await;
    let withdrawn = request("withdrawn");
    let _held = acquire_now(&client, &withdrawn).await;
    // Once another client has used the lock, many backends need two requests to acquire it.
    release(&acquire_now(&context.client().await, &request("a")).await).await;
    proxy.delay(Direction::Down, SLOW_LIMIT.mul_f64(0.8));
    let answer_by = now() + SLOW_LIMIT;
    let tried = request("a");
    tokio::join!(
        ends("try_acquire", client.try_acquire(&tried)),
        ends("withdraw", client.withdraw(&withdrawn)),
        ends("renew", renewed.renew(answer_by)),
        ends("release", released.release(answer_by)),
    );
    proxy.heal().await;
}

async fn ends<T>(what: &str, call: impl Future<Output = Result<T>>) {
    if let Err(error) = in_time(SLOW_LIMIT, &format!("{what} on a slow connection"), call).await {
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{what}: {}", error.chain());
    }
}

async fn renewal_and_release_keep_their_own_time_limit(context: CaseContext) {
    let proxy = context.proxy().await;
    let client = context.client_with_timeout(&proxy, LocksBuilder::OP_TIMEOUT).await;
    let lease = acquire_now(&client, &context.request("a")).await;
    proxy.freeze(Direction::Down);
    let limit = OP_TIMEOUT / 4;
    // The second renewal may have to connect again, which must also fit into its time limit.
    for _ in 0..2 {
        let _ = in_time(limit, "a renewal with a short time limit", lease.renew(now() + limit)).await;
    }
    let _ = in_time(limit, "a release with a short time limit", lease.release(now() + limit)).await;
    proxy.heal().await;
}

async fn silent_connections_are_replaced(context: CaseContext) {
    let proxy = context.proxy().await;
    let client = context.impatient_client(&proxy).await;
    for round in 0..8 {
        let part = format!("r{round}-");
        let rule = proxy.on(Requests::with(&context.name(&part)), 0, Action::Stall);
        // A client may reuse a connection after one call has timed out.
        let is_first = AtomicBool::new(true);
        eventually(PATIENCE, "a request succeeds after a connection stopped responding", async || {
            let request = context.request(&part).with_op_timeout(OP_TIMEOUT / 4);
            let tried = within(PATIENCE, "try_acquire answers", client.try_acquire(&request)).await;
            // The fault may have gone to an earlier call that had given up. Its reply, which triggers the rule, may
            // never come.
            let is_earlier_stalled = !is_first.swap(false, Ordering::Relaxed) && rule.seen() > 1;
            assert!(tried.is_err() || is_earlier_stalled, "try_acquire got no reply, but it answered {tried:?}");
            rule.is_triggered() || is_earlier_stalled
        })
        .await;
    }
    let last = context.request("a").with_op_timeout(OP_TIMEOUT);
    let attempt = retry("try_acquire after eight silent connections", async || client.try_acquire(&last).await).await;
    assert!(matches!(attempt, Attempt::Acquired(_)), "the lock is free, but was reported as held: {attempt:?}");
    // The store must also notify the client on its new connection.
    let direct = context.client().await;
    let lease = acquire_now(&direct, &context.request("b")).await;
    let waiting = wait_through_faults(&client, &context.request("b"));
    context.queued(&direct, "b", 1).await;
    let released = now();
    release(&lease).await;
    let next = waiting.granted("the waiter gets the lock").await;
    check_time(next.at.since(released), context.hand_over_limit(), "a hand-over after eight silent connections");
}

async fn clients_survive_a_restart_of_the_server(context: CaseContext) {
    // The restart must take less time than the TTL, but the case waits for a third of the TTL. So try a short one
    // first.
    for longer in [1, 4, 12] {
        if survives_a_restart(&context, &format!("{longer}-"), context.ttl(4_000 * longer)).await {
            return;
        }
    }
    late("each restart took about as long as the lease lasts".to_owned());
}

/// Returns `false` if a slow restart made the holder lose the lock.
async fn survives_a_restart(context: &CaseContext, part: &str, ttl: Duration) -> bool {
    let one = context.users_locks().await;
    let two = context.users_locks().await;
    let name = context.name(part);
    let other = context.name(&format!("{part}other"));
    let guard = one.lock(&name).ttl(ttl).acquire().or_fail("acquire").await;
    let waiting = tokio::spawn(two.lock(&name).ttl(ttl).wait_at_most(10 * PATIENCE).acquire());
    context.queued(two.backend(), part, 1).await;
    let start = now();
    context.harness.restart().await.expect("the harness restarts the server");
    retry("inspect by the same client", async || two.inspect(&other).await).await;
    let free = two.lock(&other).ttl(context.supported_ttl(PAUSED_TTL));
    let next = retry("try_acquire by the same client", async || free.try_acquire().await).await;
    next.expect("the lock is free, but was reported as held").release().or_fail("release").await;
    let restart = now().since(start);
    // A store that promises nothing may still keep the lease.
    if is_renewed(&guard).await {
        if waiting.is_finished() {
            match joined(waiting.await) {
                Ok(next) => panic!(
                    "after a restart, another client got the lock with token {}, but it is still held with token {}",
                    next.token(),
                    guard.token()
                ),
                Err(error) => failed(&format!("a wait during a restart of {restart:.1?}"), &error),
            }
        }
        let holders = retry("inspect after a restart", async || two.inspect(&name).await).await.holders;
        assert!(
            holders.iter().any(|holder| holder.id == guard.holder()) || !guard.is_valid(),
            "the store lost a lease in a restart, but its renewal succeeded"
        );
        guard.release().or_fail("release").await;
    } else if context.capabilities.leases_survive_restart {
        if restart > ttl / 3 {
            return false;
        }
        lost(&format!("a restart of {restart:.1?} cost a lock with a TTL of {ttl:?}"), guard.lost().await);
    } else {
        let cause = guard.lost().await;
        let is_plausible = matches!(cause, LostCause::Revoked | LostCause::SessionEnded | LostCause::Expired);
        assert!(is_plausible, "the holder lost its lock in a restart, but the guard reported another cause: {cause}");
    }
    let next = joined(within(PATIENCE, "the waiter gets the lock after a restart", waiting).await);
    next.must("acquire").release().or_fail("release").await;
    true
}

/// Waits until the lock is renewed or lost.
async fn is_renewed(guard: &LockGuard) -> bool {
    let held = guard.held();
    let ended = async {
        tokio::select! {
            _ = held.renewed(guard.valid_until()) => {}
            _ = guard.lost() => {}
        }
    };
    within(guard.ttl() + PATIENCE, "a lock is renewed or lost after a restart", ended).await;
    guard.is_valid()
}

/// The number of tasks that send requests when the server restarts.
const SENDERS: usize = 16;

async fn request_that_a_restart_interrupts_is_in_doubt(context: CaseContext) {
    let client = context.client().await;
    let is_over = Arc::new(AtomicBool::new(false));
    let mut senders = JoinSet::new();
    for number in 0..SENDERS {
        let client = client.clone();
        let context = context.clone();
        let is_over = is_over.clone();
        // Returns the first request that fails, and its error.
        senders.spawn(async move {
            let mut key = format!("{number}-");
            while !is_over.load(Ordering::SeqCst) {
                // A request that the restart swallows fails only at its time limit.
                let request = context.request(&key).with_op_timeout(STEADY);
                match client.try_acquire(&request).await {
                    Ok(Attempt::Acquired(lease)) => drop(lease.release(now() + STEADY).await),
                    // The previous release has failed, so continue with another lock.
                    Ok(Attempt::Held(_)) => key.push('x'),
                    Err(error) => return Some((request, error)),
                }
                tokio::task::yield_now().await;
            }
            None
        });
    }
    sleep(NOTICED).await;
    context.harness.restart().await.expect("the harness restarts the server");
    is_over.store(true, Ordering::SeqCst);
    let mut was_interrupted = false;
    while let Some(sender) = within(PATIENCE, "try_acquire answers after a restart", senders.join_next()).await {
        let Some((request, error)) = joined(sender) else { continue };
        assert!(error.is_retryable(), "a restart must make a call fail as Unavailable, but it failed with {error:?}");
        let info = retry("inspect after a restart", async || client.inspect(request.key()).await).await;
        let has_lock = info.holders.iter().any(|holder| holder.id == request.holder());
        assert!(
            !has_lock || error.effect() == Effect::Unknown,
            "a request took the lock, but its error says that the store was not changed: {error:?}"
        );
        was_interrupted |= error.effect() == Effect::Unknown;
    }
    if !was_interrupted {
        not_checked("the restart left no request in doubt; Fault::Proxy checks the same with lost replies");
    }
}

async fn release_just_after_a_restart_is_noticed(context: CaseContext) {
    let [one, two] = context.clients().await;
    let lease = acquire_now(&one, &context.request("a")).await;
    let waiting = wait_through_faults(&two, &context.request("a").with_op_timeout(STEADY));
    context.queued(&one, "a", 1).await;
    context.harness.restart().await.expect("the harness restarts the server");
    // The waiter's client has probably not reconnected yet.
    retry("a release after a restart", async || lease.release(now() + STEADY).await).await;
    let what = "a waiter notices a release that it missed during a restart";
    let released = now();
    let limit = RECOVERY + context.hand_over_limit();
    let is_waiting = tokio::time::timeout(limit, waiting.finished()).await.is_err();
    if is_waiting && is_paused(&two, &context.request("other")).await {
        does_not_apply("the store pauses its grants after a restart");
    }
    let next = waiting.granted(what).await;
    check_time(next.at.since(released), limit, what);
    release_after_fault(&next.lease).await;
}

async fn every_operation_survives_a_reset_connection(context: CaseContext) {
    const RESETS: [Action; 4] = [Action::LoseRequest, Action::CutRequest, Action::LoseReply, Action::CutReply];
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let client = context.impatient_client(&proxy).await;
    for_each_request(&context, &proxy, &RESETS, async |round| {
        // Each operation is retried until it succeeds, and must take effect exactly once.
        let request = round.request();
        let attempt = round.succeeds("try_acquire", async || client.try_acquire(&request).await).await;
        let Attempt::Acquired(lease) = attempt else {
            panic!("the lock is free, but was reported as held: {attempt:?}")
        };
        round.expect_holder(&direct, &lease).await;
        round.succeeds("renew", async || lease.renew(now() + OP_TIMEOUT).await).await;
        let info = round.succeeds("inspect", async || client.inspect(&round.key()).await).await;
        assert!(info.is_held(), "inspect shows a held lock as free");
        let all = round.succeeds("list", async || client.list(&round.name()).try_collect::<Vec<_>>().await).await;
        assert_eq!(all.len(), 1, "one lock has this prefix, and list shows {all:?}");
        let released = round.succeeds("release", async || lease.release(now() + OP_TIMEOUT).await).await;
        assert_eq!(released, Release::Released, "a release that was repeated");
        round.expect_free(&direct).await;
        let other = acquire_now(&direct, &context.request(round.part())).await;
        round.succeeds("break_lock", async || client.break_lock(&round.key(), &other.holder()).await).await;
        round.expect_free(&direct).await;
        let waiter = round.request();
        let attempt = round.succeeds("acquire", async || client.acquire(&waiter).await).await;
        assert!(matches!(attempt, Attempt::Acquired(_)), "the lock is free, but acquire answered {attempt:?}");
        round.succeeds("withdraw", async || client.withdraw(&waiter).await).await;
        round.expect_free(&direct).await;
    })
    .await;
}
