//! Clients compete for a lock in each of its states. A backend often has separate code for each state, and each must
//! act in one step.

use super::inject::{for_first_requests, interrupted, round_part};
use super::races::patient_client;
use super::row::{read, store, swap_until_not_throttled};
use super::variants::{key_of, modes, rival};
use crate::any_store::{AnyRecordStore, AnyVersion};
use crate::case::declare;
use crate::context::{CaseContext, Client, OrFail, PATIENCE, acquire_now, eventually, joined, now, release, sleep};
use crate::proxy::Action;
use dlock_core::backend::record::{Change, Record, SwapOutcome};
use dlock_core::backend::{Attempt, Cancel, Lease, Request};
use dlock_core::{LockKey, Mode};
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;

declare! {
    atomicity:
    one_of_many_swaps_succeeds_in_every_state [Can(RecordStore)];
    one_of_many_tries_succeeds_in_every_state [];
    delayed_request_does_not_take_a_used_lock_from_its_holder [Can(Proxy)];
    delayed_request_does_not_take_an_expired_lock_from_its_holder [Can(Proxy), OwnTtl];
}

/// What has happened to a lock before the clients compete for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Past {
    Unused,
    Released,
    Broken,
    Expired,
    /// A reader still holds the lock, and releases it just before the competitor's request.
    Read,
}

impl Past {
    /// Gives a lock this past. An expiry is only begun. Returns the lease of the reader.
    async fn make(self, context: &CaseContext, client: &Client, part: &str, mode: Mode) -> Option<Arc<dyn Lease>> {
        let request = if self == Past::Expired { context.short_request(part) } else { context.request(part) };
        if self == Past::Unused {
            return None;
        }
        let lease = acquire_now(client, &request.with_mode(mode)).await;
        match self {
            Past::Released => drop(release(&lease).await),
            Past::Broken => drop(client.break_lock(&context.key(part), &lease.holder()).or_fail("break_lock").await),
            Past::Read => return Some(lease),
            Past::Unused | Past::Expired => {}
        }
        None
    }
}

/// Waits until the leases with the shortest TTL have expired. It sends no request, which could remove them.
async fn until_expired(context: &CaseContext) {
    sleep(context.capabilities.expires_within(context.short_ttl())).await;
}

async fn lease_of(attempt: impl Future<Output = dlock_core::Result<Attempt>>) -> Option<Arc<dyn Lease>> {
    match attempt.or_fail("a competing request").await {
        Attempt::Acquired(lease) => Some(lease),
        Attempt::Held(_) => None,
    }
}

async fn one_of_many_tries_succeeds_in_every_state(context: CaseContext) {
    let clients: [Client; 4] = context.clients().await;
    let mut pasts = vec![Past::Unused, Past::Released, Past::Broken];
    pasts.extend((context.capabilities.lifetime == dlock_core::backend::Lifetime::Lease).then_some(Past::Expired));
    let mut locks = Vec::new();
    for (past, mode) in pasts.iter().flat_map(|past| modes(&context, 1).into_iter().map(move |mode| (*past, mode))) {
        for round in 0..3 {
            let part = key_of((past, mode, round));
            past.make(&context, &clients[0], &part, mode).await;
            locks.push((past, mode, part));
        }
    }
    if pasts.contains(&Past::Expired) {
        until_expired(&context).await;
    }
    for (past, mode, part) in locks {
        let tries = clients.iter().enumerate().map(|(index, client)| {
            let client = client.clone();
            let request = context.request(&part).with_mode(if index == 0 { mode } else { rival(mode) });
            tokio::spawn(async move { lease_of(client.try_acquire(&request)).await })
        });
        let leases: Vec<_> = join_all(tries).await.into_iter().filter_map(joined).collect();
        assert!(
            leases.len() <= 1,
            "two holders: {} simultaneous tries ({mode}) got a lock that was {past:?}",
            leases.len()
        );
        join_all(leases.iter().map(release)).await;
    }
}

/// How many requests of a call are delayed in turn.
const ROUNDS: usize = 4;

