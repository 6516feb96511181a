//! The cases of the group `parking` that try each call in each state of a lock, and with faults.

use super::inject::{for_first_requests, retry};
use super::parking::{PARKS_ELSEWHERE, parks_behind};
use super::variants::{key_of, remaining_of};
use crate::case::declare;
use crate::context::{
    CaseContext, Client, NOTICED, OP_TIMEOUT, OrFail, PATIENCE, acquire_now, eventually, in_time, inspect, is_unused,
    now, only_holder, release, sleep,
};
use crate::proxy::Action;
use crate::unchecked::{ignore, stop, testing};
use dlock_core::backend::{Lease, Lifetime, Parked, Request};
use dlock_core::{Effect, FencingToken, HolderId, LockKey, Mode, Ttl};
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;

declare! {
    parking:
    ended_lease_is_not_parked [];
    used_ticket_changes_nothing [];
    expired_ticket_changes_nothing Slow [QuickExpiry];
    each_call_sets_the_time_of_its_request [Remaining];
    lock_is_kept_for_the_longest_declared_time Lasting [];
    failed_call_ends_in_time_and_is_in_doubt [Can(Proxy)];
}

/// Returns two clients if the backend parks locks. Otherwise, the case counts as ignored.
async fn parking_clients(context: &CaseContext) -> Option<[Client; 2]> {
    let clients: [Client; 2] = context.clients().await;
    if !clients[0].can_park() {
        ignore("no parked locks");
    }
    clients[0].can_park().then_some(clients)
}

async fn park(lease: &Arc<dyn Lease>, request: &Request) -> Parked {
    lease.park(request).or_fail("park").await.expect("park did not park a valid lease")
}

async fn adopt(client: &Client, request: &Request, parked: &Parked) -> Arc<dyn Lease> {
    client.adopt(request, parked).or_fail("adopt").await.expect("adopt did not find a parked lock")
}

/// What `inspect` shows of the holders, except for their times.
async fn holders(client: &Client, key: &LockKey) -> Vec<(HolderId, Option<FencingToken>, Option<String>)> {
    inspect(client, key).await.holders.into_iter().map(|holder| (holder.id, holder.token, holder.label)).collect()
}

async fn break_all(client: &Client, key: &LockKey) {
    for (id, ..) in holders(client, key).await {
        client.break_lock(key, &id).or_fail("break_lock").await;
    }
}

/// What another client does with a lock that has become free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Nothing,
    Holds(Mode),
    Parks,
}

impl Next {
    fn all(context: &CaseContext) -> Vec<Self> {
        let reads = context.capabilities.shared.then_some(Next::Holds(Mode::Shared));
        [Next::Nothing, Next::Holds(Mode::Exclusive), Next::Parks].into_iter().chain(reads).collect()
    }

    async fn happen(self, context: &CaseContext, client: &Client, part: &str) -> Option<Arc<dyn Lease>> {
        match self {
            Next::Nothing => None,
            Next::Holds(mode) => Some(acquire_now(client, &context.request(part).with_mode(mode)).await),
            Next::Parks => {
                park(&acquire_now(client, &context.request(part)).await, &context.request(part)).await;
                None
            }
        }
    }
}

async fn ended_lease_is_not_parked(context: CaseContext) {
    let Some([one, two]) = parking_clients(&context).await else { return };
    for (end, next) in Next::all(&context).into_iter().flat_map(|next| [("released", next), ("broken", next)]) {
        let part = key_of((end, next));
        let key = context.key(&part);
        let lease = acquire_now(&one, &context.request(&part)).await;
        match end {
            "released" => drop(release(&lease).await),
            _ => break_all(&two, &key).await,
        }
        let _next = next.happen(&context, &two, &part).await;
        let before = holders(&two, &key).await;
        let parked = lease.park(&context.request(&part).with_label("late")).or_fail("park").await;
        let what = format!("park of a lease that was {end} (next: {next:?})");
        assert_eq!(parked, None, "{what} reported success");
        assert_eq!(holders(&two, &key).await, before, "{what} changed the holders (left)");
        break_all(&two, &key).await;
    }
}

