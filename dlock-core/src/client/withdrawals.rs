//! Cancels an acquire request that may have left an entry in the store (rule R3).

use super::store::Store;
use crate::flow::limiter::Class;
use crate::flow::retry::Stake;
use crate::{HolderId, Request};
use std::sync::Arc;
use std::time::Duration;

/// A withdrawal that had to wait keeps its slot this long after a failure. So a client sends at most 64 of them per
/// second to a store that is down.
const WITHDRAWAL_PAUSE: Duration = Duration::from_millis(250);

impl Store {
    /// Cancels an acquisition in the background. If that fails, the client retries until the TTL has expired.
    pub(super) fn withdraw(self: &Arc<Self>, request: &Request) {
        self.withdraw_id(request, request.holder());
    }

    /// Cancels the earlier attempts of a request. Each attempt had its own holder id, and may have left an entry in the
    /// store's queue.
    pub(super) fn withdraw_old_ids(self: &Arc<Self>, request: &Request) {
        request.take_old_ids().into_iter().for_each(|holder| self.withdraw_id(request, holder));
    }

    fn withdraw_id(self: &Arc<Self>, request: &Request, holder: HolderId) {
        let store = self.clone();
        // Copy the request now. It may get a new holder id before the task runs, and the wrong acquisition would be
        // cancelled.
        let request = request.snapshot(holder);
        let cleanup = self.cleanups.begin(request.key());
        self.calls.in_background(async move {
            let last = store.clock.now() + request.ttl().get() + request.op_timeout();
            let withdraw = || async {
                let admit = store.limiter.admit(Class::Withdrawal, request.key().as_str());
                let Some(slot) = store.clock.timeout_at(last, admit).await else {
                    // The TTL has already expired, so there is nothing to cancel.
                    return Ok(());
                };
                let slot = slot?;
                let answer = slot.run(store.backend.withdraw(&request)).await;
                if answer.is_ok() {
                    slot.answered();
                    store.shutdown.store_has_answered();
                } else if slot.has_waited {
                    store.clock.sleep(WITHDRAWAL_PAUSE).await;
                }
                answer
            };
            let Err(error) = withdraw().await else { return Ok(()) };
            cleanup.begin_retries();
            store.retry(Stake::Background, last).resume(error, withdraw).await
        });
    }
}
