//! The cases of the group `hand_over` that call `SessionStore::watch_hand_over` directly (rule Q2).

use crate::Proxy;
use crate::any_sessions::Session;
use crate::case::declare;
use crate::context::{
    CaseContext, Client, NOTICED, OP_TIMEOUT, OrFail, PATIENCE, STEADY, acquire_now, answered, in_time, joined,
    release, retry, sleep, within,
};
use crate::unchecked::does_not_apply;
use dlock_core::backend::Lease;
use dlock_core::backend::session::{Queue, QueueEntry};
use dlock_core::{Error, ErrorKind, LockKey};
use futures_util::future::BoxFuture;
use std::sync::Arc;

declare! {
    hand_over:
    watch_returns_the_present_queue [Session];
    watch_ends_when_either_entry_is_deleted [Session];
    only_the_deletion_of_the_entry_ahead_is_a_proof [Session];
    lost_connection_is_no_proof [Session, Can(Proxy)];
}

const METHOD: &str = "SessionStore::watch_hand_over";

/// Opens a session in a store that proves hand-overs. Ends the case if there is no such store.
async fn open(context: &CaseContext, proxy: Option<&Proxy>) -> Arc<dyn Session> {
    let op_timeout = if proxy.is_some() { STEADY } else { PATIENCE };
    let store = context.session_store(proxy, op_timeout).await.or_stop(METHOD);
    if !store.0.has_hand_over() {
        does_not_apply("no watch_hand_over");
    }
    let call = "SessionStore::open";
    retry(call, async || answered(call, || store.0.clone().open_session(context.ttl(60_000))).await).await
}

/// An entry of the session that stands behind exactly one other entry.
struct Waiter<'a> {
    session: &'a dyn Session,
    key: LockKey,
    own: QueueEntry,
    /// The queue as the waiter has last read it.
    queue: Queue,
}

impl<'a> Waiter<'a> {
    async fn enqueue(context: &CaseContext, session: &'a dyn Session, part: &str) -> Self {
        let request = context.request(part);
        let (own, queue) = answered("enqueue", || session.enqueue(&request)).or_fail("enqueue").await;
        Self { session, key: request.key().clone(), own, queue }
    }

    /// Lets `holder` take a new lock, and queues behind it.
    async fn behind(
        context: &CaseContext,
        session: &'a dyn Session,
        holder: &Client,
        part: &str,
    ) -> (Arc<dyn Lease>, Self) {
        let lease = acquire_now(holder, &context.request(part)).await;
        (lease, Self::enqueue(context, session, part).await)
    }

    async fn watch(&self) -> (BoxFuture<'static, bool>, Queue) {
        let Self { session, key, own, queue } = self;
        answered(METHOD, || session.watch_hand_over(key, queue, &queue.entries[0], own)).or_fail(METHOD).await
    }

    async fn delete(&self) {
        answered("delete", || self.session.delete(&self.own)).or_fail("delete").await;
    }

    async fn remove_by(&self, other: &Client) {
        other.break_lock(&self.key, &self.own.id).or_fail("break_lock").await;
    }
}

async fn watch_returns_the_present_queue(context: CaseContext) {
    let session = open(&context, None).await;
    let holder = context.client().await;
    // The waiter's own session makes the changes, so even a server that lags has seen them.
    let (lease, waiter) = Waiter::behind(&context, &*session, &holder, "a").await;
    let later = Waiter::enqueue(&context, &*session, "a").await;
    let is_shown = waiter.watch().await.1.position(&later.own).is_some();
    assert!(is_shown, "{METHOD} returned a queue without an entry that was added before the call");
    later.delete().await;
    waiter.delete().await;
    let is_shown = waiter.watch().await.1.position(&waiter.own).is_some();
    assert!(!is_shown, "{METHOD} returned a queue with the waiter's entry, which was deleted before the call");
    release(&lease).await;
}

