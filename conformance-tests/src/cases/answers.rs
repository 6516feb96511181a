//! The case of the group `lost_replies` that checks a client's answers during and after a fault.

use super::inject::{release_after_fault, retry};
use super::variants::key_of;
use crate::case::declare;
use crate::context::{
    CaseContext, Client, NOTICED, OP_TIMEOUT, OrFail, PATIENCE, acquire_now, expect_holders, now, release, within,
};
use crate::proxy::{Action, Direction, Proxy, Requests};
use crate::unchecked::testing;
use dlock_core::backend::{Attempt, Lease, Lifetime, Request};
use dlock_core::{ErrorKind, HolderId, LockInfo, Result};
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;

declare! {
    lost_replies:
    answers_are_right_during_and_after_a_fault [Can(Proxy)];
}

#[derive(Clone, Copy, Debug)]
enum Mishap {
    /// The reply arrives after the call has timed out, or was dropped.
    LateReply,
    Reset(Action),
    /// The connection ends without an error.
    Closed(Action),
}

const MISHAPS: [Mishap; 6] = [
    Mishap::LateReply,
    Mishap::Reset(Action::LoseRequest),
    Mishap::Reset(Action::LoseReply),
    Mishap::Reset(Action::CutReply),
    Mishap::Closed(Action::LoseReply),
    Mishap::Closed(Action::CutReply),
];

async fn answers_are_right_during_and_after_a_fault(context: CaseContext) {
    let direct = context.client().await;
    let mut calls = vec!["try_acquire", "inspect", "list"];
    // With a session, keep-alives renew the lease, so `renew` may not need a request.
    calls.extend((context.capabilities.lifetime == Lifetime::Lease).then_some("renew"));
    join_all(calls.into_iter().map(async |call| {
        let proxy = context.proxy().await;
        let client = context.impatient_client(&proxy).await;
        for mishap in MISHAPS {
            let pair = Pair::new(&context, [&client, &direct], call, key_of((call, mishap))).await;
            testing(|| Some(format!("`{call}`, with {mishap:?}")), pair.play(&proxy, mishap)).await;
        }
    }))
    .await;
}

/// Two locks for which one call has opposite answers. If the client takes the reply for one of them for the other's,
/// the case notices.
struct Pair<'a> {
    context: &'a CaseContext,
    client: &'a Client,
    direct: &'a Client,
    call: &'static str,
    part: String,
    /// The lock that no other client has. The client holds it for `renew`.
    own: Arc<dyn Lease>,
    /// The client's former lease of the lock that the other client has taken since.
    former: Arc<dyn Lease>,
    taken: Arc<dyn Lease>,
}

impl<'a> Pair<'a> {
    async fn new(
        context: &'a CaseContext,
        [client, direct]: [&'a Client; 2],
        call: &'static str,
        part: String,
    ) -> Self {
        // The client has used both locks, so it may send its write as the first request.
        let lease = async |lock: &str| {
            let request = context.request(&format!("{part}{lock}")).with_op_timeout(OP_TIMEOUT);
            let attempt = retry("try_acquire", async || client.try_acquire(&request).await).await;
            let Attempt::Acquired(lease) = attempt else { panic!("the lock is free, but was reported as held") };
            if call != "renew" {
                release_after_fault(&lease).await;
            }
            lease
        };
        let own = lease("own").await;
        let former = lease("taken").await;
        let request = context.request(&format!("{part}taken"));
        if call == "renew" {
            direct.break_lock(request.key(), &former.holder()).or_fail("break_lock").await;
        }
        let taken = acquire_now(direct, &request).await;
        Self { context, client, direct, call, part, own, former, taken }
    }

    fn request(&self, lock: &str, limit: Duration) -> Request {
        self.context.request(&format!("{}{lock}", self.part)).with_op_timeout(limit)
    }

    async fn play(&self, proxy: &Proxy, mishap: Mishap) {
        let limit = if matches!(mishap, Mishap::LateReply) { NOTICED } else { OP_TIMEOUT };
        // A write succeeds on the own lock, and a read finds something in the other one. The next call must not get
        // that answer.
        let is_read = matches!(self.call, "inspect" | "list");
        let [first, second] = if is_read { ["taken", "own"] } else { ["own", "taken"] };
        let first = self.request(first, limit);
        let second = self.request(second, OP_TIMEOUT);
        let mut rule = None;
        match mishap {
            Mishap::LateReply => proxy.freeze(Direction::Down),
            Mishap::Reset(action) | Mishap::Closed(action) => rule = Some(proxy.on(Requests::all(), 0, action)),
        }
        if matches!(mishap, Mishap::Closed(_)) {
            proxy.close_normally();
        }
        let answered = match is_read {
            true => tokio::time::timeout(limit, self.check(&first, "during the fault")).await.unwrap_or(Ok(())),
            false => within(PATIENCE, "a call returns after a fault", self.check(&first, "during the fault")).await,
        };
        if let Err(error) = answered {
            assert_eq!(error.kind(), ErrorKind::Unavailable, "the fault made the call fail with: {}", error.chain());
        }
        rule.inspect(|rule| rule.end());
        proxy.heal().await;
        for request in [second, first.clone().with_op_timeout(OP_TIMEOUT)] {
            retry("the call after the fault", async || self.check(&request, "after the fault").await).await;
        }
        expect_holders(self.direct, self.request("taken", limit).key(), &[&self.taken]).await;
        if self.call == "try_acquire" {
            retry("withdraw", async || self.client.withdraw(&first.clone().with_op_timeout(OP_TIMEOUT)).await).await;
        }
        release_after_fault(&self.own).await;
        release(&self.taken).await;
    }

    /// Makes the call for the request's lock, and checks the answer if there is one.
    async fn check(&self, request: &Request, when: &str) -> Result<()> {
        let key = request.key();
        let is_taken = key.as_str().ends_with("taken");
        let check_holders = |shown: &[LockInfo]| {
            let holders: Vec<HolderId> =
                shown.iter().flat_map(|info| &info.holders).map(|one| one.id.clone()).collect();
            let expected = Vec::from_iter(is_taken.then(|| self.taken.holder()));
            assert_eq!(holders, expected, "{when}, {} shows the wrong holders (left) of {key}", self.call);
        };
        match self.call {
            "inspect" => check_holders(&[self.client.inspect(key).await?]),
            "list" => check_holders(&self.client.list(key.as_str()).try_collect::<Vec<_>>().await?),
            "renew" if is_taken => match self.former.renew(now() + request.op_timeout()).await {
                Ok(()) => panic!("{when}, a broken lease of {key} was renewed, although another client holds the lock"),
                Err(error) if error.kind() == ErrorKind::LeaseLost => {}
                Err(error) => return Err(error),
            },
            "renew" => self.own.renew(now() + request.op_timeout()).await?,
            _ => match self.client.try_acquire(request).await? {
                Attempt::Acquired(_) if is_taken => {
                    panic!("{when}, try_acquire granted {key}, which another client holds")
                }
                Attempt::Acquired(lease) => expect_holders(self.direct, key, &[&lease]).await,
                Attempt::Held(info) => assert!(is_taken, "{when}, try_acquire reported a free lock as held: {info:?}"),
            },
        }
        Ok(())
    }
}
