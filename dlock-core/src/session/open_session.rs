//! [`OpenSession`]: an open session and the queue entries that it still needs.

use super::SessionStore;
use crate::backend::lease::slowest_reply;
use crate::types::mutex::locked;
use crate::{
    Clock, Deadline, Effect, Error, ErrorKind, HolderId, LockKey, LostCause, Moment, Request, Result, drift,
    valid_until,
};
use futures_util::FutureExt;
use futures_util::future::try_join_all;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A session with the store, which all locks with similar TTLs share.
pub(super) struct OpenSession<S: SessionStore> {
    pub(super) store: Arc<S>,
    pub(super) handle: S::Session,
    /// The TTL that the store granted.
    pub(super) ttl: Duration,
    /// The deadline of the session and all its leases, computed from the last successful keep-alive (rule V5).
    pub(super) deadline: Deadline,
    pub(super) clock: Clock,
    /// The time limit for requests that no caller is waiting for.
    pub(super) op_timeout: Duration,
    /// The entries that are still in use by calls or leases. All other entries are deleted (rule R5).
    needed: Mutex<Needed>,
}

/// An answered keep-alive that does not count yet.
#[derive(Clone, Copy)]
pub(super) struct Unconfirmed {
    /// The session's deadline after the confirmation.
    pub(super) until: Moment,
    /// The earliest time for the confirmation.
    pub(super) due: Moment,
}

/// The size of a session, in the units of [`EntryUsage::size`].
const FULL: usize = 1 << 24;

#[derive(Default)]
struct Needed {
    entries: HashMap<HolderId, EntryUsage>,
    /// The sum of the entries' sizes.
    size: usize,
}

struct EntryUsage {
    /// The entry's share of [`FULL`]. Zero if the store has no limit.
    size: usize,
    /// The number of [`EntryRef`]s for the entry.
    refs: usize,
    /// The entry is not deleted before this time, even if no call is using it.
    keep_until: Moment,
}

impl<S: SessionStore> OpenSession<S> {
    pub(super) async fn open(store: &Arc<S>, ttl: Duration, clock: &Clock, op_timeout: Duration) -> Result<Self> {
        let sent = clock.now();
        let (handle, ttl) = store.open(ttl).await?;
        Ok(Self {
            store: store.clone(),
            handle,
            ttl,
            deadline: Deadline::new(valid_until(sent, ttl)),
            clock: clock.clone(),
            op_timeout,
            needed: Mutex::default(),
        })
    }

    /// Whether the session's deadline has passed.
    pub(super) fn has_ended(&self) -> bool {
        self.clock.now() >= self.deadline.at()
    }

    /// Waits until `answer_by` for the reply to a request.
    pub(super) async fn call<T>(&self, answer_by: Moment, request: impl Future<Output = Result<T>>) -> Result<T> {
        let answer = self.clock.reply_by(answer_by, Effect::Unknown, request).await;
        if answer.is_err() && self.store.ended(&self.handle).now_or_never().is_some() {
            self.deadline.end(LostCause::SessionEnded);
        }
        answer
    }

    /// Sends a keep-alive, and extends the deadline, unless the keep-alive needs a [confirmation](Self::confirm).
    pub(super) async fn renew(&self, answer_by: Moment) -> Result<Option<Unconfirmed>> {
        let sent = self.clock.now();
        self.call(answer_by, self.store.keep_alive(&self.handle)).await?;
        let until = valid_until(sent, self.ttl);
        match self.store.confirmation_delay(&self.handle) {
            Some(delay) => Ok(Some(Unconfirmed { until, due: self.clock.now() + delay })),
            None => self.extend(until).map(|()| None),
        }
    }

    /// Waits until the confirmation is due, sends it, and extends the deadline (rule V6).
    pub(super) async fn confirm(&self, keep_alive: Unconfirmed, answer_by: Moment) -> Result<()> {
        self.clock.sleep_until(keep_alive.due).await;
        self.call(answer_by, self.store.confirm(&self.handle)).await?;
        self.extend(keep_alive.until)
    }

    fn extend(&self, until: Moment) -> Result<()> {
        if self.deadline.extend(self.clock.now(), until) {
            Ok(())
        } else {
            Err(Error::new(ErrorKind::Unavailable, "the session with the store has ended"))
        }
    }

    /// Waits for the next keep-alive if less than a third of the session's TTL is left (rule V5).
    ///
    /// This function sends no keep-alive itself. An extra one could delay the background task, because some backends
    /// send only one at a time.
    pub(super) async fn ensure_time_left(&self, answer_by: Moment) -> Result<()> {
        let has_time_left = async {
            loop {
                let at = self.deadline.at();
                let left = at.since(self.clock.now());
                if left.is_zero() || left >= self.ttl / 3 {
                    return !left.is_zero();
                }
                self.deadline.moved(at).await;
            }
        };
        match self.clock.timeout_at(answer_by, has_time_left).await {
            Some(true) => Ok(()),
            _ => Err(Error::new(ErrorKind::Unavailable, "the session with the store was not renewed in time")),
        }
    }

