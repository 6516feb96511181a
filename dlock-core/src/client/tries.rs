//! Asks the store for a lock without waiting in its queue.

use super::store::{Store, report_cancel};
use crate::flow::limiter::{Class, Slot};
use crate::flow::retry::Stake;
use crate::{Attempt, Effect, Error, ErrorKind, Moment, Request, Result};
use std::sync::Arc;

impl Store {
    /// Repeats the request with the same holder id until the store replies, its caller leaves, or `ends_by` has come.
    pub(super) async fn try_acquire(self: &Arc<Self>, request: &Request, ends_by: Moment) -> Result<Attempt> {
        let _wanted = self.limiter.protect(request.ttl().get());
        // A request that is sent later would probably be wasted.
        let admitted = self.clock.timeout_at(ends_by - request.op_timeout() / 5, self.admit(Class::New, request)).await;
        let slot = admitted.flatten().ok_or_else(overloaded)??;
        if slot.has_waited && ends_by.since(self.clock.now()) < self.limiter.slow_answer().min(request.op_timeout() / 2)
        {
            slot.ignore();
            return Err(overloaded());
        }
        let answer = tokio::select! {
            biased;
            answer = slot.run(self.repeat_try(&slot, request, slot.answer_by.min(ends_by))) => answer,
            never = report_cancel(&slot, request) => match never {},
        };
        if answer.is_ok() {
            self.answered(Some(&slot));
        }
        self.withdraw_old_ids(request);
        if request.is_in_doubt() && !matches!(answer, Ok(Attempt::Acquired(_))) {
            self.withdraw(request);
        }
        answer
    }

    async fn repeat_try(&self, slot: &Slot<'_>, request: &Request, until: Moment) -> Result<Attempt> {
        // A last-moment retry would time out, and the timeout would hide the original, more helpful error.
        let last_try = until - request.op_timeout() / 2;
        let mut retry = self.retry(Stake::Nothing, last_try);
        let mut effect = Effect::NotApplied;
        loop {
            let asked = request.clone().with_op_timeout(until.since(self.clock.now()));
            let attempt = self.unless_moved(&asked, self.backend.try_acquire(&asked));
            let error = match self.crowding.watch(request.key(), attempt).await {
                Err(error) => error,
                answer => return answer,
            };
            slot.failed();
            request.record_effect(&error);
            if error.effect() == Effect::Unknown {
                effect = Effect::Unknown;
            }
            if error.pause_end().is_some_and(|end| end >= last_try) {
                return Err(error.with_effect(effect));
            }
            tokio::select! {
                biased;
                () = request.cancel().fired() => return Err(error),
                paused = retry.after(error.clone().with_effect(effect)) => paused?,
            }
        }
    }
}

fn overloaded() -> Error {
    let message =
        "the store has not answered the client's earlier requests in time; check its load, or raise op_timeout";
    Error::new(ErrorKind::Unavailable, message).assumed()
}
