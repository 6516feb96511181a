//! The cases of the group `expiry` in which a lock's holders have different expiry times.

use super::variants::{expect_stored, key_of, modes, permit, rival};
use crate::case::declare;
use crate::context::{
    CaseContext, Client, Must, NOTICED, OrFail, STALL, acquire_now, check_time, inspect, now, release, renew,
    renewal_failed, sleep, wait_for, waiters,
};
use crate::delay::{QUEUE_TTL, check_until, fail_with, failed, late};
use dlock_core::backend::{Attempt, Lease, Request};
use dlock_core::{ErrorKind, Mode};
use futures_util::future::join_all;
use std::sync::Arc;

declare! {
    expiry:
    short_ttl_of_a_neighbour_does_not_shorten_other_entries [OwnTtl, QuickExpiry];
    calls_of_other_clients_do_not_extend_a_lease Slow [OwnTtl, QuickExpiry];
    renewed_reader_keeps_writers_out_after_its_first_ttl [Shared, QuickExpiry];
    renewed_permit_stays_taken_after_its_first_ttl [Permits, QuickExpiry];
    expired_holder_blocks_no_request_in_any_mode [OwnTtl, QuickExpiry];
}

/// How a failure message calls a client that uses this mode.
fn role(mode: Mode) -> &'static str {
    match mode {
        Mode::Exclusive => "writer",
        Mode::Shared => "reader",
        Mode::Permit { .. } => "permit holder",
    }
}

/// Checks that no other client can get the place of `lease`, which has this `mode`, while that lease is valid. With
/// permits, the check asks for all of them. `cause` ends the message.
async fn expect_rival_is_kept_out(
    context: &CaseContext,
    client: &Client,
    (part, mode): (&str, Mode),
    lease: &Arc<dyn Lease>,
    cause: &str,
) {
    let needed = if let Mode::Permit { limit } = mode { limit.get() as usize } else { 1 };
    let mut rivals = Vec::new();
    while rivals.len() < needed {
        match client.try_acquire(&context.request(part).with_mode(rival(mode))).or_fail("try_acquire").await {
            Attempt::Acquired(rival) => rivals.push(rival),
            Attempt::Held(_) => break,
        }
    }
    let are_valid = rivals.iter().chain([lease]).all(|lease| now() < lease.deadline().at());
    let gain = match mode {
        Mode::Permit { .. } => "other clients got all permits",
        _ => "a writer got the lock",
    };
    assert!(rivals.len() < needed || !are_valid, "{gain} beside a valid {}, {cause}", role(mode));
    join_all(rivals.iter().map(release)).await;
}

/// What another client does to a lock that is in use.
#[derive(Clone, Copy, Debug)]
enum Neighbour {
    /// If the attempt succeeds, the neighbour lets its lease expire.
    Tries,
    /// The neighbour repeats its request, as it would after a lost reply.
    Repeats,
    Renews,
    Releases,
    IsBroken,
    Withdraws,
    /// The neighbour joins the queue, and then gives up.
    Waits,
}

impl Neighbour {
    fn in_all_modes(context: &CaseContext) -> Vec<(Self, Mode)> {
        use Neighbour::{IsBroken, Releases, Renews, Repeats, Tries, Waits, Withdraws};
        let all = |mode| match mode {
            Mode::Exclusive => vec![Tries, Withdraws, Waits],
            // The neighbour has to wait only if the lock has no free permit.
            _ if mode == permit(1) => vec![Waits],
            Mode::Permit { .. } => vec![Tries, Repeats, Renews, Releases, IsBroken, Withdraws],
            Mode::Shared => vec![Tries, Repeats, Renews, Releases, IsBroken, Withdraws, Waits],
        };
        let modes = modes(context, 2).into_iter().chain(context.capabilities.permits.then(|| permit(1)));
        modes.flat_map(|mode| all(mode).into_iter().map(move |one| (one, mode))).collect()
    }

    fn call(self) -> &'static str {
        match self {
            Neighbour::Tries => "try_acquire",
            Neighbour::Repeats => "renewal by a repeated try_acquire",
            Neighbour::Renews => "renewal",
            Neighbour::Releases => "release",
            Neighbour::IsBroken => "break_lock",
            Neighbour::Withdraws => "withdraw",
            Neighbour::Waits => "acquire",
        }
    }

    async fn act(self, client: &Client, request: Request) {
        let attempt = match self {
            Neighbour::Waits => {
                let request = request.clone().with_mode(rival(request.mode()));
                let gives_up = async {
                    sleep(NOTICED / 4).await;
                    request.cancel().fire();
                };
                tokio::join!(client.acquire(&request), gives_up).0
            }
            _ => client.try_acquire(&request).await,
        };
        match (self, attempt.must("the request of another client")) {
            (Neighbour::Withdraws, _) => client.withdraw(&request).or_fail("withdraw").await,
            (Neighbour::Repeats, _) => drop(client.try_acquire(&request).or_fail("a repeated try_acquire").await),
            (Neighbour::Renews, Attempt::Acquired(lease)) => drop(renew(&lease).await),
            (Neighbour::Releases | Neighbour::Waits, Attempt::Acquired(lease)) => drop(release(&lease).await),
            (Neighbour::IsBroken, Attempt::Acquired(lease)) => {
                client.break_lock(request.key(), &lease.holder()).or_fail("break_lock").await;
            }
            _ => {}
        }
    }
}

