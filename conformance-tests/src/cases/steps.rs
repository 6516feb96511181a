//! The cases of the group `parking` for steps under a ticket (rule P6).

use super::inject::{deliver, for_first_requests, interrupted, retry};
use super::parking::{PARKS_ELSEWHERE, parking_client, parks_behind, with_outage};
use super::races::patient_client;
use super::variants::remaining_of;
use crate::case::declare;
use crate::context::{CaseContext, Client, OP_TIMEOUT, OrFail, PATIENCE, acquire_again, inspect, only_holder};
use crate::proxy::{Action, Proxy};
use crate::unchecked::{ignore, stop};
use dlock_core::backend::{Parked, Request};
use dlock_core::{Locks, Ticket, Ttl};
use std::time::Duration;

declare! {
    parking:
    step_only_raises_the_time_of_its_ticket [];
    step_does_not_undo_a_longer_renewal [Can(Proxy)];
    late_request_does_not_cut_a_step_short Slow [Can(Proxy)];
    failed_adopter_leaves_the_lock_to_a_running_step Slow [Can(Proxy)];
}

/// A call sends at most this many requests before its write.
const REQUESTS: usize = 3;

fn long(context: &CaseContext) -> Duration {
    context.ttl(1_800_000)
}

fn short(context: &CaseContext) -> Duration {
    context.supported_ttl(long(context) / 3)
}

/// Returns a client if the backend has all that steps need. Otherwise, the case counts as ignored.
async fn step_client(context: &CaseContext, proxy: Option<&Proxy>) -> Option<Client> {
    let client = parking_client(context).await?;
    if !context.capabilities.shared {
        ignore("no shared locks");
        return None;
    }
    context.needs_ttl(PATIENCE);
    if let Some(proxy) = proxy
        && !parks_behind(context, proxy, &context.client_through(proxy).await).await
    {
        stop(PARKS_ELSEWHERE);
    }
    Some(client)
}

async fn ticket(locks: &Locks, name: String, time: Duration) -> (Ticket, Parked) {
    let guard = locks.lock(name).acquire().or_fail("acquire").await;
    let ticket = guard.into_ticket(time).or_fail("into_ticket").await;
    let parked = Parked::new(ticket.holder().clone(), ticket.token());
    (ticket, parked)
}

fn lasting(request: Request, time: Duration) -> Request {
    request.with_ttl(Ttl::new(time).expect("a valid TTL"))
}

/// Checks that the ticket still has the lock, for about the [`long`] time. Then breaks the lock.
async fn expect_long(context: &CaseContext, direct: &Client, request: &Request, parked: &Parked, what: &str) {
    let holders = inspect(direct, request.key()).await.holders;
    let Some(holder) = holders.iter().find(|holder| holder.id == parked.holder && holder.token == Some(parked.token))
    else {
        panic!("{what} has taken the lock from the ticket: {holders:?}");
    };
    let remaining = remaining_of(holder);
    let long = long(context);
    assert!(remaining.is_none_or(|time| time > long / 2), "{what} has left the ticket {remaining:.0?} of {long:?}");
    direct.break_lock(request.key(), &parked.holder).or_fail("break_lock").await;
}

async fn step_only_raises_the_time_of_its_ticket(context: CaseContext) {
    let Some(client) = step_client(&context, None).await else { return };
    let locks = context.locks().await;
    for (key, first, least) in [("raised", short(&context), long(&context)), ("kept", long(&context), short(&context))]
    {
        let (_, parked) = ticket(&locks, context.name(key), first).await;
        let request = || context.request_for(key, least);
        assert!(client.prolong_at_least(&request(), &parked).or_fail("prolong_at_least").await, "it found no ticket");
        expect_long(&context, &client, &request(), &parked, &format!("prolong_at_least for {least:?}")).await;
        assert!(
            !client.prolong_at_least(&request(), &parked).or_fail("prolong_at_least").await,
            "it kept a broken ticket"
        );
    }
}

