//! Parks, prolongs and adopts locks, by moving their entries between sessions (rule P2).
//!
//! A parked entry has a session of its own, which nobody keeps alive. The entry keeps its revision, because later
//! waiters have larger ones. So each adoption takes the next of the tokens that belong to that revision.

use super::open_session::OpenSession;
use super::pool::SessionPool;
use super::queue::Moved;
use super::{EntryMetadata, QueueEntry, SessionStore};
use crate::backend::Parked;
use crate::{Effect, Error, ErrorKind, FencingToken, HolderId, LockKey, Mode, Moment, Request, Result, Ttl};
use std::fmt;
use std::time::UNIX_EPOCH;

/// How many tokens at the end of a revision's range are kept for adoptions.
pub(super) const ADOPTIONS: u64 = 256;

/// The arguments of [`SessionStore::move_entry`].
#[non_exhaustive]
pub struct EntryMove<'a, T> {
    /// The key of the lock.
    pub key: &'a LockKey,
    /// The entry as the client has read it.
    pub entry: &'a QueueEntry,
    /// The session that has the entry. `None` if the entry is parked: the store then also ends that entry's session,
    /// if it can.
    pub from: Option<&'a T>,
    /// The session that gets the entry.
    pub to: &'a T,
    /// The new value of the entry.
    pub value: Vec<u8>,
}

impl<T> fmt::Debug for EntryMove<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EntryMove").field("key", self.key).field("entry", self.entry).finish_non_exhaustive()
    }
}

impl<T> EntryMove<'_, T> {
    /// Whether the entry with this revision and this value is still the one that the client has read.
    pub fn applies_to(&self, revision: i64, value: &[u8]) -> bool {
        self.entry.revision == Some(revision) && EntryMetadata::read(value) == self.entry.metadata
    }
}

/// What the TTL of a request means for a parked lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NewTime {
    Exactly,
    AtLeast,
}

/// One call that moves an entry.
pub(super) struct Mover<'a, S: SessionStore> {
    pool: &'a SessionPool<S>,
    request: &'a Request,
    answer_by: Moment,
}

impl<'a, S: SessionStore> Mover<'a, S> {
    pub(super) fn new(pool: &'a SessionPool<S>, request: &'a Request) -> Self {
        Self { pool, request, answer_by: pool.clock.now() + request.op_timeout() }
    }

    /// Parks the entry `own` of a lease whose last token is `token`.
    pub(super) async fn park(
        &self,
        from: &S::Session,
        own: &QueueEntry,
        token: FencingToken,
    ) -> Result<Option<Parked>> {
        let parked = Parked::new(own.id.clone(), token);
        loop {
            let Some(entry) = self.find(from, &parked.holder).await? else { return Ok(None) };
            if self.has_moved(&entry) {
                return Ok(Some(parked));
            }
            if entry.revision != own.revision || entry.moved() != own.moved() {
                return Ok(None);
            }
            let metadata = EntryMetadata::new(self.request.label(), None);
            if self.move_to_new_session(&entry, Some(from), metadata, token, self.request.ttl()).await? {
                return Ok(Some(parked));
            }
        }
    }

    pub(super) async fn prolong(&self, parked: &Parked, new_time: NewTime) -> Result<bool> {
        let store = &self.pool.store;
        let capabilities = store.capabilities();
        let reader = match self.pool.any() {
            Some(session) => session,
            None => self.pool.get(Ttl::new(Ttl::DEFAULT.get().min(capabilities.ttl.max))?, 0, self.answer_by).await?,
        };
        loop {
            let entry = self.find(&reader.handle, &parked.holder).await?.filter(|entry| is_parked_as(entry, parked));
            let Some((entry, metadata)) = entry.and_then(|entry| Some((entry.clone(), entry.metadata?))) else {
                return Ok(false);
            };
            if self.has_moved(&entry) {
                return Ok(true);
            }
            let mut time = Some(self.request.ttl());
            if new_time == NewTime::AtLeast {
                // If another client changes the time after this read, it also changes the entry, and the move fails.
                let lock = self.call(store.inspect(Some(&reader.handle), self.request.key())).await?;
                time = parked.at_least(self.request.ttl(), lock, &capabilities)?;
            }
            let Some(time) = time else { return Ok(false) };
            if self.move_to_new_session(&entry, None, metadata, parked.token, time).await? {
                return Ok(true);
            }
        }
    }