    /// Protects an entry from clean-up while a call needs it. Call this method before you send the request that adds
    /// the entry. Returns `None` if the entry is new, and the session has no room for it.
    pub(super) fn need_entry(self: &Arc<Self>, id: &HolderId, key: &LockKey) -> Option<EntryRef<S>> {
        let size = FULL / self.store.entries_per_session(key).max(1);
        let mut needed = locked(&self.needed);
        let is_repeated = needed.entries.contains_key(id);
        if !is_repeated {
            needed.size = Some(needed.size + size).filter(|sum| *sum <= FULL)?;
        }
        needed.entries.entry(id.clone()).or_insert(EntryUsage { size, refs: 0, keep_until: Moment::MIN }).refs += 1;
        Some(EntryRef { session: self.clone(), id: id.clone(), is_repeated, is_counted: AtomicBool::new(true) })
    }

    /// Whether a lease or a call needs the session.
    pub(super) fn is_in_use(&self) -> bool {
        locked(&self.needed).entries.values().any(|usage| usage.refs > 0)
    }

    /// Whether an earlier call may have added this entry.
    pub(super) fn may_have(&self, id: &HolderId) -> bool {
        locked(&self.needed).entries.contains_key(id)
    }

    pub(super) fn forget_entry(&self, id: &HolderId) {
        let mut needed = locked(&self.needed);
        needed.size -= needed.entries.remove(id).map_or(0, |usage| usage.size);
    }

    /// If the session has no entries, refuses all further ones. Returns whether it does.
    pub(super) fn close_if_empty(&self) -> bool {
        let mut needed = locked(&self.needed);
        let is_empty = needed.entries.is_empty();
        if is_empty {
            needed.size = FULL + 1;
        }
        is_empty
    }

    /// Deletes leftover entries, such as those whose delete request was lost (rule R5).
    pub(super) async fn delete_unneeded_entries(&self) -> Result<()> {
        // The client ends the session if the deletion keeps failing for a full TTL. That must not happen to a store
        // that is only slow.
        let answer_by = || self.clock.now() + slowest_reply(self.ttl, self.op_timeout);
        let mut entries = self.call(answer_by(), self.store.entries(&self.handle)).await?;
        // Each call registers its entry in `needed` before adding it to the store. Unregistered entries can therefore
        // be deleted.
        {
            let mut needed = locked(&self.needed);
            let now = self.clock.now();
            needed.entries.retain(|_, need| need.refs > 0 || need.keep_until > now);
            needed.size = needed.entries.values().map(|need| need.size).sum();
            entries.retain(|entry| !needed.entries.contains_key(&entry.id));
        }
        if !entries.is_empty() {
            tracing::debug!(count = entries.len(), "deleting entries that are no longer needed");
        }
        let deletes = entries.iter().map(|entry| self.call(answer_by(), self.store.delete(&self.handle, entry)));
        try_join_all(deletes).await.map(drop)
    }
}

/// Protects an entry from `delete_unneeded_entries` while this value exists.
pub(super) struct EntryRef<S: SessionStore> {
    pub(super) session: Arc<OpenSession<S>>,
    pub(super) id: HolderId,
    /// Whether an earlier call may have added the entry.
    pub(super) is_repeated: bool,
    is_counted: AtomicBool,
}

impl<S: SessionStore> EntryRef<S> {
    /// Sends the request that adds the entry.
    pub(super) async fn add<T>(&self, answer_by: Moment, request: impl Future<Output = Result<T>>) -> Result<T> {
        let added = self.session.call(answer_by, request).await;
        if added.as_ref().is_err_and(|error| error.effect() == Effect::NotApplied) && !self.is_repeated {
            self.forget();
        }
        added
    }

    /// Whether the caller has left before the entry was added, for example while the session was opened (rule T3).
    pub(super) fn is_unwanted(&self, request: &Request) -> bool {
        !self.is_repeated && request.cancel().is_fired()
    }

    /// Marks the entry as absent from the store.
    pub(super) fn forget(&self) {
        self.session.forget_entry(&self.id);
    }

    /// Keeps the entry after a failed call, so that `dlock-core` has time to repeat or cancel the call.
    pub(super) fn keep_for_retry(&self) {
        let session = &self.session;
        if let Some(need) = locked(&session.needed).entries.get_mut(&self.id) {
            need.keep_until = session.clock.now() + session.ttl + drift(session.ttl) + 2 * session.op_timeout;
        }
    }

    /// Ends the protection by this value. Unlike [`forget`](Self::forget), it leaves that of an adopter in the same
    /// session.
    pub(super) fn let_go(&self) {
        if self.is_counted.swap(false, Ordering::Relaxed)
            && let Some(need) = locked(&self.session.needed).entries.get_mut(&self.id)
        {
            need.refs = need.refs.saturating_sub(1);
        }
    }
}

impl<S: SessionStore> Drop for EntryRef<S> {
    fn drop(&mut self) {
        self.let_go();
    }
}
