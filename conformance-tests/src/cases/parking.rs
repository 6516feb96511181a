//! Cases for locks that the store keeps without a holder: finished jobs and tickets.

use super::inject::{Round, for_each_request, guard_of, retry};
use crate::case::declare;
use crate::context::{
    CaseContext, Client, Must, OP_TIMEOUT, OrFail, PATIENCE, STALL, acquire_again, acquire_now, eventually,
    expect_held, in_time, inspect, is_unused, now, only_holder, release, sleep, wait_for, within,
};
use crate::delay::check_until;
use crate::proxy::{Action, Proxy, Requests};
use crate::unchecked::{ignore, not_checked, stop};
use dlock_core::backend::Lifetime;
use dlock_core::{ErrorKind, Locks};
use futures_util::future::{join, join_all};
use futures_util::poll;
use std::time::Duration;

declare! {
    parking:
    finished_job_keeps_the_lock_without_its_client [] => RefuseHeld;
    finished_job_keeps_the_lock_for_its_time Slow [QuickExpiry];
    ticket_is_adopted_once_and_waiters_stay_behind [];
    renewed_ticket_outlives_its_first_time Slow [QuickExpiry] => Call;
    late_calls_of_a_parked_lease_change_nothing [] => ShowHolders;
    late_deletion_spares_a_lock_that_has_moved [];
    unanswered_calls_can_be_repeated [Can(Proxy)];
    dropped_calls_leave_nothing [];
    finished_job_ends_at_its_time Slow [];
    finished_job_ends_at_its_time_after_a_restart Alone Slow [Can(Restart), LeasesSurviveRestart] => TakeFree;
    finished_job_is_kept_after_a_short_outage Slow [Can(Proxy)] => ShowHolders;
    failed_ticket_leaves_nothing Slow [Can(Proxy)];
    failed_adoption_leaves_nothing Slow [Can(Proxy)] => FreeAfterFault;
    ticket_does_not_drop_at_least [];
    label_does_not_make_a_holder_parked [];
}

/// Longer than any case, if the store allows that.
fn long(context: &CaseContext) -> Duration {
    context.ttl(600_000)
}

/// Returns a client if the backend parks locks. Otherwise, the case counts as ignored.
pub(super) async fn parking_client(context: &CaseContext) -> Option<Client> {
    let client = context.client().await;
    if !client.can_park() {
        ignore("no parked locks");
    }
    client.can_park().then_some(client)
}

pub(super) const PARKS_ELSEWHERE: &str =
    "faults in park, prolong and adopt; let Harness::proxied_client send these calls through the proxy";

/// Whether `client` parks locks in a store behind `proxy`. A backend with two stores may keep them in the other one,
/// and the run then reports that.
pub(super) async fn parks_behind(context: &CaseContext, proxy: &Proxy, client: &Client) -> bool {
    if !client.can_park() {
        return false;
    }
    let [first, parking, renewal] = [(); 3].map(|()| context.request("behind"));
    let lease = acquire_again(client, &first).await;
    let parked = retry("park", async || lease.park(&parking).await).await.expect("the lease is valid");
    let requests = proxy.count(Requests::with(&context.name("behind")));
    retry("prolong", async || client.prolong(&renewal, &parked).await).await;
    let is_behind = requests.seen() > 0;
    for holder in retry("inspect", async || client.inspect(first.key()).await).await.holders {
        retry("break_lock", async || client.break_lock(first.key(), &holder.id).await).await;
    }
    if !is_behind {
        not_checked(PARKS_ELSEWHERE);
    }
    is_behind
}

async fn finished_job_keeps_the_lock_without_its_client(context: CaseContext) {
    let other = context.client().await;
    let locks = context.locks().await;
    let job = |key| locks.lock(context.name(key)).at_least(long(&context));
    if !other.can_park() {
        return assert_eq!(job("done").try_acquire().await.expect_err("at_least").kind(), ErrorKind::Unsupported);
    }
    job("done").try_run(async |_| ()).await.must("try_run").expect("the lock is free");
    job("failed").run(async |held| held.cancel_at_least()).await.must("run");
    drop(job("dropped").acquire().await.must("acquire"));
    let _in_scope = job("closed").acquire().await.must("acquire");
    locks.close().await.must("close");
    assert!(is_unused(&other, &context.key("failed")).await, "a failed job has kept its lock");
    for key in ["done", "dropped", "closed"] {
        expect_held(&other, &context.request(key)).await;
        let holder = only_holder(&other, &context.key(key)).await;
        assert!(holder.is_finished_job() || !context.capabilities.shows.label, "the label is {:?}", holder.label);
        assert!(
            other.break_lock(&context.key(key), &holder.id).await.must("break_lock"),
            "a finished job can't be broken"
        );
        release(&acquire_now(&other, &context.request(key)).await).await;
    }
}