async fn watch_ends_when_either_entry_is_deleted(context: CaseContext) {
    let session = open(&context, None).await;
    let holder = context.client().await;
    let limit = context.hand_over_limit();
    let what = |when| format!("the future of {METHOD} resolves if {when}");

    let (lease, waiter) = Waiter::behind(&context, &*session, &holder, "during").await;
    let (proof, _) = waiter.watch().await;
    release(&lease).await;
    in_time(limit, &what("the entry ahead is deleted"), proof).await;

    let (lease, waiter) = Waiter::behind(&context, &*session, &holder, "before").await;
    release(&lease).await;
    let (proof, latest) = waiter.watch().await;
    if latest.position(&waiter.own) == Some(1) {
        in_time(limit, &what("its queue shows an entry that is gone"), proof).await;
    }

    let (lease, waiter) = Waiter::behind(&context, &*session, &holder, "own").await;
    let (proof, _) = waiter.watch().await;
    waiter.remove_by(&holder).await;
    let is_proved = in_time(limit, &what("the waiter's own entry is deleted"), proof).await;
    assert!(!is_proved, "{METHOD} took the deletion of the waiter's own entry for a hand-over");
    release(&lease).await;
    answered("end", || session.end()).or_fail("SessionStore::end").await;
}

async fn only_the_deletion_of_the_entry_ahead_is_a_proof(context: CaseContext) {
    let session = open(&context, None).await;
    let holder = context.client().await;
    let expect_no_proof = async |proof: BoxFuture<'static, bool>, after: &str| {
        // All events may have arrived when the waiter's task resumes.
        sleep(NOTICED / 5).await;
        let proof = tokio::time::timeout(NOTICED, proof).await;
        assert!(proof != Ok(true), "{METHOD} proved a hand-over after {after}");
    };
    // A store that picks either of two events at random passes one round by chance.
    for round in 0..8 {
        let (lease, waiter) = Waiter::behind(&context, &*session, &holder, &format!("removed{round}")).await;
        let (proof, _) = waiter.watch().await;
        waiter.remove_by(&holder).await;
        release(&lease).await;
        expect_no_proof(proof, "the waiter's entry was deleted before the one ahead").await;
    }

    let (lease, waiter) = Waiter::behind(&context, &*session, &holder, "other").await;
    let (proof, _) = waiter.watch().await;
    Waiter::enqueue(&context, &*session, "other").await.delete().await;
    expect_no_proof(proof, "the deletion of a third entry").await;

    if holder.can_park() {
        let (proof, _) = waiter.watch().await;
        let parked = lease.park(&context.request("other")).or_fail("park").await.expect("the lease is valid");
        expect_no_proof(proof, "the entry ahead had only moved to another session").await;
        holder.break_lock(&waiter.key, &parked.holder).or_fail("break_lock").await;
    }
    release(&lease).await;

    Waiter::enqueue(&context, &*session, "both").await;
    let (proof, _) = Waiter::enqueue(&context, &*session, "both").await.watch().await;
    answered("end", || session.end()).or_fail("SessionStore::end").await;
    expect_no_proof(proof, "the end of the session that had both entries").await;
}

async fn lost_connection_is_no_proof(context: CaseContext) {
    let proxy = context.proxy().await;
    let session = open(&context, Some(&proxy)).await;
    let holder = context.client().await;
    let (lease, waiter) = Waiter::behind(&context, &*session, &holder, "a").await;
    let proof = tokio::spawn(waiter.watch().await.0);
    proxy.cut().await;
    sleep(NOTICED).await;
    waiter.remove_by(&holder).await;
    proxy.heal().await;
    let no_answer = |_| Err(Error::new(ErrorKind::Unavailable, "no answer in time"));
    let read = async || tokio::time::timeout(STEADY, session.queue(&waiter.key)).await.unwrap_or_else(no_answer);
    if !proof.is_finished() {
        retry("SessionStore::queue after an outage", read).await;
        // The store may restore its watch on the new connection.
        sleep(OP_TIMEOUT).await;
    }
    release(&lease).await;
    let what = format!("the future of {METHOD} resolves after it has lost its connection");
    let is_proved = joined(within(PATIENCE, &what, proof).await);
    assert!(!is_proved, "{METHOD} proved a hand-over to a waiter whose entry was deleted during an outage");
}
