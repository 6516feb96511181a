//! The cases of the group `outages` in which only one of a client's connections fails.
//!
//! Many backends receive their notifications on a connection of its own, which carries no request that could time out.
//! The proxy can't tell which connection that is, so each connection gets the fault in turn, each time in a new client.

use super::inject::release_after_fault;
use crate::Proxy;
use crate::case::declare;
use crate::context::{
    CaseContext, Client, NOTICED, STEADY, Waiting, acquire_now, now, release, sleep, wait_through_faults,
};
use crate::delay::{QUEUE_TTL, late};
use crate::failure::Failure;
use crate::step::Step;
use crate::unchecked::does_not_apply;
use dlock_core::Moment;
use dlock_core::backend::{Lease, Request};
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;

declare! {
    outages:
    broken_subscription_is_restored [Can(Proxy), Event];
    silent_subscription_is_replaced Slow [Can(Proxy), Event];
}

/// A busy machine delays some hand-overs, but a mistake delays all of them. So one prompt hand-over in this many is
/// enough.
pub(super) const TRIES: usize = 3;
/// A pool of ten connections and a subscription stay below this limit.
const MOST_CONNECTIONS: usize = 12;
/// More clients could use up the server's connections.
const CLIENTS_AT_ONCE: usize = 4;
/// A backend may check a silent connection every 30 s. That check must then time out, and the backend must reconnect.
const SILENCE_LIMIT: Duration = Duration::from_secs(45);

/// A waiter that only a notification can wake in time.
pub(super) struct Sleeper {
    waiting: Waiting,
    /// Soon after this moment, the waiter repeats its request, and so gets a free lock without a notification (rule
    /// E5).
    end: Moment,
}

impl Sleeper {
    /// Starts to wait for a held lock, and returns when the waiter has gone to sleep.
    pub(super) async fn start(client: &Client, request: Request) -> Self {
        let end = now() + QUEUE_TTL / 3 - 2 * NOTICED;
        let request = request.with_op_timeout(STEADY);
        let waiting = wait_through_faults(client, &request);
        waiting.queued(&request).await;
        sleep(NOTICED / 2).await;
        Self { waiting, end }
    }

    /// Returns whether the waiter gets the lock before it would repeat its request. If so, releases the lock.
    pub(super) async fn wakes_in_time(self) -> bool {
        let granted = self.waiting.granted("the waiter gets the released lock");
        let Ok(granted) = tokio::time::timeout(self.end.since(now()), granted).await else { return false };
        release_after_fault(&granted.lease).await;
        granted.at <= self.end
    }
}

/// A client behind a proxy of its own, and another client that hands locks over to it.
struct Pair {
    context: CaseContext,
    proxy: Proxy,
    waiter: Client,
    holder: Client,
    locks: usize,
}

impl Pair {
    /// Returns after one hand-over, because a backend may subscribe only for its first waiter.
    async fn connect(context: CaseContext, holder: &Client) -> Self {
        let proxy = context.proxy().await;
        let waiter = context.client_with_timeout(&proxy, STEADY).await;
        if !proxy.is_tcp() {
            does_not_apply("the proxy carries no TCP connections");
        }
        let mut pair = Self { context, proxy, waiter, holder: holder.clone(), locks: 0 };
        if !pair.hands_over_in_time().await {
            let message = "a waiter is not notified of a release, although no connection has failed";
            Failure::Late(message.to_owned()).in_step(Step::Grant).raise();
        }
        pair
    }

    /// Lets one client take a new lock, and the other one wait for it.
    async fn contend(&mut self) -> (Arc<dyn Lease>, Sleeper) {
        self.locks += 1;
        let key = format!("{}-", self.locks);
        let lease = acquire_now(&self.holder, &self.context.request(&key)).await;
        (lease, Sleeper::start(&self.waiter, self.context.request(&key)).await)
    }

    /// Gives a client that subscribes in the background up to a second to open its connections.
    async fn settle(&self) {
        for _ in 0..4 {
            let before = self.proxy.connections().len();
            sleep(NOTICED).await;
            if self.proxy.connections().len() == before {
                return;
            }
        }
    }

    async fn hands_over_in_time(&mut self) -> bool {
        for _ in 0..TRIES {
            let (lease, sleeper) = self.contend().await;
            self.settle().await;
            release(&lease).await;
            if sleeper.wakes_in_time().await {
                return true;
            }
        }
        false
    }
}

/// Calls `check` with the position of each connection that a waiting client has, and with keys of its own. `check`
/// returns whether its client had a connection at that position.
#[allow(clippy::future_not_send, reason = "a case runs on one thread")]
async fn for_each_connection(context: &CaseContext, check: impl AsyncFn(CaseContext, &Client, usize) -> bool) {
    let holder = context.client().await;
    let check = |nth| check(context.with_suffix(&format!("c{nth}-")), &holder, nth);
    for first in (0..MOST_CONNECTIONS).step_by(CLIENTS_AT_ONCE) {
        if join_all((first..first + CLIENTS_AT_ONCE).map(check)).await.contains(&false) {
            return;
        }
    }
}

async fn broken_subscription_is_restored(context: CaseContext) {
    for_each_connection(&context, release_during_a_break).await;
}

async fn release_during_a_break(context: CaseContext, holder: &Client, nth: usize) -> bool {
    for attempt in 1..=TRIES {
        let mut pair = Pair::connect(context.with_suffix(&format!("try{attempt}-")), holder).await;
        let (lease, sleeper) = pair.contend().await;
        let Some(connection) = pair.proxy.connections().into_iter().nth(nth) else {
            release(&lease).await;
            sleeper.wakes_in_time().await;
            return false;
        };
        pair.proxy.hold_new_connections();
        connection.reset();
        // A waiter that is woken by the break itself must still find the lock held.
        sleep(NOTICED).await;
        release(&lease).await;
        sleep(NOTICED / 5).await;
        pair.proxy.heal().await;
        let was_woken = sleeper.wakes_in_time().await;
        if !was_woken && attempt < TRIES {
            continue;
        }
        if !pair.hands_over_in_time().await {
            late(format!(
                "the client does not subscribe again if only its connection for notifications breaks: after a reset \
                 of its connection {nth} (from 0), no waiter was notified any more"
            ));
        }
        if !was_woken {
            late(format!(
                "the client does not wake its waiters once its new subscription is active: a waiter missed a release \
                 while the client replaced its connection {nth} (from 0)"
            ));
        }
        break;
    }
    true
}

async fn silent_subscription_is_replaced(context: CaseContext) {
    for_each_connection(&context, release_after_silence).await;
}

async fn release_after_silence(context: CaseContext, holder: &Client, nth: usize) -> bool {
    let mut pair = Pair::connect(context, holder).await;
    let (mut lease, mut sleeper) = pair.contend().await;
    let connection = pair.proxy.connections().into_iter().nth(nth);
    if let Some(connection) = &connection {
        connection.silence();
    }
    let end = now() + SILENCE_LIMIT;
    loop {
        let is_last = now() >= end;
        release(&lease).await;
        if sleeper.wakes_in_time().await {
            return connection.is_some();
        }
        if is_last {
            late(format!(
                "the client keeps a connection for notifications that has gone silent: {SILENCE_LIMIT:?} after its \
                 connection {nth} (from 0) stopped carrying data, its waiters were still not notified"
            ));
        }
        (lease, sleeper) = pair.contend().await;
    }
}
