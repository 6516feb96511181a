//! [`Watcher`]: which entries a waiter watches, and what it learns from an event (rule Q2).

use super::open_session::OpenSession;
use super::{Queue, QueueEntry, SessionStore};
use crate::{Mode, Request, Result};

/// A request whose entry `own` must wait in this queue.
pub(super) struct Watcher<'a, S: SessionStore> {
    pub(super) session: &'a OpenSession<S>,
    pub(super) request: &'a Request,
    pub(super) own: &'a QueueEntry,
    pub(super) queue: &'a Queue,
}

pub(super) enum News {
    /// The store has proved that the waiter's entry has become the first.
    HandedOver,
    Queue(Queue),
}

impl<S: SessionStore> Watcher<'_, S> {
    /// Resolves when the waiter's standing may have changed.
    pub(super) async fn news(&self) -> Result<News> {
        let Self { session, own, queue, .. } = *self;
        let ahead = &queue.entries[..queue.position(own).unwrap_or_default()];
        if own.mode == Mode::Exclusive
            && session.store.can_watch_hand_over()
            && let Some((last, earlier)) = ahead.split_last()
        {
            return self.await_hand_over(earlier.last(), last).await;
        }
        let blocking = queue.blocking(own);
        match self.call(session.store.watch(&session.handle, self.request.key(), queue, blocking)).await? {
            (_, Some(latest)) if latest.blocking(own) != blocking => return Ok(News::Queue(latest)),
            (changed, _) => changed.await,
        }
        self.read().await.map(News::Queue)
    }

    /// `last` is the entry before the waiter's own. It usually gets the lock when `second_last` goes, so the waiter
    /// reads during its hold.
    async fn await_hand_over(&self, second_last: Option<&QueueEntry>, last: &QueueEntry) -> Result<News> {
        let Self { session, own, queue, .. } = *self;
        let key = self.request.key();
        if let Some(entry) = second_last {
            match self.call(session.store.watch(&session.handle, key, queue, std::slice::from_ref(entry))).await? {
                (_, Some(latest)) if !latest.entries.contains(entry) || latest.position(own).is_none() => {
                    return Ok(News::Queue(latest));
                }
                (changed, _) => changed.await,
            }
        }
        let (is_handed_over, latest) =
            self.call(session.store.watch_hand_over(&session.handle, key, queue, last, own)).await?;
        if latest.entries.first() != Some(last) || latest.position(own) != Some(1) {
            Ok(News::Queue(latest))
        } else if is_handed_over.await {
            Ok(News::HandedOver)
        } else {
            self.read().await.map(News::Queue)
        }
    }

    pub(super) async fn read(&self) -> Result<Queue> {
        self.call(self.session.store.queue(&self.session.handle, self.request.key())).await
    }

    async fn call<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        self.session.call(self.session.clock.now() + self.request.op_timeout(), request).await
    }
}
