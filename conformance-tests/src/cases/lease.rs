//! Checks how long a lease lasts, and what renewals and releases do to it.

use super::inject::{MOST_REQUESTS, release_after_fault, retry};
use super::variants::remaining_of;
use crate::case::declare;
use crate::context::{
    CaseContext, Client, Granted, NOTICED, OP_TIMEOUT, OrFail, PATIENCE, STEADY, acquire_now, check_time, expect_held,
    expect_holders, in_time, inspect, joined, now, only_holder, release, renew, renew_in_time, sleep, wait_for, within,
};
use crate::delay::{late, loss_of};
use crate::proxy::{Action, Requests};
use dlock_core::backend::{Attempt, Lease, Lifetime, Release};
use dlock_core::{Clock, Error, ErrorKind, LostCause, Moment, Ttl};
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;

declare! {
    lease:
    unrenewed_lease_ends_at_its_ttl [OwnTtl] => Grant;
    long_lease_lasts_for_its_whole_ttl [OwnTtl] => RefuseHeld;
    renewed_lease_outlives_three_ttls [];
    lock_of_a_dead_holder_is_free_after_many_renewals [OwnTtl] => Grant;
    renewal_fails_once_another_client_holds [] => ShowHolders;
    late_release_does_not_affect_the_next_holder [] => ShowHolders;
    second_release_does_not_affect_the_next_holder [] => ShowHolders;
    delayed_release_does_not_affect_the_next_holder [Can(Proxy)] => ShowHolders;
    renewal_during_a_release_does_not_restore_the_lock [] => TakeFree;
    release_does_not_wait_for_a_renewal [Can(Proxy), OwnTtl];
    ttl_is_rounded_up_and_limits_are_checked [];
    locks_of_one_client_are_independent [];
    lost_locks_are_noticed_among_many [];
    renewal_after_the_deadline_fails [OwnTtl];
    holder_is_notified_that_its_session_ended [Session, Can(EndSession)];
    idle_client_continues_after_its_session_ended [Session, Can(EndSession)] => Recover;
}

/// Checks that the lease lasted for its whole TTL. `sent` is the time just before the client requested the lease.
fn check_not_early(lease: &Arc<dyn Lease>, sent: Moment, next: &Granted) {
    let lasted = next.at.since(sent) + Duration::from_millis(1);
    assert!(lasted >= lease.ttl(), "another client got the lock after {lasted:.1?}, but its TTL is {:?}", lease.ttl());
}

/// Checks the error of a renewal whose lease has ended.
pub(super) fn expect_loss(error: &Error, cause: LostCause, what: &str) {
    assert_eq!(error.kind(), ErrorKind::LeaseLost, "{what} failed with: {}", error.chain());
    let Some(reported) = error.lost_cause() else {
        panic!(
            "{what} failed with a bare ErrorKind::LeaseLost; return Error::lost(cause), here with LostCause::{cause:?}"
        )
    };
    assert_eq!(reported, cause, "{what} reported the wrong cause (left)");
}

async fn unrenewed_lease_ends_at_its_ttl(context: CaseContext) {
    let [one, two] = context.clients().await;
    let sent = now();
    let lease = acquire_now(&one, &context.short_request("a")).await;
    let granted = now();
    let next = wait_for(&two, &context.short_request("a")).granted("the lease expires").await;
    check_not_early(&lease, sent, &next);
    check_time(next.at.since(granted), context.expiry_limit(lease.ttl()), "the expiry of a lease");
    release(&next.lease).await;
}

async fn long_lease_lasts_for_its_whole_ttl(context: CaseContext) {
    let [one, two] = context.clients().await;
    // Expressed in microseconds, this TTL does not fit in 32 bits.
    let hours = Duration::from_secs(2 * 60 * 60).min(context.capabilities.ttl.max);
    let began = now();
    let long = acquire_now(&one, &context.request_for("hours", hours)).await;
    // This TTL is not a whole number of seconds.
    let sent = now();
    let lease = acquire_now(&one, &context.request_for("a", context.ttl(1_900))).await;
    let next = wait_for(&two, &context.short_request("a")).granted("the lease expires").await;
    check_not_early(&lease, sent, &next);
    expect_held(&two, &context.request("hours")).await;
    if let Some(remaining) = remaining_of(&only_holder(&two, &context.key("hours")).await) {
        let least = hours.mul_f64(0.9).saturating_sub(now().since(began));
        assert!(remaining > least, "a lease of {hours:?} has {remaining:.1?} left after two seconds");
    }
    release(&next.lease).await;
    release(&long).await;
}

