//! [`SessionLease`]: a held lock.

use super::open_session::EntryRef;
use super::parking::{ADOPTIONS, Mover};
use super::pool::SessionPool;
use super::{Queue, QueueEntry, SessionStore};
use crate::backend::Parked;
use crate::{
    Deadline, Error, FencingToken, HolderId, Lease, LockKey, LostCause, Mode, Moment, Release, ReleaseState, Request,
    Result, backoff,
};
use async_trait::async_trait;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// A held lock. The lock is lost if its session ends or another client deletes its entry.
pub(super) struct SessionLease<S: SessionStore> {
    held: Arc<HeldEntry<S>>,
    /// Runs [`HeldEntry::watch`].
    watching: JoinHandle<()>,
}

struct HeldEntry<S: SessionStore> {
    entry: EntryRef<S>,
    own: QueueEntry,
    key: LockKey,
    deadline: Deadline,
    release: ReleaseState,
    /// Keeps the client's sessions alive.
    pool: Arc<SessionPool<S>>,
}

/// The delay before a new holder starts to watch its queue entry for deletion. Most locks are released sooner than
/// that.
const WATCH_AFTER: Duration = Duration::from_millis(100);

/// How long the client may spend finding out why an entry was deleted. Until the cause is known, the client treats the
/// lease as valid.
const ASK_WHY: Duration = Duration::from_millis(250);

impl<S: SessionStore> SessionLease<S> {
    pub(super) fn new(pool: Arc<SessionPool<S>>, entry: EntryRef<S>, own: QueueEntry, key: LockKey) -> Self {
        let deadline = Deadline::in_session(&entry.session.deadline);
        let runtime = pool.runtime.clone();
        let held = HeldEntry { entry, own, key, deadline, release: ReleaseState::default(), pool };
        let held = Arc::new(held);
        let watching = runtime.spawn(held.clone().watch());
        Self { held, watching }
    }
}

impl<S: SessionStore> Drop for SessionLease<S> {
    fn drop(&mut self) {
        self.watching.abort();
    }
}

impl<S: SessionStore> HeldEntry<S> {
    /// Ends the lease if another client deletes the lease's entry. Keep-alives do not detect such a deletion (rule V5).
    async fn watch(self: Arc<Self>) {
        let session = &self.entry.session;
        session.clock.sleep(WATCH_AFTER).await;
        tokio::select! {
            biased;
            _ = self.deadline.ended() => return,
            () = self.wait_until_gone() => {}
        }
        if self.release.is_held() {
            // The entry may be gone because its session has ended. In this case, the keep-alive fails, and `renew`
            // records the cause.
            let _ = session.renew(session.clock.now() + session.op_timeout.min(ASK_WHY)).await;
            self.deadline.mark_gone(session.clock.now());
        }
    }

    /// Resolves when the entry disappears or the holder starts to release the lock.
    async fn wait_until_gone(&self) {
        let Self { entry, own, key, .. } = self;
        let session = &entry.session;
        let queue = Queue { revision: own.revision.unwrap_or_default(), entries: vec![own.clone()] };
        let mut pauses = backoff();
        while self.release.is_held() {
            match self.watch_once(&queue).await {
                Ok(latest) if !latest.still_has(own) => return,
                Ok(_) => pauses = backoff(),
                Err(error) => {
                    tracing::debug!(key = %key, error = %error.chain(), "could not watch a held lock; trying again");
                    session.clock.sleep(pauses.next().unwrap_or_default()).await;
                }
            }
        }
    }