async fn step_does_not_undo_a_longer_renewal(context: CaseContext) {
    let (proxy, client) = patient_client(&context).await;
    let Some(direct) = step_client(&context, Some(&proxy)).await else { return };
    let locks = context.locks().await;
    for_first_requests(&context, &proxy, "", Action::Hold, REQUESTS, async |round| {
        round.begin("prolong_at_least");
        let (_, parked) = ticket(&locks, round.name(), short(&context)).await;
        let [step, renewal] = [short(&context), long(&context)].map(|time| context.request_for(round.part(), time));
        let kept = client.prolong_at_least(&step, &parked).or_fail("prolong_at_least");
        let found = interrupted(&round.arm(), kept, direct.prolong(&renewal, &parked).or_fail("prolong")).await;
        assert_eq!(found, (true, true), "prolong_at_least (left) or prolong (right) found no ticket");
        expect_long(&context, &direct, &step, &parked, "a step beside a renewal").await;
    })
    .await;
}

async fn late_request_does_not_cut_a_step_short(context: CaseContext) {
    let Some(direct) = step_client(&context, Some(&context.proxy().await)).await else { return };
    let locks = context.locks().await;
    for call in ["park", "prolong", "adopt"] {
        let proxy = context.proxy().await;
        let client = context.impatient_client(&proxy).await;
        for_first_requests(&context, &proxy, call, Action::Hold, REQUESTS, async |round| {
            round.begin(call);
            let request = lasting(round.request(), short(&context)).with_label("[ticket] suite");
            let (lease, parked) = match call {
                "park" => (Some(acquire_again(&client, &round.request()).await), None),
                _ => (None, Some(ticket(&locks, round.name(), short(&context)).await.1)),
            };
            let send = async || match (&lease, &parked) {
                (Some(lease), _) => lease.park(&request).await,
                (_, Some(parked)) if call == "prolong" => client.prolong(&request, parked).await.map(|_| None),
                (_, Some(parked)) => client.adopt(&request, parked).await.map(|_| None),
                (None, None) => unreachable!("each call has a lease or a ticket"),
            };
            let rule = round.arm();
            let first = send().await;
            rule.end();
            first.as_ref().err().into_iter().for_each(|error| round.check_error(error));
            // The caller of `adopt` gives up. The others repeat their request, on a new connection.
            proxy.cut().await;
            proxy.heal().await;
            let parked_now = if call == "adopt" { None } else { retry(call, send).await };
            let parked = parked_now.or(parked).expect("a repeated park did not find the lock");
            let step = context.request_for(round.part(), long(&context));
            let has_begun = direct.prolong_at_least(&step, &parked).or_fail("prolong_at_least").await;
            deliver(&rule).await;
            assert!(has_begun || call == "adopt", "prolong_at_least found no ticket");
            if has_begun {
                expect_long(&context, &direct, &step, &parked, &format!("a late {call}")).await;
            }
        })
        .await;
    }
}

async fn failed_adopter_leaves_the_lock_to_a_running_step(context: CaseContext) {
    let proxy = context.proxy().await;
    let Some(direct) = step_client(&context, Some(&proxy)).await else { return };
    let locks = context.locks().await;
    let adopter = context.locks_through(&proxy).await;
    for_first_requests(&context, &proxy, "", Action::LoseReply, 2, async |round| {
        round.begin("adopt");
        let (ticket, parked) = ticket(&locks, round.name(), long(&context)).await;
        let step = locks.borrow_ticket(&ticket, None).or_fail("a step").await;
        let adopt = tokio::time::timeout(3 * OP_TIMEOUT, adopter.adopt(&ticket));
        match with_outage(round, &proxy, 2 * OP_TIMEOUT, adopt).await {
            Ok(Ok(_)) => panic!("adopt returned while a step was running"),
            Ok(Err(error)) => round.check_error(&error),
            Err(_still_waiting) => {}
        }
        assert_eq!(only_holder(&direct, &round.key()).await.token, Some(parked.token), "the ticket has lost its lock");
        drop(step);
        direct.break_lock(&round.key(), &parked.holder).or_fail("break_lock").await;
    })
    .await;
}