    /// Returns the entry as it is after the adoption.
    pub(super) async fn adopt(&self, session: &OpenSession<S>, parked: &Parked) -> Result<Option<QueueEntry>> {
        let token = FencingToken(parked.token.0.saturating_add(1));
        let moved = Moved { by: self.request.holder(), token, parked: false, until: None };
        loop {
            let Some(entry) = self.find(&session.handle, &parked.holder).await? else { return Ok(None) };
            // After a lost reply, the entry may be in an earlier session of this client, so it is moved once more.
            if !is_parked_as(&entry, parked) && entry.moved() != Some(&moved) {
                return Ok(None);
            }
            if token > entry.first_token().last_of_revision() {
                let message = format!(
                    "this store hands a lock over at most {ADOPTIONS} times in a row; break the lock, or wait until \
                     the ticket ends"
                );
                return Err(Error::new(ErrorKind::Unsupported, message));
            }
            let metadata = EntryMetadata::new(self.request.label(), Some(moved.clone()));
            let from = (entry.moved() == Some(&moved)).then_some(&session.handle);
            let step = EntryMove {
                key: self.request.key(),
                entry: &entry,
                from,
                to: &session.handle,
                value: metadata.encode(),
            };
            if session.call(self.answer_by, self.pool.store.move_entry(&step)).await? {
                return Ok(Some(QueueEntry { metadata: Some(metadata), ..entry }));
            }
        }
    }

    /// Deletes the entry if this request has adopted it. Its name has the id of its first holder, so a withdrawal does
    /// not find it.
    pub(super) async fn undo_adoption(&self, session: &OpenSession<S>) -> Result<()> {
        let store = &self.pool.store;
        let queue = session.call(self.answer_by, store.queue(&session.handle, self.request.key())).await?;
        if let Some(own) =
            queue.entries.first().filter(|entry| entry.moved().is_some_and(|moved| moved.by == self.request.holder()))
        {
            session.call(self.answer_by, store.delete(&session.handle, own)).await?;
        }
        Ok(())
    }

    /// Whether an earlier call with this request has moved the entry.
    fn has_moved(&self, entry: &QueueEntry) -> bool {
        entry.moved().is_some_and(|last| last.by == self.request.holder())
    }

    /// Returns `false` if the entry has changed since it was read. The session is opened after that read, so its time
    /// begins after each earlier move (rule P6).
    async fn move_to_new_session(
        &self,
        entry: &QueueEntry,
        from: Option<&S::Session>,
        mut metadata: EntryMetadata,
        token: FencingToken,
        time: Ttl,
    ) -> Result<bool> {
        let store = &self.pool.store;
        let clock = &self.pool.clock;
        let job_ends = self.request.job_ends.map(|end| clock.wall() + end.since(clock.now()));
        let until = job_ends.and_then(|end| u64::try_from(end.duration_since(UNIX_EPOCH).ok()?.as_millis() + 1).ok());
        metadata.moved = Some(Moved { by: self.request.holder(), token, parked: true, until });
        let opened = self.call(store.open(time.get())).await;
        let (to, _) = opened.map_err(|error| error.with_effect(Effect::NotApplied))?;
        let step = EntryMove { key: self.request.key(), entry, from, to: &to, value: metadata.encode() };
        let is_moved = self.call(store.move_entry(&step)).await?;
        if !is_moved {
            // The unused session would otherwise stay until its TTL has expired.
            let _ = self.call(store.end(&to)).await;
        }
        Ok(is_moved)
    }

    async fn find(&self, session: &S::Session, id: &HolderId) -> Result<Option<QueueEntry>> {
        let queue = self.call(self.pool.store.queue(session, self.request.key())).await?;
        Ok(queue.entries.into_iter().next().filter(|entry| entry.id == *id && entry.mode == Mode::Exclusive))
    }

    async fn call<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        self.pool.clock.reply_by(self.answer_by, Effect::Unknown, request).await
    }
}

fn is_parked_as(entry: &QueueEntry, parked: &Parked) -> bool {
    entry.moved().is_some_and(|moved| moved.parked && moved.until.is_none() && moved.token == parked.token)
}
