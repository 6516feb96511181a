//! Steps that work under a ticket without using it up, as `dlock run TICKET` does (rule P6).
//!
//! Each step holds the shared lock `KEY/dlock-steps`. Whoever releases the ticket, or gives it less than [`Ticket::STEP_TTL`], first takes
//! that lock exclusively. A release waits for it with the label `release of TOKEN`, which tells the steps to stop.

use super::borrowed::Borrowed;
use super::{Ticket, key_for, used_up};
use crate::api::options::check_parking;
use crate::types::label;
use crate::{Effect, ErrorKind, HolderInfo, Lock, LockGuard, LockInfo, LockKey, Locks, Mode, Result, backoff};
use std::sync::Arc;
use std::time::Duration;

const ENDING: &str = "/dlock-steps";

impl Ticket {
    /// The longest TTL of a step. While steps run, every client keeps the ticket at least this long, so none cuts another's lease short.
    #[doc(hidden)]
    pub const STEP_TTL: Duration = Duration::from_secs(30);

    /// In a store with sessions, an adopter keeps the id, and only the token changes (rule P2).
    pub(super) fn holder_in(&self, lock: LockInfo) -> Option<HolderInfo> {
        lock.holders.into_iter().find(|holder| holder.id == self.parked.holder && holder.token == Some(self.token()))
    }

    pub(super) fn label_of_release(&self) -> String {
        format!("release of {}", self.token())
    }
}