async fn finished_job_keeps_the_lock_for_its_time(context: CaseContext) {
    let Some(other) = parking_client(&context).await else { return };
    let ttl = context.steady_ttl();
    let least = context.expiry_limit(ttl) + Duration::from_secs(1);
    context.needs_ttl(least);
    let before = now();
    let lock = context.locks().await.lock(context.name("a")).ttl(ttl).at_least(least);
    let token = lock.run(async |held| held.token()).await.must("run");
    let next = wait_for(&other, &context.request("a"));
    let limit = context.expiry_limit(least + context.capabilities.ttl.step);
    let next = in_time(limit, "the lock of a finished job ends", next.granted("the waiter gets the lock")).await;
    assert!(
        next.at.since(before) >= least,
        "a lock that must stay for {least:?} was free after {:?}",
        next.at.since(before)
    );
    assert!(next.lease.token() > token, "the token after a finished job is not larger");
    release(&next.lease).await;
}

async fn ticket_is_adopted_once_and_waiters_stay_behind(context: CaseContext) {
    let Some(other) = parking_client(&context).await else { return };
    let clients = [context.locks().await, context.locks().await];
    let mut guard = clients[0].lock(context.name("a")).acquire().await.must("acquire");
    let waiting = wait_for(&other, &context.request("a"));
    context.queued(&other, "a", 1).await;
    let mut used = Vec::new();
    for adopters in [&[0, 0, 1][..], &[0], &[1]] {
        let token = guard.token();
        let ticket = guard.into_ticket(long(&context)).await.must("into_ticket");
        for old in &used {
            let error = clients[1].adopt(old).await.expect_err("a used ticket took the lock of a later ticket");
            assert_eq!(error.kind(), ErrorKind::LeaseLost, "{}", error.chain());
        }
        let (mut won, lost): (Vec<_>, Vec<_>) = join_all(adopters.iter().map(|index| clients[*index].adopt(&ticket)))
            .await
            .into_iter()
            .partition(Result::is_ok);
        assert_eq!(won.len(), 1, "the number of clients that have adopted one ticket; the others got {lost:?}");
        guard = won.remove(0).expect("a guard");
        assert!(token <= ticket.token() && ticket.token() < guard.token(), "the token of the adopter is not larger");
        let error = clients[0].renew_ticket(&ticket, long(&context)).await.expect_err("a used ticket was renewed");
        assert_eq!(error.kind(), ErrorKind::LeaseLost, "{}", error.chain());
        let holder = only_holder(&other, &context.key("a")).await;
        assert_eq!((holder.id, holder.token.unwrap_or(guard.token())), (guard.holder(), guard.token()));
        assert!(!waiting.is_finished(), "a waiter got the lock during a hand-over");
        used = vec![ticket];
    }
    let token = guard.token();
    guard.release().await.must("release");
    let next = waiting.granted("the waiter gets the lock after the adopter").await.lease;
    assert!(next.token() > token, "the token of the waiter is not larger than the adopter's");
    release(&next).await;
}

async fn renewed_ticket_outlives_its_first_time(context: CaseContext) {
    let Some(other) = parking_client(&context).await else { return };
    let locks = context.locks().await;
    let short = context.steady_ttl();
    context.needs_ttl(context.expiry_limit(short) + 2 * STALL);
    let ticket = async |key| {
        let guard = locks.lock(context.name(key)).acquire().await.must("acquire");
        guard.into_ticket(short).await.must("into_ticket")
    };
    let end = now() + short;
    let renewed = ticket("renewed").await;
    let renewal = locks.renew_ticket(&renewed, long(&context)).await;
    let is_used_up = renewal.as_ref().is_err_and(|error| error.kind() == ErrorKind::LeaseLost);
    check_until(end, !is_used_up, "renew_ticket did not find a new ticket");
    renewal.must("renew_ticket");
    let expired = ticket("expired").await;
    let is_free = async || is_unused(&other, &context.key("expired")).await;
    eventually(context.expiry_limit(short) + PATIENCE, "the lock of a ticket ends", is_free).await;
    // Each client has its own estimate of the store's clock, so the adopter may see the end later.
    let is_free = async || !locks.inspect(&context.name("expired")).await.must("inspect").is_held();
    eventually(PATIENCE, "the adopter sees that the lock of a ticket has ended", is_free).await;
    let error = locks.adopt(&expired).await.expect_err("a ticket was adopted after its time");
    assert_eq!(error.kind(), ErrorKind::LeaseLost, "{}", error.chain());
    sleep(context.hand_over_limit()).await;
    locks.adopt(&renewed).await.must("the adoption of a renewed ticket").release().await.must("release");
}

