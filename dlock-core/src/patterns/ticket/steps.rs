//! Steps that work under a ticket without using it up, as `dlock run TICKET` does (rule P6).
//!
//! Each step holds the shared lock `KEY/dlock-steps`. Whoever adopts or releases the ticket first takes that lock
//! exclusively, and waits for it with the label `release of TOKEN`, which tells the steps to stop.

use super::borrowed::Borrowed;
use super::{Ticket, key_for, used_up};
use crate::flow::limiter::Class;
use crate::types::label;
use crate::types::note::STEPS_ENDING;
use crate::{Effect, Error, ErrorKind, Lock, LockGuard, LockKey, Locks, Moment, Result};
use std::sync::Arc;
use std::time::Duration;

/// An adopter that has waited for this long begins to keep the ticket alive.
const SHORT_WAIT: Duration = Duration::from_millis(250);

impl Ticket {
    /// The longest TTL of a step. No renewal gives a ticket less time, so none cuts a step's lease short.
    #[doc(hidden)]
    pub const STEP_TTL: Duration = Duration::from_secs(30);

    pub(super) fn label_of_release(&self) -> String {
        format!("release of {}", self.token())
    }
}

impl Locks {
    /// Begins a step. Returns the guard of the ticket's lock, and the guard that tells others of the step. Keep the
    /// second one until the work has stopped, even if the first one is lost.
    ///
    /// The first guard has the ticket's token. It keeps the ticket alive, never shortens its time, and leaves it parked
    /// at the end. Steps don't exclude each other. While somebody adopts or releases the ticket, the call waits for
    /// at most `limit`.
    ///
    /// # Cancel safety
    /// Cancel-safe: the ticket stays valid.
    ///
    /// # Errors
    /// The same errors as [`renew_ticket`](Self::renew_ticket).
    #[doc(hidden)]
    pub async fn borrow_ticket(&self, ticket: &Ticket, limit: Option<Duration>) -> Result<[LockGuard; 2]> {
        let locks = self.clone();
        let own = ticket.clone();
        let store = self.0.store.clone();
        let in_context = |error| self.0.store.in_context(error, "use", &ticket.key);
        let key = key_for(&self.0, ticket).await.map_err(in_context)?;
        let ttl = self.0.default_ttl().min(Ticket::STEP_TTL);
        let mut steps = self.steps_of(ticket, &key).shared().ttl(ttl);
        steps.0.wait_at_most = limit;
        let step = steps.acquire().await?;
        let borrow = async move {
            let lock = locks.lock(key).ttl(ttl).0.check()?;
            let asked = store.clock.now();
            let steps = step.key().clone();
            let step = step.into_claim();
            let lease = Borrowed::new(store.clone(), own, steps.clone(), lock.ttl());
            let lease = store
                .limited(Class::Holder, &steps, |answer_by| lease.begin(step.deadline(), answer_by))
                .await?
                .ok_or_else(used_up)?;
            let guard = lock.guard_apart(Arc::new(lease), asked)?;
            Ok([guard, LockGuard::new(step)])
        };
        let guards = self.0.store.calls.call(borrow).spawn().await.map_err(in_context)?;
        self.0.store.check_open().map_err(in_context)?;
        let too_late =
            || Error::new(ErrorKind::Unavailable, "the lock of the step was lost before the step could begin");
        guards[0].is_valid().then_some(guards).ok_or_else(|| in_context(too_late()))
    }

    /// Tells the steps of a ticket to stop, waits for their end for at most `limit`, and frees the lock.
    ///
    /// # Cancel safety
    /// If the future is dropped, the steps may have stopped. The ticket stays valid, or is released in the
    /// [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// The same errors as [`adopt`](Self::adopt), and [`TimedOut`](ErrorKind::TimedOut).
    #[doc(hidden)]
    pub async fn release_ticket(&self, ticket: &Ticket, limit: Option<Duration>) -> Result<()> {
        let guard = self.take_over(ticket, limit, "release").await?;
        guard.release().await.map_err(|error| error.with_effect(Effect::Unknown))
    }