impl Locks {
    /// Begins a step. Returns the guard of the ticket's lock, and the guard that tells others of the step. Keep the second one until the
    /// work has stopped, even if the first one is lost.
    ///
    /// The first guard has the ticket's token. It keeps the ticket alive, never shortens its time, and leaves it parked at the end. Steps
    /// don't exclude each other. While somebody releases the ticket, the call waits for at most `limit`.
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
        let ttl = store.settings.ttl.min(Ticket::STEP_TTL);
        let key = key_for(&self.0, ticket).await.map_err(in_context)?;
        let mut steps = self.steps_of(ticket, &key).shared().ttl(ttl);
        steps.0.wait_at_most = limit;
        let step = steps.acquire().await?;
        let borrow = async move {
            let lock = locks.lock(key).ttl(ttl).0.check()?;
            let asked = store.clock.now();
            let steps = step.key().clone();
            let step = step.into_claim();
            let lease = Borrowed::new(store.backend.clone(), own, steps, lock.ttl());
            let lease = lease.begin(step.deadline(), asked + store.settings.op_timeout).await?.ok_or_else(used_up)?;
            let guard = lock.guard_apart(Arc::new(lease), asked)?;
            store.check_open().map(|()| [guard, LockGuard::new(step)])
        };
        self.0.store.calls.call(borrow).spawn().await.map_err(in_context)
    }

    /// Tells the steps of a ticket to stop, waits for their end for at most `limit`, and frees the lock.
    ///
    /// # Cancel safety
    /// If the future is dropped, the steps may have stopped. The ticket stays valid, or is released in the background.
    ///
    /// # Errors
    /// The same errors as [`adopt`](Self::adopt), and [`TimedOut`](ErrorKind::TimedOut).
    #[doc(hidden)]
    pub async fn release_ticket(&self, ticket: &Ticket, limit: Option<Duration>) -> Result<()> {
        let in_context = |error| self.0.store.in_context(error, "release", &ticket.key);
        let key = key_for(&self.0, ticket).await.map_err(in_context)?;
        // The steps may be those of the next ticket.
        ticket.holder_in(self.inspect(&key).await?).ok_or_else(|| in_context(used_up()))?;
        let mut steps = self.steps_of(ticket, &key).label(ticket.label_of_release());
        steps.0.wait_at_most = limit;
        let alone = unless_forbidden(steps.acquire().await)?;
        let locks = self.clone();
        let ticket = ticket.clone();
        let release = async move {
            let guard = locks.adopt(&ticket).await.map_err(|error| error.with_operation("release"))?;
            guard.release().await.map_err(|error| error.with_effect(Effect::Unknown))?;
            drop(alone);
            Ok(())
        };
        self.0.store.calls.call(release).spawn().await
    }

    /// Like [`renew_ticket`](Self::renew_ticket), but returns the time that the ticket has got.
    ///
    /// # Cancel safety
    /// Cancel-safe: a call that has started is completed in the background.
    ///
    /// # Errors
    /// The same errors as [`renew_ticket`](Self::renew_ticket).
    #[doc(hidden)]
    pub async fn renew_ticket_beside_steps(&self, ticket: &Ticket, time: Duration) -> Result<Duration> {
        let locks = self.clone();
        let own = ticket.clone();
        let renew = async move {
            let store = locks.0.store.clone();
            let key = key_for(&locks.0, &own).await?;
            check_parking(&*store.backend, Mode::Exclusive, time)?;
            // A caller that stops polling must not keep the steps waiting.
            store.calls.call(locks.prolong_alone(own, key, time)).spawn().await
        };
        let store = &self.0.store;
        store.calls.call(renew).await.map_err(|error| store.in_context(error, "renew", &ticket.key))
    }

    async fn prolong_alone(self, ticket: Ticket, key: String, time: Duration) -> Result<Duration> {
        let _keeps_steps_out = self.0.store.before_close.token();
        let (time, alone) = self.allow_time(&ticket, &key, time).await?;
        let is_renewed = self.0.store.prolong(&ticket.key, &ticket.parked, time).await?;
        if let Some(alone) = alone {
            // The client repeats a failed release in the background.
            let _ = alone.release().await;
        }
        is_renewed.then_some(time).ok_or_else(used_up)
    }

    /// Returns the time that a renewal may set, and the guard that keeps steps from beginning until it has done so.
    async fn allow_time(&self, ticket: &Ticket, key: &str, time: Duration) -> Result<(Duration, Option<LockGuard>)> {
        if time >= Ticket::STEP_TTL {
            return Ok((time, None));
        }
        match unless_forbidden(self.steps_of(ticket, key).try_acquire().await) {
            Ok(Some(Some(alone))) => Ok((time, Some(alone))),
            Ok(None) if !self.has_steps(ticket, key).await? => Ok((time, None)),
            // A client that is closing takes no lock, but completes the renewal.
            Err(error) if error.kind() != ErrorKind::Closed => Err(error),
            _ => Ok((Ticket::STEP_TTL, None)),
        }
    }

    async fn has_steps(&self, ticket: &Ticket, key: &str) -> Result<bool> {
        // Unlike `inspect`, this works while the client is closing.
        let store = &self.0.store;
        let key = self.0.key(&self.steps_of(ticket, key).0.key)?;
        let steps = unless_forbidden(store.read("inspect", Some(&key), store.backend.inspect(&key)).await)?;
        Ok(steps.is_some_and(|steps| steps.holders.iter().any(|holder| holder.mode == Some(Mode::Shared))))
    }

    /// Waits until the steps of an adopted ticket have stopped. No step can begin or renew any more, so reading is enough.
    pub(super) async fn outlast_steps(&self, ticket: &Ticket, key: &str, adopted: &LockGuard) -> Result<()> {
        let all_expired = self.clock().now() + Ticket::STEP_TTL;
        let mut pauses = backoff();
        while self.has_steps(ticket, key).await.unwrap_or_else(|_| self.clock().now() < all_expired) {
            adopted.check()?;
            self.clock().sleep(pauses.next().unwrap_or_default()).await;
        }
        Ok(())
    }

    /// This is the same lock for a client with the ticket's prefix and for one without. `key` is the ticket's key for this client.
    fn steps_of(&self, ticket: &Ticket, key: &str) -> Lock {
        let whole = ticket.key.as_str();
        let beginning = label::cut(whole, LockKey::MAX_BYTES - ENDING.len());
        let mut lock = self.lock(format!("{}{ENDING}", &beginning[whole.len() - key.len()..]));
        // The store must show the label of each call.
        lock.0.owner = crate::backend::random_id().max(1);
        lock
    }
}

/// A user whose rights cover only the ticket's key can run no step, but must still be able to end the ticket.
fn unless_forbidden<T>(taken: Result<T>) -> Result<Option<T>> {
    match taken {
        Err(error) if error.kind() == ErrorKind::Unauthorized => Ok(None),
        taken => taken.map(Some).map_err(|error| error.with_effect(Effect::NotApplied)),
    }
}