async fn late_calls_of_a_parked_lease_change_nothing(context: CaseContext) {
    let Some(client) = parking_client(&context).await else { return };
    let other = context.client().await;
    let request = context.request("a");
    let lease = acquire_now(&client, &request).await;
    let parked = lease.park(&context.request("a")).await.must("park").expect("the lease was held");
    let _ = lease.renew(now() + PATIENCE).await;
    release(&lease).await;
    assert_eq!(only_holder(&other, &context.key("a")).await.id, parked.holder);
    let adopted =
        other.adopt(&context.request("a"), &parked).await.must("adopt").expect("a late call has ended a parked lock");
    release(&adopted).await;
    assert!(is_unused(&other, &context.key("a")).await, "the release of an adopted lock has left something behind");
}

/// A repeated request gives a second `Lease` of the same entry. It does not know of the first one's `park`, so its
/// release reaches the store as a delayed one would.
async fn late_deletion_spares_a_lock_that_has_moved(context: CaseContext) {
    let Some(client) = parking_client(&context).await else { return };
    let other = context.client().await;
    for state in ["parked", "adopted"] {
        let request = context.request(state);
        let lease = acquire_now(&client, &request).await;
        let twin = acquire_now(&client, &request).await;
        let parked = lease.park(&context.request(state)).await.must("park").expect("the lease was held");
        let adopted = match state {
            "adopted" => other.adopt(&context.request(state), &parked).await.must("adopt"),
            _ => None,
        };
        let holder = adopted.as_ref().map_or(parked.holder, |lease| lease.holder());
        let expect_kept = async |call: &str| {
            let holders = inspect(&other, request.key()).await.holders;
            let is_kept = holders.iter().any(|shown| shown.id == holder);
            assert!(is_kept, "a late {call} of the first holder has removed a lock that was {state}");
        };
        release(&twin).await;
        expect_kept("release (SessionStore::delete)").await;
        client.withdraw(&request).await.must("withdraw");
        expect_kept("withdraw").await;
        other.break_lock(request.key(), &holder).await.must("break_lock");
    }
}

async fn unanswered_calls_can_be_repeated(context: CaseContext) {
    let Some(direct) = parking_client(&context).await else { return };
    let proxy = context.proxy().await;
    let client = context.impatient_client(&proxy).await;
    for_each_request(&context, &proxy, &[Action::LoseReply], async |round| {
        let request = round.request();
        let lease = acquire_now(&client, &request).await;
        let parking = round.request();
        let parked = round.succeeds("park", async || lease.park(&parking).await).await;
        let parked = parked.expect("a repeated park did not find the lock that it had parked");
        let renewal = round.request();
        assert!(
            round.succeeds("prolong", async || client.prolong(&renewal, &parked).await).await,
            "a repeated prolong"
        );
        let adoption = round.request();
        let adopted = round.succeeds("adopt", async || client.adopt(&adoption, &parked).await).await;
        let adopted = adopted.expect("a repeated adopt did not find the lock that it had adopted");
        round.expect_holder(&direct, &adopted).await;
        retry("the release", async || adopted.release(now() + OP_TIMEOUT).await).await;
        round.expect_free(&direct).await;
    })
    .await;
}