/// Checks that neither `prolong` nor `adopt` accepts `parked`.
async fn expect_refused(context: &CaseContext, client: &Client, part: &str, parked: &Parked, state: &str) {
    let key = context.key(part);
    let before = holders(client, &key).await;
    for call in ["prolong", "adopt"] {
        let request = context.request(part).with_label("late");
        testing(|| Some(format!("`{call}`")), async {
            let has_succeeded = match call {
                "prolong" => client.prolong(&request, parked).or_fail(call).await,
                _ => client.adopt(&request, parked).or_fail(call).await.is_some(),
            };
            assert!(!has_succeeded, "{call} succeeded for a parked lock that {state}");
            assert_eq!(holders(client, &key).await, before, "{call} changed the holders (left) of a lock that {state}");
        })
        .await;
    }
}

async fn used_ticket_changes_nothing(context: CaseContext) {
    let Some([one, two]) = parking_clients(&context).await else { return };
    let mut states = vec![("adopted", Next::Nothing), ("adopted and parked again", Next::Nothing)];
    states.extend(Next::all(&context).into_iter().flat_map(|next| [("adopted and released", next), ("broken", next)]));
    for (end, next) in states {
        let part = key_of((end, next));
        let request = || context.request(&part);
        let parked = park(&acquire_now(&one, &request()).await, &request()).await;
        let adopted = if end == "broken" { None } else { Some(adopt(&two, &request(), &parked).await) };
        match (end, &adopted) {
            (_, None) => break_all(&two, request().key()).await,
            ("adopted and parked again", Some(lease)) => drop(park(lease, &request()).await),
            ("adopted and released", Some(lease)) => drop(release(lease).await),
            _ => {}
        }
        let _next = next.happen(&context, &two, &part).await;
        expect_refused(&context, &one, &part, &parked, &format!("was {end} (next: {next:?})")).await;
        break_all(&two, request().key()).await;
    }
}

async fn expired_ticket_changes_nothing(context: CaseContext) {
    let Some([one, two]) = parking_clients(&context).await else { return };
    let ttl = context.ttl(1_000);
    join_all(Next::all(&context).into_iter().map(async |next| {
        let part = key_of(next);
        let key = context.key(&part);
        let parked = park(&acquire_now(&one, &context.request(&part)).await, &context.request_for(&part, ttl)).await;
        sleep(ttl).await;
        // Each client has its own estimate of the store's clock.
        let has_ended = async || {
            sleep(NOTICED).await;
            is_unused(&one, &key).await && is_unused(&two, &key).await
        };
        eventually(context.expiry_limit(ttl) + PATIENCE, "a parked lock expires", has_ended).await;
        // The range of a client's estimate moves by a little with each reply.
        sleep(context.capabilities.lateness).await;
        let _next = next.happen(&context, &two, &part).await;
        expect_refused(&context, &one, &part, &parked, &format!("has expired (next: {next:?})")).await;
        break_all(&two, &key).await;
    }))
    .await;
}