/// Delays each request of a call in turn, while another client takes the lock.
async fn compete(context: &CaseContext, pasts: &[Past]) {
    let direct = context.client().await;
    let (proxy, client) = patient_client(context).await;
    let mut variants = Vec::new();
    for (&past, mode) in pasts.iter().flat_map(|past| modes(context, 1).into_iter().map(move |mode| (past, mode))) {
        if past != Past::Read || mode == Mode::Shared {
            variants.extend([false, true].map(|waits| (past, mode, waits)));
        }
    }
    if pasts.contains(&Past::Expired) {
        for (variant, nth) in variants.iter().flat_map(|variant| (0..ROUNDS).map(move |nth| (variant, nth))) {
            Past::Expired.make(context, &direct, &round_part(&key_of(variant), Action::Hold, nth), variant.1).await;
        }
        until_expired(context).await;
    }
    for variant @ (past, mode, waits) in variants {
        for_first_requests(context, &proxy, &key_of(variant), Action::Hold, ROUNDS, async |round| {
            let reader =
                if past == Past::Expired { None } else { past.make(context, &direct, round.part(), mode).await };
            let request = context.request(round.part()).with_mode(mode);
            let is_taken = Cancel::new();
            let competes = async {
                join_all(reader.iter().map(release)).await;
                let request = context.request(round.part()).with_mode(rival(mode));
                lease_of(direct.try_acquire(&request)).await.inspect(|_| is_taken.fire())
            };
            let delayed = async {
                tokio::select! {
                    attempt = if waits { client.acquire(&request) } else { client.try_acquire(&request) } => attempt,
                    never = give_up_if_taken(&request, &is_taken) => match never {},
                }
            };
            let (delayed, other) = interrupted(&round.arm(), lease_of(delayed), competes).await;
            let leases: Vec<_> = delayed.into_iter().chain(other).collect();
            let call = if waits { "acquire" } else { "try_acquire" };
            assert!(
                leases.len() <= 1,
                "two holders: {call} ({mode}) of a lock that was {past:?} succeeded after {}, although another client \
                 got the lock meanwhile",
                round.fault()
            );
            join_all(leases.iter().map(release)).await;
        })
        .await;
    }
}

/// Cancels a wait that would last for ever: the other client has the lock, and the request is in the queue.
async fn give_up_if_taken(request: &Request, is_taken: &Cancel) -> std::convert::Infallible {
    is_taken.fired().await;
    while !request.was_queued() {
        sleep(Duration::from_millis(2)).await;
    }
    request.cancel().fire();
    std::future::pending().await
}

async fn delayed_request_does_not_take_a_used_lock_from_its_holder(context: CaseContext) {
    compete(&context, &[Past::Unused, Past::Released, Past::Broken, Past::Read]).await;
}

async fn delayed_request_does_not_take_an_expired_lock_from_its_holder(context: CaseContext) {
    compete(&context, &[Past::Expired]).await;
}

/// Lets each store write `next` at the same time. Returns how many writes succeeded.
async fn swap_together(stores: &[AnyRecordStore], key: &LockKey, expected: Option<AnyVersion>, next: &Record) -> usize {
    let swaps = stores.iter().cloned().zip(1..).map(|(store, number)| {
        let next = Record { last_token: next.last_token + number, ..next.clone() };
        let change = Change {
            key: key.clone(),
            expected: expected.clone(),
            next,
            granted: Vec::new(),
            answer_by: now() + PATIENCE,
        };
        tokio::spawn(async move { swap_until_not_throttled(&store, &change).await })
    });
    join_all(swaps)
        .await
        .into_iter()
        .map(joined)
        .filter(|outcome| matches!(outcome, SwapOutcome::Written { .. }))
        .count()
}

async fn one_of_many_swaps_succeeds_in_every_state(context: CaseContext) {
    let client = context.client().await;
    let stores = join_all((0..4).map(|_| store(&context))).await;
    let lease = acquire_now(&client, &context.request("model")).await;
    let (held, _) =
        read(&stores[0], &context.key("model")).await.expect("a lock is held, but the store has no record of it");
    let idle = Record { holders: Vec::new(), ..held.clone() };
    for round in 0..6 {
        let key = context.key(&round.to_string());
        for (state, next) in [("missing", &held), ("held", &idle), ("idle", &held), ("held", &idle)] {
            // If the store removes idle records, the removal of another lock's record may make all swaps conflict.
            eventually(PATIENCE, "a swap with the present version succeeds", async || {
                let present = stores[0].read(&key, now() + PATIENCE).or_fail("read").await;
                // Such a store also refuses a token that a removed record may have had.
                let mut next =
                    Record { last_token: present.record.last_token.max(next.last_token) + 1, ..next.clone() };
                next.holders.iter_mut().for_each(|holder| holder.token = next.last_token);
                let written = swap_together(&stores, &key, present.version, &next).await;
                assert!(written <= 1, "of 4 swaps that expected the same {state} record, {written} succeeded");
                written == 1
            })
            .await;
        }
    }
    release(&lease).await;
}
