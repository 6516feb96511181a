//! [`WaiterTurns`]: limits the requests that a client's queued waiters have in flight (rule K5).
//!
//! Each waiter reads and refreshes its entry every few seconds. A thousand standbys can ask for more than the store serves, and would then
//! fill the connections in front of the renewals. With turns, the waiters only get slower.

use crate::flow::admission::{Admission, Lane, Slot};
use crate::types::op_timeout::OP_TIMEOUT;
use crate::{Clock, Request, Subscription};

#[derive(Debug)]
pub(super) struct WaiterTurns(Admission);

impl WaiterTurns {
    pub(super) fn new(clock: Clock) -> Self {
        Self(Admission::new(clock, OP_TIMEOUT))
    }

    /// Leaves enough room for the renewals of this request's lease.
    pub(super) fn protect(&self, request: &Request) {
        self.0.protect(request.ttl().get());
    }

    /// Call this after each answer of the store.
    pub(super) fn record_answer(&self) {
        self.0.record_answer();
    }

    /// A waiter that is woken, before this call or during it, does not wait behind those that only keep their places.
    pub(super) async fn wait(&self, request: &Request, subscription: &Subscription, is_woken: bool) -> Slot<'_> {
        // A new acquisition may need several requests within its time limit.
        self.0.protect(request.op_timeout());
        if !is_woken {
            tokio::select! {
                biased;
                slot = self.0.admit(Lane::Usual) => return slot,
                () = subscription.notified() => {}
            }
        }
        self.0.admit(Lane::Expiring).await
    }
}