async fn each_call_sets_the_time_of_its_request(context: CaseContext) {
    let Some([one, two]) = parking_clients(&context).await else { return };
    let capabilities = context.capabilities;
    let key = context.key("a");
    let request = |seconds: u64| context.request_for("a", context.ttl(1_000 * seconds));
    let check = async |call: &str, request: &Request, began| {
        testing(|| Some(format!("`{call}`")), async {
            let remaining = only_holder(&two, &key).await.remaining.expect("inspect shows no remaining time");
            let ttl = request.ttl().get();
            // A store may count in whole seconds.
            let least = ttl.saturating_sub(now().since(began) + capabilities.lateness + Duration::from_secs(1));
            let has_session = capabilities.lifetime == Lifetime::Session;
            assert!(
                least <= remaining && (remaining <= ttl + capabilities.lateness || has_session),
                "after {call} with a TTL of {ttl:?}, the store keeps the lock for {remaining:.1?}"
            );
        })
        .await;
    };
    let lease = acquire_now(&one, &request(60)).await;
    let began = now();
    let parked = park(&lease, &request(600)).await;
    check("park", &request(600), began).await;
    // The new time counts from now. It is not added to the old one.
    let began = now();
    assert!(two.prolong(&request(1_800), &parked).or_fail("prolong").await, "prolong did not find a parked lock");
    check("prolong", &request(1_800), began).await;
    let adopted = adopt(&two, &request(60), &parked).await;
    // A session that is older than the call may have less than a TTL left.
    if capabilities.lifetime == Lifetime::Lease {
        check("adopt", &request(60), began).await;
    }
    release(&adopted).await;
}

async fn failed_call_ends_in_time_and_is_in_doubt(context: CaseContext) {
    let Some([direct, _]) = parking_clients(&context).await else { return };
    join_all(["park", "prolong", "adopt"].map(async |call| {
        let proxy = context.proxy().await;
        let client = context.impatient_client(&proxy).await;
        if !parks_behind(&context.with_suffix(call), &proxy, &client).await {
            stop(PARKS_ELSEWHERE);
        }
        for action in [Action::LoseReply, Action::Stall] {
            for_first_requests(&context, &proxy, call, action, 2, async |round| {
                round.begin(call);
                let lease = acquire_now(&client, &round.request()).await;
                let mut parked = None;
                if call != "park" {
                    let request = round.request();
                    parked = retry("park", async || lease.park(&request).await).await;
                }
                let before = holders(&direct, &round.key()).await;
                let request = round.request().with_label("in doubt");
                let rule = round.arm();
                let answer = in_time(OP_TIMEOUT, &format!("{call} without a reply"), async {
                    match (call, &parked) {
                        ("park", _) => lease.park(&request).await.map(|parked| parked.is_some()),
                        ("prolong", Some(parked)) => client.prolong(&request, parked).await,
                        (_, Some(parked)) => client.adopt(&request, parked).await.map(|lease| lease.is_some()),
                        (_, None) => panic!("park did not park a valid lease"),
                    }
                })
                .await;
                rule.end();
                match answer {
                    Ok(was_found) => assert!(was_found, "after {}, {call} took the lock for lost", round.fault()),
                    Err(error) => {
                        round.check_error(&error);
                        assert!(
                            error.effect() == Effect::Unknown || holders(&direct, &round.key()).await == before,
                            "{call} changed the store, but its error after {} has Effect::NotApplied",
                            round.fault()
                        );
                    }
                }
                break_all(&direct, &round.key()).await;
            })
            .await;
        }
    }))
    .await;
}

async fn lock_is_kept_for_the_longest_declared_time(context: CaseContext) {
    /// The time of a move's switch, which is the longest that dlock asks for.
    const TEN_YEARS: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
    let Some([one, two]) = parking_clients(&context).await else { return };
    let longest = one.longest_parking().min(TEN_YEARS);
    let began = now();
    let lease = acquire_now(&one, &context.request("a")).await;
    // `Ttl::new` refuses more than a day.
    let parked = park(&lease, &context.request("a").with_ttl(Ttl::MIN.rounded_up_to(longest))).await;
    one.close().or_fail("close").await;
    let holder = only_holder(&two, &context.key("a")).await;
    break_all(&two, &context.key("a")).await;
    assert_eq!(holder.id, parked.holder, "another client sees another holder (left)");
    let error = now().since(began) + context.expiry_limit(context.short_ttl()) + longest / 1000;
    if let Some(remaining) = remaining_of(&holder) {
        assert!(remaining.abs_diff(longest) <= error, "a lock that was parked for {longest:?} has {remaining:?} left");
    }
}
