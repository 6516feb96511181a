//! [`AnySessionStore`]: a type-erased session store.

use async_trait::async_trait;
use dlock_core::backend::Request;
use dlock_core::backend::session::{Queue, QueueEntry, SessionStore};
use dlock_core::{Clock, LockKey, Result};
use futures_util::future::BoxFuture;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// A type-erased [`SessionStore`], for [`Harness::session_store`](crate::Harness::session_store).
#[derive(Clone)]
#[non_exhaustive]
pub struct AnySessionStore(pub(crate) Arc<dyn Sessions>);

impl AnySessionStore {
    /// Wraps a store.
    pub fn new(store: impl SessionStore) -> Self {
        Self(Arc::new(store))
    }
}

/// A store's own `Debug` may show a password.
impl fmt::Debug for AnySessionStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("AnySessionStore").field(&self.0.name()).finish()
    }
}

#[async_trait]
pub(crate) trait Sessions: Send + Sync {
    fn name(&self) -> &'static str;

    fn has_hand_over(&self) -> bool;

    /// Opens a session, which stays alive until it is ended or dropped.
    async fn open_session(self: Arc<Self>, ttl: Duration) -> Result<Arc<dyn Session>>;
}

/// The methods of [`SessionStore`] that the cases call directly.
#[async_trait]
pub(crate) trait Session: Send + Sync {
    async fn enqueue(&self, request: &Request) -> Result<(QueueEntry, Queue)>;

    async fn queue(&self, key: &LockKey) -> Result<Queue>;

    async fn watch_hand_over(
        &self,
        key: &LockKey,
        queue: &Queue,
        ahead: &QueueEntry,
        own: &QueueEntry,
    ) -> Result<(BoxFuture<'static, bool>, Queue)>;

    async fn delete(&self, entry: &QueueEntry) -> Result<bool>;

    async fn end(&self) -> Result<()>;
}

struct Open<S: SessionStore> {
    store: Arc<S>,
    session: S::Session,
}

#[async_trait]
impl<S: SessionStore> Sessions for S {
    fn name(&self) -> &'static str {
        S::NAME
    }

    fn has_hand_over(&self) -> bool {
        self.can_watch_hand_over()
    }

    async fn open_session(self: Arc<Self>, ttl: Duration) -> Result<Arc<dyn Session>> {
        let (session, ttl) = self.open(ttl).await?;
        let open = Arc::new(Open { store: self, session });
        let kept = Arc::downgrade(&open);
        tokio::spawn(async move {
            loop {
                Clock::system().sleep(ttl / 3).await;
                let Some(open) = kept.upgrade() else { return };
                // If the session ends, the case's next call fails.
                let _ = tokio::time::timeout(ttl / 3, open.store.keep_alive(&open.session)).await;
            }
        });
        Ok(open)
    }
}

#[async_trait]
impl<S: SessionStore> Session for Open<S> {
    async fn enqueue(&self, request: &Request) -> Result<(QueueEntry, Queue)> {
        self.store.enqueue(&self.session, request, false).await
    }

    async fn queue(&self, key: &LockKey) -> Result<Queue> {
        self.store.queue(&self.session, key).await
    }

    async fn watch_hand_over(
        &self,
        key: &LockKey,
        queue: &Queue,
        ahead: &QueueEntry,
        own: &QueueEntry,
    ) -> Result<(BoxFuture<'static, bool>, Queue)> {
        self.store.watch_hand_over(&self.session, key, queue, ahead, own).await
    }

    async fn delete(&self, entry: &QueueEntry) -> Result<bool> {
        self.store.delete(&self.session, entry).await
    }

    async fn end(&self) -> Result<()> {
        self.store.end(&self.session).await
    }
}