async fn renewed_lease_outlives_three_ttls(context: CaseContext) {
    let [one, two] = context.clients().await;
    let lease = acquire_now(&one, &context.request_for("a", context.steady_ttl())).await;
    let end = now() + 3 * lease.ttl();
    while now() < end {
        sleep(lease.ttl() / 8).await;
        let sent = now();
        renew_in_time(&lease).await;
        let left = lease.deadline().at().since(sent);
        assert!(left > lease.ttl() / 2, "after a renewal, only {left:.1?} of the TTL of {:?} are left", lease.ttl());
        let attempt = two.try_acquire(&context.request("a")).or_fail("try_acquire").await;
        if now() >= lease.deadline().at() {
            late("a lease expired between two renewals".to_owned());
        }
        assert!(matches!(attempt, Attempt::Held(_)), "another client got the lock, although it was renewed");
    }
    assert_eq!(release(&lease).await, Release::Released, "the release of a renewed lease");
}

async fn lock_of_a_dead_holder_is_free_after_many_renewals(context: CaseContext) {
    let [one, two] = context.clients().await;
    let lease = acquire_now(&one, &context.request_for("a", context.steady_ttl())).await;
    for _ in 0..30 {
        renew_in_time(&lease).await;
    }
    let renewed = now();
    let next = wait_for(&two, &context.request("a")).granted("the lease expires").await;
    check_time(
        next.at.since(renewed),
        context.expiry_limit(lease.ttl()),
        "the expiry of a lease that was renewed 30 times",
    );
    release(&next.lease).await;
}

/// Client `one` acquires the lock and loses it to client `two`. Returns the lost lease and the new one.
async fn taken(context: &CaseContext, [one, two]: [&Client; 2]) -> (Arc<dyn Lease>, Arc<dyn Lease>) {
    let has_session = context.capabilities.lifetime == Lifetime::Session;
    let lease = acquire_now(one, &if has_session { context.request("a") } else { context.short_request("a") }).await;
    if has_session {
        let broken = two.break_lock(&context.key("a"), &lease.holder()).or_fail("break_lock").await;
        assert!(broken, "break_lock did not find the holder");
    }
    let next = wait_for(two, &context.request("a")).granted("another client takes the lock").await;
    (lease, next.lease)
}

async fn renewal_fails_once_another_client_holds(context: CaseContext) {
    let [one, two] = context.clients().await;
    let (old, new) = taken(&context, [&one, &two]).await;
    let error = renew(&old).await.expect_err("a lease was renewed after another client had taken the lock");
    assert_eq!(error.kind(), ErrorKind::LeaseLost, "{}", error.chain());
    assert!(old.deadline().at() <= now(), "the old holder still treats its lease as valid");
    expect_holders(&two, &context.key("a"), &[&new]).await;
    expect_held(&two, &context.request("a")).await;
    renew(&new).or_fail("the renewal by the new holder").await;
    release(&new).await;
}

async fn late_release_does_not_affect_the_next_holder(context: CaseContext) {
    let [one, two] = context.clients().await;
    let (old, new) = taken(&context, [&one, &two]).await;
    assert_eq!(release(&old).await, Release::AlreadyLost, "the release of a lost lease");
    expect_holders(&two, &context.key("a"), &[&new]).await;
    expect_held(&two, &context.request("a")).await;
    assert_eq!(release(&new).await, Release::Released, "the new holder's release");
}

async fn second_release_does_not_affect_the_next_holder(context: CaseContext) {
    let [one, two] = context.clients().await;
    for next in [&two, &one] {
        let old = acquire_now(&one, &context.request("a")).await;
        assert_eq!(release(&old).await, Release::Released, "the first release");
        let new = acquire_now(next, &context.request("a")).await;
        release(&old).await;
        expect_holders(&two, &context.key("a"), &[&new]).await;
        expect_held(&two, &context.request("a")).await;
        assert_eq!(release(&new).await, Release::Released, "the new holder's release");
    }
}

