//! [`Connections`]: a client's pool, for the bugs of waiters that keep a connection, and of renewals that queue.

use super::Flaw;
use dlock_core::{Clock, Error, ErrorKind, Moment, Result};
use std::sync::Arc;
use tokio::sync::{Semaphore, SemaphorePermit};

#[derive(Clone, Debug)]
pub(crate) struct Connections(Option<Arc<Semaphore>>);

impl Connections {
    pub(super) fn new(flaw: Option<Flaw>) -> Self {
        let count = match flaw {
            Some(Flaw::WaitsUseUpConnections) => 64,
            Some(Flaw::WaiterKeepsOneOfTenConnections) => 10,
            _ => return Self(None),
        };
        Self(Some(Arc::new(Semaphore::new(count))))
    }

    /// Creates the pool that only renewals use.
    pub(super) fn for_renewals(flaw: Option<Flaw>) -> Self {
        let count = match flaw {
            Some(Flaw::RenewalsOneAtATime) => 1,
            Some(Flaw::SlowRenewalsTwoAtATime) => 2,
            _ => return Self(None),
        };
        Self(Some(Arc::new(Semaphore::new(count))))
    }

    /// Returns `None` if the client has no limit.
    pub(crate) async fn take(&self, answer_by: Moment) -> Result<Option<SemaphorePermit<'_>>> {
        let Some(free) = &self.0 else { return Ok(None) };
        match Clock::system().timeout_at(answer_by, free.acquire()).await {
            Some(taken) => Ok(taken.ok()),
            None => Err(Error::new(ErrorKind::Unavailable, "no connection is free")),
        }
    }
}
