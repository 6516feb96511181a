//! The cases of the group `outages` for a store that notices when it may have lost leases.

use super::row::{LIMIT, read, store};
use crate::any_store::AnyRecordStore;
use crate::case::declare;
use crate::context::{
    CaseContext, Client, NOTICED, OP_TIMEOUT, STALL, STEADY, acquire_now, answered, in_time, now, retry, sleep,
};
use crate::unchecked::{blame, does_not_apply};
use dlock_core::backend::{Attempt, Lease, Request};
use dlock_core::{Moment, Result, Ttl};
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;

declare! {
    outages:
    every_client_pauses_until_a_lost_lease_has_ended Alone [Can(Restart), RestartMayLoseLeases];
    same_server_is_no_failover [Can(RecordStore)];
}

/// What a client gets when it asks for a lock whose lease the store may have lost.
#[derive(Clone, Copy, Debug, Default)]
struct Verdict {
    was_paused: bool,
    /// Whether the client got the lock while the earlier lease was valid.
    is_second_holder: bool,
}

/// A lease that nobody renews, and a client that asks for its lock after the restart.
struct Rival {
    name: &'static str,
    waits: bool,
    lease: Arc<dyn Lease>,
    part: String,
}

impl Rival {
    async fn ask(&self, client: &Client, request: &Request) -> Result<Attempt> {
        if !self.waits {
            return client.try_acquire(request).await;
        }
        let cancel = async {
            sleep(NOTICED).await;
            request.cancel().fire();
        };
        tokio::join!(client.acquire(request), cancel).0
    }

    /// Returns the store's answer, or the end of its pause. The time limit is short, so that a backend reports its
    /// pause instead of sleeping through it.
    async fn attempt(&self, context: &CaseContext, client: &Client, ttl: Duration) -> Result<Attempt, Moment> {
        let call = "a request after a restart";
        retry(call, async || {
            let request = context.request_for(&self.part, ttl).with_op_timeout(OP_TIMEOUT);
            match answered(call, || self.ask(client, &request)).await {
                Ok(attempt) => Ok(Ok(attempt)),
                Err(error) => error.pause_end().map(Err).ok_or(error),
            }
        })
        .await
    }

    async fn judge(&self, context: &CaseContext, client: &Client, ttl: Duration) -> Verdict {
        let mut verdict = Verdict::default();
        loop {
            match self.attempt(context, client, ttl).await {
                Ok(Attempt::Held(_)) => return verdict,
                Ok(Attempt::Acquired(lease)) => {
                    // A backend may rely on telling the holder, whose thread may stall.
                    if self.is_valid_at(now() + STALL) {
                        sleep(STALL).await;
                        verdict.is_second_holder = self.is_valid_at(now());
                    }
                    let _ = lease.release(now() + STEADY).await;
                    return verdict;
                }
                Err(end) => {
                    verdict.was_paused = true;
                    if !self.is_valid_at(end) {
                        return verdict;
                    }
                    sleep(end.since(now()).max(NOTICED)).await;
                }
            }
        }
    }

    fn is_valid_at(&self, moment: Moment) -> bool {
        let deadline = self.lease.deadline();
        deadline.cause().is_none() && moment < deadline.at()
    }
}

/// A store need not pause. But if one client does, the store means to prevent a second holder.
async fn every_client_pauses_until_a_lost_lease_has_ended(context: CaseContext) {
    // With a longer TTL, dlock would renew the leases after a failover, and so end them.
    let ttl = context.ttl(30_000);
    let [holder, trying, waiting] = context.clients().await;
    let mut rivals = Vec::new();
    for (name, waits) in [
        ("try_acquire of a client that was connected before", false),
        ("acquire of a client that was connected before", true),
        ("try_acquire of a new client", false),
    ] {
        let part = rivals.len().to_string();
        let lease = acquire_now(&holder, &context.request_for(&part, ttl)).await;
        rivals.push(Rival { name, waits, lease, part });
    }
    for client in [&trying, &waiting] {
        context.warm_up(client).await;
    }
    let store = context.record_store().await.or_leave_out("may_pause_grants and Failovers::count after a restart");
    let mut failovers = None;
    if let Some(store) = &store {
        read(store, &context.key("0")).await;
        failovers = count_of(store);
    }
    context.harness.restart().await.expect("the harness restarts the server");
    // A new client may sleep through the pause while it connects, so the others don't wait for it.
    let verdicts = rivals.iter().zip([Some(trying), Some(waiting), None]).map(async |(rival, client)| match client {
        Some(client) => rival.judge(&context, &client, ttl).await,
        None => rival.judge(&context, &context.client().await, ttl).await,
    });
    let verdicts = join_all(verdicts).await;
    let mut has_paused = verdicts.iter().any(|verdict| verdict.was_paused);
    for (rival, verdict) in rivals.iter().zip(verdicts) {
        let cause = if verdict.was_paused { "its pause was too short" } else { "only other calls were paused" };
        assert!(!has_paused || !verdict.is_second_holder, "two holders after a restart: {}; {cause}", rival.name);
    }
    if let Some(store) = &store {
        has_paused |= check_record_store(&context, store, failovers, ttl).await;
    }
    if !has_paused {
        does_not_apply("no pause after a restart; a wrapper of a store that pauses must forward grant_pause");
    }
}

fn count_of(store: &AnyRecordStore) -> Option<u64> {
    store.failovers().map(|failovers| failovers.count())
}

/// Checks a store that was connected before the restart, and had counted `failovers`. Returns whether it pauses.
async fn check_record_store(
    context: &CaseContext,
    store: &AnyRecordStore,
    failovers: Option<u64>,
    ttl: Duration,
) -> bool {
    let key = context.key("0");
    retry("a read after a restart", async || store.read(&key, now() + STEADY).await).await;
    let may_pause = store.may_pause_grants();
    let ttl = Ttl::new(ttl).expect("a valid TTL");
    if retry("grant_pause", async || store.grant_pause(ttl, now() + LIMIT).await).await.is_none() {
        return false;
    }
    assert!(may_pause, "grant_pause returns a pause, but dlock does not ask for it, because may_pause_grants is false");
    if failovers.is_some() && count_of(store) <= failovers {
        blame("`Failovers::count`");
        panic!("the store pauses for a server that has lost its leases, but Failovers::count has not grown");
    }
    true
}

/// Each failover makes dlock renew all leases that have a long TTL.
async fn same_server_is_no_failover(context: CaseContext) {
    const PROBE_LIMIT: Duration = Duration::from_secs(3);
    let store = store(&context).await;
    let Some(failovers) = store.failovers() else { does_not_apply("no failovers") };
    let key = context.key("a");
    read(&store, &key).await;
    let before = failovers.count();
    for _ in 0..3 {
        in_time(PROBE_LIMIT, "Failovers::probe", failovers.probe()).await;
        // A pool opens further connections for these.
        join_all((0..3).map(|_| read(&store, &key))).await;
    }
    assert_eq!(failovers.count(), before, "Failovers::count has grown (left), although the same server answers");
}