    /// Waits for at most `limit` until the steps have stopped, and then adopts the ticket. `operation` is for the
    /// errors.
    pub(super) async fn take_over(
        &self,
        ticket: &Ticket,
        limit: Option<Duration>,
        operation: &'static str,
    ) -> Result<LockGuard> {
        let store = &self.0.store;
        let take_over = async {
            let key = key_for(&self.0, ticket).await?;
            let lock = self.lock(&key).0.check()?;
            let alone = self.stop_steps(ticket, &key, limit).await?;
            let own_store = store.clone();
            let parked = ticket.parked.clone();
            let adopt = async move {
                let store = own_store;
                let _keeps_steps_out = store.before_close.token();
                store.check_open()?;
                // A step that begins after this moment stops the requests that are still in flight.
                let latest = alone.as_ref().map_or(Moment::MAX, |alone| alone.valid_until());
                let adopted = lock.adopt(&parked, latest).await?;
                let Some(alone) = alone else { return Ok(adopted) };
                if let Some(guard) = adopted.as_ref().filter(|_| !alone.is_valid()) {
                    // The process may have been paused just before its request, and a step may have begun.
                    store.clock.timeout_at(store.clock.now() + Ticket::STEP_TTL, guard.lost()).await;
                }
                // The client repeats a failed release in the background.
                let _ = alone.release().await;
                Ok(adopted)
            };
            // A caller that stops polling must not keep the steps lock.
            let guard = store.calls.call(adopt).spawn().await?.ok_or_else(used_up)?;
            store.check_open().and(guard.check()).map(|()| guard).map_err(|error| error.with_effect(Effect::Unknown))
        };
        let in_context = |error: Error| {
            store.in_context(error.with_operation(operation).with_key(&ticket.key), operation, &ticket.key)
        };
        Box::pin(take_over).await.map_err(in_context)
    }

    /// Returns the guard that keeps new steps out. A user whose rights cover only the ticket's key gets none: such a
    /// user can run no step, but must still be able to end the ticket.
    async fn stop_steps(&self, ticket: &Ticket, key: &str, limit: Option<Duration>) -> Result<Option<LockGuard>> {
        let mut steps = self.steps_of(ticket, key).label(ticket.label_of_release());
        steps.0.wait_at_most = limit;
        steps.0.is_for_adopter = true;
        let time_up = limit.map(|limit| self.clock().now() + limit);
        let take = async {
            match steps.acquire().await {
                // A store that refuses everything for a moment must not let the adopter start beside a step.
                Err(error) if error.kind() == ErrorKind::Unauthorized => self.inspect(key).await.map(drop)?,
                taken => return taken.map(Some),
            }
            match steps.acquire().await {
                Err(error) if error.kind() == ErrorKind::Unauthorized => Ok(None),
                taken => taken.map(Some),
            }
        };
        let taken = tokio::select! {
            biased;
            taken = take => taken,
            () = self.keep_until_used_up(ticket) => {
                steps.0.left_queue(time_up).await;
                Err(used_up())
            }
        };
        match taken {
            Ok(alone) => Ok(alone),
            // The steps may be those of the next ticket.
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                Err(ticket.parked.holder_in(self.inspect(key).await?).map_or_else(used_up, |_| error))
            }
            Err(error) => Err(error.with_effect(Effect::NotApplied)),
        }
    }

    /// Steps that were told to stop, or were killed, no longer keep the ticket, so it could end while its adopter waits
    /// for them.
    async fn keep_until_used_up(&self, ticket: &Ticket) {
        let mut pause = SHORT_WAIT;
        loop {
            self.clock().sleep(pause).await;
            pause = (pause * 2).min(Ticket::STEP_TTL / 6);
            let store = self.0.store.clone();
            let Ticket { key, parked } = ticket.clone();
            let keep = async move { store.prolong_at_least(&key, &parked, Ticket::STEP_TTL).await };
            if self.0.store.calls.call(keep).await.is_ok_and(|is_kept| !is_kept) {
                return;
            }
        }
    }

    /// This is the same lock for a client with the ticket's prefix and for one without. `key` is the ticket's key for
    /// this client.
    fn steps_of(&self, ticket: &Ticket, key: &str) -> Lock {
        let whole = ticket.key.as_str();
        let beginning = label::cut(whole, LockKey::MAX_BYTES - STEPS_ENDING.len());
        let mut lock = self.lock(format!("{}{STEPS_ENDING}", &beginning[whole.len() - key.len()..]));
        // The store must show the label of each call.
        lock.0.owner = crate::backend::random_id().max(1);
        lock
    }
}
