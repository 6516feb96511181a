//! [`Permits`]: decides which statement gets the next connection. Renewals go first (rule K5).

use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// In a pool of at least this size, other statements leave one connection to the renewals, even if they all hang.
const RESERVE_FROM: usize = 4;

#[derive(Debug)]
pub(super) struct Permits {
    /// One for each connection of the pool.
    connections: Arc<Semaphore>,
    /// A statement that is not urgent needs one of these first. So a renewal never finds more of them in front of it.
    turns: Arc<Semaphore>,
}

#[derive(Debug)]
pub(super) struct Permit {
    _connection: OwnedSemaphorePermit,
    _turn: Option<OwnedSemaphorePermit>,
}

impl Permits {
    pub(super) fn new(connections: usize) -> Self {
        let turns = connections - usize::from(connections >= RESERVE_FROM);
        Self { connections: Arc::new(Semaphore::new(connections)), turns: Arc::new(Semaphore::new(turns)) }
    }

    /// The semaphores are never closed, so this always returns a permit.
    pub(super) async fn acquire(&self, is_urgent: bool) -> Option<Permit> {
        let turn = if is_urgent { None } else { self.turns.clone().acquire_owned().await.ok() };
        Some(Permit { _connection: self.connections.clone().acquire_owned().await.ok()?, _turn: turn })
    }

    pub(super) fn try_acquire(&self) -> Option<Permit> {
        Some(Permit { _connection: self.connections.clone().try_acquire_owned().ok()?, _turn: None })
    }
}