/// A release can consist of several requests. In each round, the test delays a different request until another client
/// holds the lock.
async fn delayed_release_does_not_affect_the_next_holder(context: CaseContext) {
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let delayed = context.client_through(&proxy).await;
    context.warm_up(&delayed).await;
    for nth in 0..MOST_REQUESTS {
        let part = format!("r{nth}-");
        let old = acquire_now(&delayed, &context.request(&part)).await;
        let held_back = proxy.on(Requests::with(&context.name(&part)), nth, Action::Hold);
        let releasing = tokio::spawn({
            let old = old.clone();
            async move { old.release(now() + PATIENCE).await }
        });
        tokio::select! {
            () = held_back.triggered() => {}
            () = async { while !releasing.is_finished() { sleep(Duration::from_millis(1)).await } } => {
                assert!(nth > 0, "no request with the lock's key came over the proxy");
                break;
            }
        }
        let _ = direct.break_lock(&context.key(&part), &old.holder()).or_fail("break_lock").await;
        let next = wait_for(&direct, &context.request(&part)).granted("the next client gets the lock").await;
        held_back.resume();
        within(PATIENCE, "the delayed request is carried out", held_back.answered()).await;
        let _ = joined(within(PATIENCE, "the release answers", releasing).await);
        expect_holders(&direct, &context.key(&part), &[&next.lease]).await;
        renew(&next.lease).or_fail("the renewal by the next holder").await;
        release(&next.lease).await;
    }
}

async fn renewal_during_a_release_does_not_restore_the_lock(context: CaseContext) {
    let client = context.client().await;
    for round in 0..30 {
        let lease = acquire_now(&client, &context.request("a")).await;
        let released = match round % 2 {
            0 => tokio::join!(renew(&lease), release(&lease)).1,
            _ => tokio::join!(release(&lease), renew(&lease)).0,
        };
        assert_eq!(released, Release::Released, "a release at the same time as a renewal");
        assert!(renew(&lease).await.is_err(), "a lease was renewed after its release");
        let info = inspect(&client, &context.key("a")).await;
        assert!(!info.is_held(), "a renewal at the same time as the release restored the lock: {info:?}");
    }
}

async fn release_does_not_wait_for_a_renewal(context: CaseContext) {
    let proxy = context.proxy().await;
    let client = context.impatient_client(&proxy).await;
    let lease = acquire_now(&client, &context.impatient_request("a")).await;
    let unanswered = proxy.on(Requests::with(&context.name("a")), 0, Action::Stall);
    let renewing = tokio::spawn({
        let lease = lease.clone();
        let unanswered = unanswered.clone();
        async move {
            while lease.renew(now() + 2 * STEADY).await.is_err() && !unanswered.is_triggered() {
                sleep(NOTICED).await;
            }
        }
    });
    within(PATIENCE, "a renewal is sent", unanswered.triggered()).await;
    let released = lease.release(now() + OP_TIMEOUT);
    let released = in_time(OP_TIMEOUT, "a release during a renewal without a reply", released).await;
    if let Err(error) = released {
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
        release_after_fault(&lease).await;
    }
    joined(within(PATIENCE, "the renewal ends", renewing).await);
}

async fn ttl_is_rounded_up_and_limits_are_checked(context: CaseContext) {
    let locks = context.locks().await;
    let client = context.client().await;
    let range = context.capabilities.ttl;
    let uneven = range.min + range.step + Duration::from_micros(300);
    for wanted in [uneven, Duration::from_millis(10), context.short_ttl()] {
        let requested = locks.lock(context.name("a")).ttl(wanted).requested_ttl().expect("a valid TTL");
        assert!(requested >= wanted && requested >= range.min, "{requested:?} were requested for {wanted:?}");
        let request = context.request("a").with_ttl(Ttl::new(requested).expect("a valid TTL"));
        let lease = acquire_now(&client, &request).await;
        assert!(lease.ttl() >= requested, "a TTL of {requested:?} was requested, and {:?} granted", lease.ttl());
        release(&lease).await;
    }
    for wrong in [Duration::ZERO, range.max + Duration::from_secs(1)] {
        let error = locks.lock(context.name("b")).ttl(wrong).acquire().await.expect_err("a TTL out of range");
        assert_eq!(error.kind(), ErrorKind::InvalidConfig, "a TTL of {wrong:?}: {}", error.chain());
    }
}