    /// Waits until the entry may be gone, and returns the lock's current queue. The argument `queue` contains only this
    /// lease's entry.
    async fn watch_once(&self, queue: &Queue) -> Result<Queue> {
        let session = &self.entry.session;
        let answer_by = || session.clock.now() + session.op_timeout;
        let watch = session.store.watch(&session.handle, &self.key, queue, &queue.entries);
        match session.call(answer_by(), watch).await? {
            (_, Some(latest)) if !latest.still_has(&self.own) => return Ok(latest),
            (changed, _) => changed.await,
        }
        if !self.release.is_held() {
            // This client has deleted the entry itself.
            return Ok(Queue::default());
        }
        session.call(answer_by(), session.store.queue(&session.handle, &self.key)).await
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<S: SessionStore> Lease for SessionLease<S> {
    fn holder(&self) -> HolderId {
        self.held.own.id.clone()
    }

    fn token(&self) -> FencingToken {
        self.held.own.token()
    }

    fn last_token(&self) -> FencingToken {
        match self.held.own.moved() {
            Some(moved) => moved.token,
            None if self.held.pool.store.can_move_entries() => {
                FencingToken(self.token().last_of_revision().0 - ADOPTIONS)
            }
            None => self.token().last_of_revision(),
        }
    }

    /// Entries get the lock in the order of their revisions. A shared lease's token is therefore larger than those of
    /// earlier exclusive leases.
    fn fence_floor(&self) -> Option<FencingToken> {
        let own = self.token();
        Some(if self.held.own.mode == Mode::Exclusive { own } else { FencingToken(own.0.saturating_sub(1)) })
    }

    fn ttl(&self) -> Duration {
        self.held.entry.session.ttl
    }

    fn deadline(&self) -> &Deadline {
        &self.held.deadline
    }

    async fn renew(&self, answer_by: Moment) -> Result<()> {
        let HeldEntry { entry, own, key, deadline, release, .. } = &*self.held;
        let session = &entry.session;
        let renewed = async {
            // If the caller has too little time for the confirmation, the session's own keep-alives extend the lease.
            if let Some(keep_alive) = session.renew(answer_by).await?
                && keep_alive.due.since(session.clock.now()) < answer_by.since(keep_alive.due)
            {
                session.confirm(keep_alive, answer_by).await?;
            }
            session.call(answer_by, session.store.queue(&session.handle, key)).await
        };
        let queue = if release.is_held() { renewed.await.map(Some) } else { Ok(None) };
        let now = session.clock.now();
        match queue {
            _ if !release.is_held() => return Err(Error::lost(LostCause::Released)),
            Err(error) if now < deadline.at() => return Err(error),
            Ok(Some(queue)) if !queue.still_has(own) => deadline.mark_gone(now),
            _ => {}
        }
        if now < deadline.at() { Ok(()) } else { Err(deadline.error()) }
    }

    async fn release(&self, answer_by: Moment) -> Result<Release> {
        let HeldEntry { entry, own, deadline, release, .. } = &*self.held;
        let session = &entry.session;
        let delete = async {
            let deleted = session.call(answer_by, session.store.delete(&session.handle, own)).await;
            // If the deletion has failed, the clean-up repeats it, although the program may keep a handle of this lease
            // for ever (rule R5). A clean-up that came first would make the lease look broken.
            entry.forget();
            match deleted {
                // The store deletes the entries of an ended session.
                Err(_) if session.has_ended() => Ok(false),
                deleted => deleted,
            }
        };
        release.release(deadline, &session.clock, delete).await
    }

    async fn park(&self, request: &Request) -> Result<Option<Parked>> {
        let HeldEntry { entry, own, deadline, release, pool, .. } = &*self.held;
        // A clean-up that has already listed the entry must not delete it after this client has adopted it again.
        entry.keep_for_retry();
        let parked = Mover::new(pool, request).park(&entry.session.handle, own, self.last_token()).await?;
        if parked.is_some() {
            // The program may keep a handle of this lease for ever, and a failed adoption may bring the entry back
            // (rule R5).
            entry.let_go();
            // From now on, a release of this lease sends nothing.
            release.release(deadline, &pool.clock, async { Ok(true) }).await?;
        }
        Ok(parked)
    }
}

impl<S: SessionStore> fmt::Debug for SessionLease<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let HeldEntry { own, key, deadline, .. } = &*self.held;
        f.debug_struct("SessionLease")
            .field("key", key)
            .field("entry", own)
            .field("deadline", deadline)
            .finish_non_exhaustive()
    }
}