async fn dropped_calls_leave_nothing(context: CaseContext) {
    let Some(other) = parking_client(&context).await else { return };
    let locks: Locks = context.locks().await;
    let acquire = async |key| locks.lock(context.name(key)).acquire().await.must("acquire");
    // A store in memory answers at the first poll.
    if let std::task::Poll::Ready(ticket) = poll!(Box::pin(acquire("ticket").await.into_ticket(long(&context)))) {
        drop(locks.adopt(&ticket.must("into_ticket")).await.must("adopt"));
    }
    let ticket = acquire("adoption").await.into_ticket(long(&context)).await.must("into_ticket");
    drop(poll!(Box::pin(locks.adopt(&ticket))));
    // An adopter that is dropped while it waits for the steps leaves the ticket valid.
    if let Err(error) = locks.adopt(&ticket).await {
        assert_eq!(error.kind(), ErrorKind::LeaseLost, "{}", error.chain());
    }
    if let std::task::Poll::Ready(Ok(Some(guard))) =
        poll!(locks.lock(context.name("job")).at_least(long(&context)).try_acquire())
    {
        guard.cancel_at_least();
    }
    // `close` would end a session, and so hide what was left behind in it.
    for key in ["ticket", "adoption", "adoption/dlock-steps", "job"] {
        let is_free = async || is_unused(&other, &context.key(key)).await;
        eventually(PATIENCE, &format!("the lock is free after a dropped {key}"), is_free).await;
    }
    within(PATIENCE, "close", locks.close()).await.must("close");
    assert!(is_unused(&other, &context.key("job")).await, "a job that never ran has kept its lock");
}

/// How long after the end of `at_least` the next client may have to wait. A session's own end does not count.
fn job_lateness(context: &CaseContext, least: Duration) -> Duration {
    STALL
        + match context.capabilities.lifetime {
            Lifetime::Session => Duration::from_secs(1) + context.hand_over_limit(),
            Lifetime::Lease => context.expiry_limit(least.max(context.capabilities.ttl.min)) - least,
        }
}

async fn finished_job_ends_at_its_time(context: CaseContext) {
    let Some(other) = parking_client(&context).await else { return };
    let locks = context.locks().await;
    let least = Duration::from_secs(4);
    context.needs_ttl(least);
    let job = async |key| locks.lock(context.name(key)).at_least(least).acquire().await.must("acquire");
    let (tried, awaited) = (job("tried").await, job("awaited").await);
    let over = now() + least;
    // This waiter has seen the job only while it was running.
    let waiting = wait_for(&other, &context.request("awaited"));
    context.queued(&other, "awaited", 1).await;
    for guard in [tried, awaited] {
        guard.release().await.must("release");
    }
    let limit = over + job_lateness(&context, least);
    sleep(limit.since(now())).await;
    assert!(is_unused(&other, &context.key("tried")).await, "inspect shows a finished job after its time");
    release(&acquire_now(&other, &context.request("tried")).await).await;
    // Nothing tells a waiter that a lease has become shorter, so it learns that when it next reads the lock.
    let next_read = Duration::from_secs(if context.capabilities.lifetime == Lifetime::Lease { 5 } else { 0 });
    let granted = waiting.granted("the waiter gets the lock");
    release(&in_time(next_read + context.hand_over_limit(), "a waiter follows a finished job", granted).await.lease)
        .await;
}

async fn finished_job_ends_at_its_time_after_a_restart(context: CaseContext) {
    if parking_client(&context).await.is_none() {
        return;
    }
    let least = Duration::from_secs(6);
    context.needs_ttl(least);
    let job = context.locks().await.lock(context.name("a")).at_least(least);
    let over = job.run(async |_| now() + least).await.must("run");
    sleep(least * 2 / 3).await;
    context.harness.restart().await.expect("the harness restarts the server");
    let next = context.client().await;
    sleep((over + job_lateness(&context, least)).since(now())).await;
    release(&acquire_now(&next, &context.request("a")).await).await;
}

async fn finished_job_is_kept_after_a_short_outage(context: CaseContext) {
    let Some(direct) = parking_client(&context).await else { return };
    let proxy = context.proxy().await;
    let locks = context.locks_through(&proxy).await;
    let guard = guard_of(&locks.lock(context.name("a")).at_least(long(&context))).await;
    proxy.cut().await;
    let outage = async {
        sleep(2 * OP_TIMEOUT).await;
        proxy.heal().await;
    };
    let (released, ()) = within(PATIENCE, "the release ends after the outage", join(guard.release(), outage)).await;
    released.must("a release during an outage that is shorter than the lease");
    let holder = only_holder(&direct, &context.key("a")).await;
    assert!(holder.is_finished_job() || !context.capabilities.shows.label, "the label is {:?}", holder.label);
    direct.break_lock(&context.key("a"), &holder.id).await.must("break_lock");
}