async fn locks_of_one_client_are_independent(context: CaseContext) {
    let [one, two] = context.clients().await;
    let a = acquire_now(&one, &context.request("a")).await;
    let b = acquire_now(&one, &context.request("b")).await;
    let c = acquire_now(&one, &context.request("c")).await;
    release(&a).await;
    assert!(two.break_lock(&context.key("b"), &b.holder()).or_fail("break_lock").await, "the holder was not found");
    assert!(renew(&b).await.is_err(), "a broken lease was renewed");
    renew(&c).or_fail("a renewal after another lock of its client was broken").await;
    assert!(c.deadline().at() > now(), "a lease ended together with another one of its client");
    assert_eq!(c.deadline().cause(), None, "a lease ended together with another one of its client");
    expect_held(&two, &context.request("c")).await;
    assert_eq!(release(&c).await, Release::Released);
}

/// If a client renews several locks with one request, it must match each result to the right lock.
async fn lost_locks_are_noticed_among_many(context: CaseContext) {
    const COUNT: usize = 40;
    let [client, other] = context.clients().await;
    // The names are deliberately unsorted, because a store may return sorted results.
    let part = |number: usize| (number * 7 % COUNT).to_string();
    let mut leases = Vec::new();
    for number in 0..COUNT {
        leases.push(acquire_now(&client, &context.request(&part(number))).await);
    }
    // Some stores process only the first part of a large batch of requests.
    let lost: Vec<_> = (1..COUNT).step_by(3).collect();
    for &number in &lost {
        let holder = leases[number].holder();
        let broken = other.break_lock(&context.key(&part(number)), &holder).or_fail("break_lock").await;
        assert!(broken, "the holder was not found");
    }
    if context.capabilities.lifetime == Lifetime::Session {
        // Wait until the store has notified the client that its lock was broken.
        sleep(NOTICED).await;
    }
    let renewed = join_all(leases.iter().map(renew)).await;
    let refused: Vec<_> = (0..COUNT).filter(|number| renewed[*number].is_err()).collect();
    assert_eq!(refused, lost, "the numbers of the leases that were not renewed (left), and that were broken (right)");
    for number in (0..COUNT).filter(|number| !lost.contains(number)) {
        assert_eq!(release(&leases[number]).await, Release::Released);
    }
}

async fn renewal_after_the_deadline_fails(context: CaseContext) {
    let client = context.client().await;
    let lease = acquire_now(&client, &context.short_request("a")).await;
    // The store may keep the lease for slightly longer than the deadline.
    Clock::system().sleep_until(lease.deadline().at()).await;
    let error = renew(&lease).await.expect_err("a lease was renewed after its deadline");
    expect_loss(&error, LostCause::Expired, "a renewal after the deadline");
    assert!(lease.deadline().at() <= now(), "the failed renewal moved the deadline");
    release(&lease).await;
    release(&acquire_now(&client, &context.short_request("a")).await).await;
}

async fn holder_is_notified_that_its_session_ended(context: CaseContext) {
    let [one, two] = context.clients().await;
    let locks = context.builder(one.clone()).ttl(context.steady_ttl()).build().expect("a client");
    let guard = locks.lock(context.name("a")).acquire().or_fail("acquire").await;
    context.harness.end_session(&one).await.expect("the harness ends the session");
    let cause = loss_of(&guard, guard.ttl(), "the holder is notified that its session ended").await;
    assert!(
        matches!(cause, LostCause::SessionEnded | LostCause::Revoked | LostCause::Expired),
        "the session ended, but the guard reported another cause: {cause}"
    );
    release(&wait_for(&two, &context.request("a")).granted("another client gets the lock").await.lease).await;
    let again = retry("the same client acquires again", async || locks.lock(context.name("b")).try_acquire().await);
    again.await.expect("the lock is free, but was reported as held").release().or_fail("release").await;
}

async fn idle_client_continues_after_its_session_ended(context: CaseContext) {
    let [one, two] = context.clients().await;
    context.warm_up(&one).await;
    // The next keep-alive is not due yet, so the client won't notice the ended session until it sends the request.
    context.harness.end_session(&one).await.expect("the harness ends the session");
    let request = context.request("a");
    let attempt = retry("try_acquire after the end of a session", async || one.try_acquire(&request).await).await;
    let Attempt::Acquired(lease) = attempt else { panic!("the lock is free, but was reported as held: {attempt:?}") };
    expect_holders(&two, &context.key("a"), &[&lease]).await;
    release(&lease).await;
}
