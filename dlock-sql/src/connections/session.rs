//! [`Session`]: a connection that one caller keeps, because the server has state for it.

use super::idle::Borrowed;
use super::permits::Permit;
use super::{Connections, Statement};
use crate::dialect::Dialect;
use crate::statements::reply::Reply;
use dlock_core::backend::locked;
use dlock_core::{Clock, Moment};
use std::sync::{Arc, Weak};
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit};

/// A connection whose session has state. It is closed unless it is [given back](Self::give_back).
#[derive(Debug)]
pub(crate) struct Session<DB: Dialect> {
    connections: Arc<Connections<DB>>,
    borrowed: Option<Borrowed<DB>>,
    _permits: (Permit, OwnedSemaphorePermit),
}

/// `None` after the session has ended.
pub(super) type Slot<DB> = tokio::sync::Mutex<Option<Session<DB>>>;
type Taken<DB> = (OwnedMutexGuard<Option<Session<DB>>>, Session<DB>);
pub(crate) type SharedSession<DB> = Arc<Slot<DB>>;

impl<DB: Dialect> Session<DB> {
    pub(crate) async fn send(&mut self, query: Statement, answer_by: Moment) -> sqlx::Result<Reply> {
        self.connections.exchange(self.borrowed.as_mut().ok_or(sqlx::Error::PoolClosed)?, &query, answer_by).await
    }

    pub(crate) fn give_back(mut self) {
        self.borrowed.take().into_iter().for_each(|borrowed| self.connections.idle.keep(borrowed));
    }
}

impl<DB: Dialect> Drop for Session<DB> {
    fn drop(&mut self) {
        self.borrowed.take().into_iter().for_each(Borrowed::discard);
    }
}

impl<DB: Dialect> Connections<DB> {
    /// Takes a connection for the caller alone, together with the caller's `slot`. Returns `None` if all connections
    /// stay in use.
    pub(crate) async fn session(
        self: &Arc<Self>,
        slot: OwnedSemaphorePermit,
        answer_by: Moment,
    ) -> sqlx::Result<Option<Session<DB>>> {
        let clock = Clock::system();
        // Without the gate, the caller would overtake those who wait at it. The slots keep such callers few.
        let permit = clock.timeout_at(clock.now() + answer_by.since(clock.now()) / 8, self.permits.acquire(true)).await;
        let Some(permit) = permit.flatten() else { return Ok(None) };
        let this = self.clone();
        let borrow = async move {
            let (borrowed, probed) = if this.has_precondition() {
                Box::pin(this.send_outside_transactions(&Statement::probe(), answer_by, this.op_timeout)).await?
            } else {
                (this.borrow(answer_by).await?, Ok(Reply::default()))
            };
            let session = Session { connections: this, borrowed: Some(borrowed), _permits: (permit, slot) };
            probed.map(|_| Some(session))
        };
        self.runtime.spawn(borrow).await.unwrap_or(Err(sqlx::Error::PoolClosed))
    }

    /// Lets other statements use the session's connection while it is idle.
    pub(crate) fn share(&self, session: Session<DB>) -> SharedSession<DB> {
        let session = Arc::new(tokio::sync::Mutex::new(Some(session)));
        let mut shared = locked(&self.shared);
        shared.retain(|session| session.strong_count() > 0);
        shared.push(Arc::downgrade(&session));
        session
    }

    pub(super) fn borrow_shared(&self) -> Option<Taken<DB>> {
        let borrow = |session: &Weak<Slot<DB>>| {
            let mut shared = session.upgrade()?.try_lock_owned().ok()?;
            shared.take().map(|session| (shared, session))
        };
        locked(&self.shared).iter().filter(|_| self.idle.is_empty()).find_map(borrow)
    }
}