/// Runs `call`. When it loses a reply, the store is away for `time`.
pub(super) async fn with_outage<T>(
    round: &Round<'_>,
    proxy: &Proxy,
    time: Duration,
    call: impl Future<Output = T>,
) -> T {
    let rule = round.arm();
    let mut call = std::pin::pin!(call);
    let output = tokio::select! {
        output = &mut call => output,
        () = rule.triggered() => {
            proxy.cut().await;
            join(call, sleep(time)).await.0
        }
    };
    rule.end();
    proxy.heal().await;
    output
}

async fn failed_ticket_leaves_nothing(context: CaseContext) {
    let Some(direct) = parking_client(&context).await else { return };
    let proxy = context.proxy().await;
    let locks = context.steady_locks_through(&proxy).await;
    if !parks_behind(&context, &proxy, locks.backend()).await {
        stop(PARKS_ELSEWHERE);
    }
    let ttl = context.steady_ttl();
    // A shorter ticket would end by itself.
    context.needs_ttl(context.expiry_limit(ttl) + PATIENCE);
    for_each_request(&context, &proxy, &[Action::LoseReply], async |round| {
        let guard = guard_of(&locks.lock(round.name()).ttl(ttl)).await;
        // The outage outlasts the lease.
        match with_outage(round, &proxy, ttl + OP_TIMEOUT, guard.into_ticket(long(&context))).await {
            // The first call of `locks` after the outage may still meet the broken connection.
            Ok(ticket) => drop(context.locks().await.adopt(&ticket).or_fail("adopt").await),
            Err(error) => round.check_error(&error),
        }
        let is_free = async || is_unused(&direct, &round.key()).await;
        eventually(context.expiry_limit(ttl) + PATIENCE, "a ticket that nobody has received ends", is_free).await;
    })
    .await;
}

async fn failed_adoption_leaves_nothing(context: CaseContext) {
    let Some(direct) = parking_client(&context).await else { return };
    let proxy = context.proxy().await;
    let locks = context.steady_locks_through(&proxy).await;
    if !parks_behind(&context, &proxy, locks.backend()).await {
        stop(PARKS_ELSEWHERE);
    }
    let owner = context.locks().await;
    for_each_request(&context, &proxy, &[Action::LoseReply], async |round| {
        let guard = owner.lock(round.name()).acquire().await.must("acquire");
        let ticket = guard.into_ticket(long(&context)).await.must("into_ticket");
        with_outage(round, &proxy, 2 * OP_TIMEOUT, locks.adopt(&ticket))
            .await
            .map_or_else(|error| round.check_error(&error), drop);
        // The ticket may be unused.
        drop(owner.adopt(&ticket).await);
        round.expect_free(&direct).await;
    })
    .await;
}

async fn ticket_does_not_drop_at_least(context: CaseContext) {
    let Some(other) = parking_client(&context).await else { return };
    let locks = context.locks().await;
    let job = locks.lock(context.name("a")).at_least(long(&context));
    let error =
        job.acquire().await.must("acquire").into_ticket(long(&context)).await.expect_err("a ticket has lost at_least");
    assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{}", error.chain());
    eventually(PATIENCE, "a refused ticket frees the lock", async || is_unused(&other, &context.key("a")).await).await;
    let guard = job.acquire().await.must("acquire");
    guard.cancel_at_least();
    let ticket = guard.into_ticket(long(&context)).await.must("into_ticket");
    locks.adopt(&ticket).await.must("adopt").release().await.must("release");
}

async fn label_does_not_make_a_holder_parked(context: CaseContext) {
    let other = context.client().await;
    let locks = context.locks().await;
    for label in ["[ticket] OPS-12", "[finished] backup"] {
        let election = locks.election(context.name("a"));
        let leadership = election.campaign(label).await.must("campaign");
        let holder = only_holder(&other, &context.key("a")).await;
        assert!(!holder.is_ticket() && !holder.is_finished_job(), "a running holder is shown as {:?}", holder.label);
        let address = election.leader().await.must("leader").expect("a leader").address;
        assert!(address == label || !context.capabilities.shows.label, "the address {label:?} has become {address:?}");
        leadership.resign().await.must("resign");
    }
}
