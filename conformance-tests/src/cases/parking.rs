//! Cases for locks that the store keeps without a holder: finished jobs and tickets.

use super::inject::{SOON, for_each_request, retry};
use crate::case::declare;
use crate::context::{
    CaseContext, Client, OP_TIMEOUT, PATIENCE, acquire_now, eventually, expect_held, in_time, is_unused, now,
    only_holder, release, sleep, wait_for, within,
};
use crate::proxy::{Action, Proxy, Requests};
use crate::unchecked::ignore;
use dlock_core::{ErrorKind, Locks};
use futures_util::future::join_all;
use futures_util::poll;
use std::time::Duration;

declare! {
    parking:
    finished_job_keeps_the_lock_without_its_client [];
    finished_job_keeps_the_lock_for_its_time Slow [QuickExpiry];
    ticket_is_adopted_once_and_waiters_stay_behind [];
    renewed_ticket_outlives_its_first_time Slow [QuickExpiry];
    late_calls_of_a_parked_lease_change_nothing [];
    unanswered_calls_can_be_repeated [Can(Proxy)];
    dropped_calls_leave_nothing [];
}

/// Longer than any case.
const LONG: Duration = Duration::from_secs(600);

/// Returns a client if the backend parks locks. Otherwise, the case counts as ignored.
async fn parking_client(context: &CaseContext) -> Option<Client> {
    let client = context.client().await;
    if !client.can_park() {
        ignore("no parked locks");
    }
    client.can_park().then_some(client)
}

/// Whether `client` parks locks in a store behind `proxy`. A backend with two stores may keep them in the other one.
pub(super) async fn parks_behind(context: &CaseContext, proxy: &Proxy, client: &Client) -> bool {
    if !client.can_park() {
        return false;
    }
    let lease = acquire_now(client, &context.request("behind")).await;
    let parked = lease.park(&context.request("behind")).await.expect("park").expect("the lease is valid");
    let requests = proxy.on(Requests::with(&context.name("behind")), usize::MAX, Action::Pass);
    client.prolong(&context.request("behind"), &parked).await.expect("prolong");
    requests.end();
    let is_behind = requests.seen() > 0;
    let holder = only_holder(client, &context.key("behind")).await;
    client.break_lock(&context.key("behind"), &holder.id).await.expect("break_lock");
    is_behind
}

async fn finished_job_keeps_the_lock_without_its_client(context: CaseContext) {
    let other = context.client().await;
    let locks = context.locks().await;
    let job = |key| locks.lock(context.name(key)).at_least(LONG);
    if !other.can_park() {
        return assert_eq!(job("done").try_acquire().await.expect_err("at_least").kind(), ErrorKind::Unsupported);
    }
    job("done").try_run(async |_| ()).await.expect("try_run").expect("the lock is free");
    job("failed").run(async |held| held.cancel_at_least()).await.expect("run");
    drop(job("dropped").acquire().await.expect("acquire"));
    locks.close().await.expect("close");
    assert!(is_unused(&other, &context.key("failed")).await, "a failed job has kept its lock");
    for key in ["done", "dropped"] {
        expect_held(&other, &context.request(key)).await;
        let holder = only_holder(&other, &context.key(key)).await;
        assert!(holder.is_finished_job() || !context.capabilities.shows.label, "the label is {:?}", holder.label);
        assert!(
            other.break_lock(&context.key(key), &holder.id).await.expect("break_lock"),
            "a finished job can't be broken"
        );
        release(&acquire_now(&other, &context.request(key)).await).await;
    }
}

