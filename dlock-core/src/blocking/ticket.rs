//! Tickets without an async runtime.

use super::{LockGuard, Locks, block_on};
use crate::{Error, LostCause, Result, Ticket};
use std::time::Duration;

impl LockGuard {
    /// Leaves the lock in the store for `time`, or until a client adopts it.
    ///
    /// # Errors
    /// The same errors as [`crate::LockGuard::into_ticket`].
    pub fn into_ticket(mut self, time: Duration) -> Result<Ticket> {
        let guard = self.guard.take().ok_or_else(|| Error::lost(LostCause::Released))?;
        block_on(self.held.runtime(), guard.into_ticket(time))
    }
}

impl Locks {
    /// Takes over the lock of a ticket.
    ///
    /// # Errors
    /// The same errors as [`crate::Locks::adopt`].
    pub fn adopt(&self, ticket: &Ticket) -> Result<LockGuard> {
        let locks = self.0.clone();
        let ticket = ticket.clone();
        block_on(self.0.runtime(), async move { locks.adopt(&ticket).await }).map(LockGuard::new)
    }

    /// Keeps the lock of a ticket for `time` from now.
    ///
    /// # Errors
    /// The same errors as [`crate::Locks::renew_ticket`].
    pub fn renew_ticket(&self, ticket: &Ticket, time: Duration) -> Result<()> {
        let locks = self.0.clone();
        let ticket = ticket.clone();
        block_on(self.0.runtime(), async move { locks.renew_ticket(&ticket, time).await })
    }
}