async fn short_ttl_of_a_neighbour_does_not_shorten_other_entries(context: CaseContext) {
    let [one, two, three] = context.clients().await;
    join_all(Neighbour::in_all_modes(&context).into_iter().map(async |(neighbour, mode)| {
        let part = key_of((neighbour, mode));
        let key = context.key(&part);
        let lease = acquire_now(&one, &context.request(&part).with_mode(mode)).await;
        let end = now() + QUEUE_TTL;
        // Add a waiter only if the lock is exclusive. In other modes, the waiter would keep the neighbour from getting
        // a lease.
        let waiting = (mode == Mode::Exclusive).then(|| wait_for(&three, &context.request(&part)));
        context.queued(&one, &part, waiting.iter().len()).await;
        let queue = waiters(&one, &key).await;
        neighbour.act(&two, context.short_request(&part).with_mode(mode)).await;
        sleep(context.expiry_limit(context.short_ttl()) + NOTICED).await;
        let after = format!("a call with a short TTL ({neighbour:?}, {mode})");
        let cause = format!("so another client's {} gives the whole lock its own short TTL", neighbour.call());
        expect_rival_is_kept_out(&context, &two, (&part, mode), &lease, &cause).await;
        expect_stored(&context, &two, &key, &lease, &after).await;
        let left = waiters(&one, &key).await;
        check_until(end, left == queue, &format!("after {after}, the queue has changed from {queue:?} to {left:?}"));
        release(&lease).await;
        if let Some(waiting) = waiting {
            release(&waiting.granted("the waiter gets the lock").await.lease).await;
        }
    }))
    .await;
}

async fn calls_of_other_clients_do_not_extend_a_lease(context: CaseContext) {
    let [one, two] = context.clients().await;
    join_all(Neighbour::in_all_modes(&context).into_iter().map(async |(neighbour, mode)| {
        let part = key_of((neighbour, mode));
        let lease = acquire_now(&one, &context.request_for(&part, context.ttl(1_000)).with_mode(mode)).await;
        let granted = now();
        neighbour.act(&two, context.request(&part).with_mode(mode)).await;
        let what = format!("the expiry of a lease after a call with a long TTL ({neighbour:?}, {mode})");
        let mut asked = now();
        while inspect(&two, &context.key(&part)).await.holders.iter().any(|holder| holder.id == lease.holder()) {
            check_time(asked.since(granted), context.expiry_limit(lease.ttl()), &what);
            sleep(NOTICED).await;
            asked = now();
        }
    }))
    .await;
}

async fn renewed_reader_keeps_writers_out_after_its_first_ttl(context: CaseContext) {
    outlive_the_first_ttl(&context, Mode::Shared).await;
}

async fn renewed_permit_stays_taken_after_its_first_ttl(context: CaseContext) {
    outlive_the_first_ttl(&context, permit(1)).await;
}

/// `lease::renewed_lease_outlives_three_ttls` does the same for an exclusive lease.
async fn outlive_the_first_ttl(context: &CaseContext, mode: Mode) {
    const CAUSE: &str = "so a renewal does not extend all data of the lock, such as its key";
    let [one, two] = context.clients().await;
    let lease = acquire_now(&one, &context.request_for("a", context.steady_ttl()).with_mode(mode)).await;
    let end = now() + context.expiry_limit(lease.ttl()) + STALL;
    loop {
        let is_last = now() >= end;
        let deadline = lease.deadline().at();
        match renew(&lease).await {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::LeaseLost && now() < deadline => {
                fail_with(format!("the store ended the lease of a valid {}, {CAUSE}", role(mode)), &error)
            }
            Err(error) => renewal_failed("a renewal", &lease, &error),
        }
        sleep(lease.ttl() / 8).await;
        expect_rival_is_kept_out(context, &two, ("a", mode), &lease, CAUSE).await;
        if now() >= lease.deadline().at() {
            late("a lease expired between two renewals".to_owned());
        }
        if is_last {
            break;
        }
    }
    release(&lease).await;
}

/// Each lock gets one attempt, and no call before it, because any call may remove the expired holder. `acquire` would
/// hide the mistake if it polls.
async fn expired_holder_blocks_no_request_in_any_mode(context: CaseContext) {
    let [one, two] = context.clients().await;
    let pairs =
        modes(&context, 1).into_iter().flat_map(|old| modes(&context, 1).into_iter().map(move |new| (old, new)));
    join_all(pairs.map(async |pair @ (old, new)| {
        let part = key_of(pair);
        let expired = acquire_now(&one, &context.short_request(&part).with_mode(old)).await;
        sleep(context.expiry_limit(expired.ttl()) + STALL).await;
        let mistake = format!(
            "an expired {} still blocks a {}, so try_acquire looks at the holders before it removes the expired ones",
            role(old),
            role(new)
        );
        let next = match two.try_acquire(&context.request(&part).with_mode(new)).await {
            Ok(Attempt::Acquired(next)) => next,
            Ok(Attempt::Held(info)) => panic!("{mistake}: {info:?}"),
            Err(error) if error.kind() == ErrorKind::InvalidConfig => panic!("{mistake}: {}", error.chain()),
            Err(error) => failed("try_acquire", &error),
        };
        let what = format!("a {} that followed an expired {}", role(new), role(old));
        assert!(next.token() > expired.last_token(), "the token did not increase for {what}");
        release(&next).await;
    }))
    .await;
}