async fn finished_job_keeps_the_lock_for_its_time(context: CaseContext) {
    let Some(other) = parking_client(&context).await else { return };
    let ttl = context.ttl(1_000);
    let least = context.expiry_limit(ttl) + Duration::from_secs(2);
    let before = now();
    let lock = context.locks().await.lock(context.name("a")).ttl(ttl).at_least(least);
    let token = lock.run(async |held| held.token()).await.expect("run");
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
    let mut guard = clients[0].lock(context.name("a")).acquire().await.expect("acquire");
    let waiting = wait_for(&other, &context.request("a"));
    context.queued(&other, "a", 1).await;
    let mut used = Vec::new();
    for adopters in [&[0, 0, 1][..], &[0], &[1]] {
        let token = guard.token();
        let ticket = guard.into_ticket(LONG).await.expect("into_ticket");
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
        let error = clients[0].renew_ticket(&ticket, LONG).await.expect_err("a used ticket was renewed");
        assert_eq!(error.kind(), ErrorKind::LeaseLost, "{}", error.chain());
        let holder = only_holder(&other, &context.key("a")).await;
        assert_eq!((holder.id, holder.token.unwrap_or(guard.token())), (guard.holder(), guard.token()));
        assert!(!waiting.is_finished(), "a waiter got the lock during a hand-over");
        used = vec![ticket];
    }
    let token = guard.token();
    guard.release().await.expect("release");
    let next = waiting.granted("the waiter gets the lock after the adopter").await.lease;
    assert!(next.token() > token, "the token of the waiter is not larger than the adopter's");
    release(&next).await;
}

async fn renewed_ticket_outlives_its_first_time(context: CaseContext) {
    let Some(other) = parking_client(&context).await else { return };
    let locks = context.locks().await;
    let short = context.ttl(2_000);
    let ticket = async |key| {
        let guard = locks.lock(context.name(key)).acquire().await.expect("acquire");
        guard.into_ticket(short).await.expect("into_ticket")
    };
    let renewed = ticket("renewed").await;
    locks.renew_ticket(&renewed, LONG).await.expect("renew_ticket");
    let expired = ticket("expired").await;
    let is_free = async || is_unused(&other, &context.key("expired")).await;
    eventually(context.expiry_limit(short) + SOON, "the lock of a ticket ends", is_free).await;
    // Each client has its own estimate of the store's clock, so the adopter may see the end later.
    let is_free = async || !locks.inspect(&context.name("expired")).await.expect("inspect").is_held();
    eventually(SOON, "the adopter sees that the lock of a ticket has ended", is_free).await;
    let error = locks.adopt(&expired).await.expect_err("a ticket was adopted after its time");
    assert_eq!(error.kind(), ErrorKind::LeaseLost, "{}", error.chain());
    sleep(context.hand_over_limit()).await;
    locks.adopt(&renewed).await.expect("a renewed ticket is adopted").release().await.expect("release");
}

async fn late_calls_of_a_parked_lease_change_nothing(context: CaseContext) {
    let Some(client) = parking_client(&context).await else { return };
    let other = context.client().await;
    let request = context.request("a");
    let lease = acquire_now(&client, &request).await;
    let parked = lease.park(&context.request("a")).await.expect("park").expect("the lease was held");
    let _ = lease.renew(now() + PATIENCE / 2).await;
    release(&lease).await;
    assert_eq!(only_holder(&other, &context.key("a")).await.id, parked.holder);
    let adopted =
        other.adopt(&context.request("a"), &parked).await.expect("adopt").expect("a late call has ended a parked lock");
    release(&adopted).await;
    assert!(is_unused(&other, &context.key("a")).await, "the release of an adopted lock has left something behind");
}

async fn unanswered_calls_can_be_repeated(context: CaseContext) {
    let Some(direct) = parking_client(&context).await else { return };
    let proxy = context.proxy().await;
    let client = context.client_through(&proxy).await;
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
    let acquire = async |key| locks.lock(context.name(key)).acquire().await.expect("acquire");
    // A store in memory answers at the first poll.
    if let std::task::Poll::Ready(ticket) = poll!(Box::pin(acquire("ticket").await.into_ticket(LONG))) {
        drop(locks.adopt(&ticket.expect("into_ticket")).await.expect("adopt"));
    }
    let ticket = acquire("adoption").await.into_ticket(LONG).await.expect("into_ticket");
    drop(poll!(Box::pin(locks.adopt(&ticket))));
    if let std::task::Poll::Ready(Ok(Some(guard))) = poll!(locks.lock(context.name("job")).at_least(LONG).try_acquire())
    {
        guard.cancel_at_least();
    }
    // `close` would end a session, and so hide what was left behind in it.
    for key in ["ticket", "adoption", "job"] {
        let is_free = async || is_unused(&other, &context.key(key)).await;
        eventually(2 * SOON, &format!("the lock is free after a dropped {key}"), is_free).await;
    }
    within(PATIENCE, "close", locks.close()).await.expect("close");
    assert!(is_unused(&other, &context.key("job")).await, "a job that never ran has kept its lock");
}
