//! [`Deadlock`]: finds scopes that wait for each other in a cycle (rule S1).

use super::announcement::{Announcement, FOLDER, ScopeId};
use crate::client::scopes::Seen;
use crate::{Error, ErrorKind, HolderId, LockInfo, Locks, Mode, Moment, Result};
use futures_util::TryStreamExt;
use serde::Serialize;
use std::collections::{HashMap, HashSet, VecDeque};
use std::fmt;
use std::sync::Arc;

/// Scopes that wait for each other in a cycle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Deadlock {
    /// Each scope waits for a lock that the next one holds, and the last for a lock of the first. The first scope gets
    /// the error.
    pub waits: Vec<ScopeWait>,
}

/// One scope of a [`Deadlock`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ScopeWait {
    /// The id of the waiting scope, which the labels of its locks show.
    pub scope: String,
    /// The key of the lock that it waits for, without the client's prefix.
    pub key: String,
    /// The id of the holder in its way.
    pub holder: HolderId,
    /// The label of that holder.
    pub holder_label: String,
    #[serde(skip)]
    announcement: HolderId,
}

impl fmt::Display for Deadlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(first) = self.waits.first() else { return Ok(()) };
        write!(f, "scope {}", first.scope)?;
        for (index, wait) in self.waits.iter().enumerate() {
            let next = &self.waits[(index + 1) % self.waits.len()];
            let which = if index == 0 { "" } else { ", which" };
            write!(f, "{which} waits for {:?}, held by scope {} ({:?})", wait.key, next.scope, wait.holder_label)?;
        }
        Ok(())
    }
}

impl Deadlock {
    pub(super) fn error(&self) -> Error {
        Error::new(ErrorKind::Deadlock, format!("deadlock: {self}; release the locks of this scope, and start again"))
    }
}

impl Locks {
    /// Returns the cycles of [scopes](crate::Scope) with this client's prefix. A cycle usually ends within two seconds,
    /// because one of its scopes gets an error. It stays if the process of that scope is paused.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// The same errors as [`Locks::inspect`].
    pub async fn deadlocks(&self) -> Result<Vec<Deadlock>> {
        let announced: Vec<LockInfo> = self.list(FOLDER).try_collect().await?;
        let mut first_read = Search::new(self, self.clock().now());
        first_read.follows_plain_holders = true;
        first_read.read.extend(announced.iter().map(|info| (info.key.as_str().to_owned(), Seen::new(info.clone()))));
        let mut found = Vec::new();
        for wait in announced.iter().flat_map(|info| Announcement::read(&info.holders)) {
            found.extend(first_read.confirmed_cycle(&wait).await?);
        }
        found.sort_by(|one, other| one.waits[0].scope.cmp(&other.waits[0].scope));
        Ok(found)
    }
}

/// Reads each lock at most once, and shares its reads with the client's other searches.
pub(super) struct Search<'a> {
    locks: &'a Locks,
    /// Only reads that were sent from this moment on count.
    not_before: Moment,
    read: HashMap<String, Arc<Seen>>,
    /// Whether a holder outside any scope counts as [`ScopeId::under`] it. This costs a read for each such holder.
    pub(super) follows_plain_holders: bool,
}

impl<'a> Search<'a> {
    pub(super) fn new(locks: &'a Locks, not_before: Moment) -> Self {
        Self { locks, not_before, read: HashMap::new(), follows_plain_holders: false }
    }

    /// Returns a cycle in which the scope of `start` has the largest id. So each cycle has one scope that ends it.
    pub(super) async fn confirmed_cycle(&mut self, start: &Announcement) -> Result<Option<Deadlock>> {
        let Some(cycle) = self.cycle(start).await? else { return Ok(None) };
        // The reads happen one after the other. Ids are never reused, so all that both searches see has existed at one
        // moment.
        let again = Search { not_before: Moment::MAX, read: HashMap::new(), ..*self }.cycle(start).await?;
        Ok(again.filter(|again| *again == cycle))
    }

    /// The scopes that hold a lock, or that its holders wait for, directly or through others.
    pub(super) async fn scopes_behind(&mut self, key: &str) -> Result<HashSet<ScopeId>> {
        let mut scopes = HashSet::new();
        let mut keys = vec![key.to_owned()];
        while let Some(key) = keys.pop() {
            for (scope, _) in self.inspect(&key).await?.info.holders.iter().filter_map(ScopeId::of) {
                if scopes.insert(scope) {
                    keys.extend(self.waits_of(scope).await?.into_iter().map(|wait| wait.key));
                }
            }
        }
        Ok(scopes)
    }

    pub(super) async fn waits_of(&mut self, scope: ScopeId) -> Result<Vec<Announcement>> {
        let mut waits = Announcement::read(&self.inspect(&scope.key()).await?.info.holders);
        waits.retain(|wait| wait.scope == scope);
        Ok(waits)
    }

    async fn cycle(&mut self, start: &Announcement) -> Result<Option<Deadlock>> {
        let mut seen = HashSet::new();
        let mut paths = VecDeque::from([(Vec::new(), start.clone())]);
        while let Some((path, wait)) = paths.pop_front() {
            for (scope, step) in self.in_the_way(&wait).await? {
                let waits: Vec<_> = path.iter().cloned().chain([step]).collect();
                if scope == start.scope {
                    return Ok(Some(Deadlock { waits }));
                }
                if scope < start.scope && seen.insert(scope) {
                    paths.extend(self.waits_of(scope).await?.into_iter().map(|next| (waits.clone(), next)));
                }
            }
        }
        Ok(None)
    }

    /// The scopes that must release a lock before `wait` can end.
    async fn in_the_way(&mut self, wait: &Announcement) -> Result<Vec<(ScopeId, ScopeWait)>> {
        let info = &self.inspect(&wait.key).await?.info;
        // A reader waits for other readers only if a writer is at the front of the queue.
        let first_waiter = info.waiters.iter().flatten().next();
        let waits_for_readers =
            wait.mode == Mode::Exclusive || first_waiter.is_some_and(|first| first.mode == Some(Mode::Exclusive));
        let mut found = Vec::new();
        for holder in &info.holders {
            let plain =
                || ScopeId::under(&holder.id).zip(holder.label.as_deref()).filter(|_| self.follows_plain_holders);
            let Some((scope, label)) = ScopeId::of(holder).or_else(plain) else { continue };
            if scope == wait.scope {
                // The wait is over, and its announcement is about to end.
                return Ok(Vec::new());
            }
            if holder.mode == Some(Mode::Exclusive) || (holder.mode == Some(Mode::Shared) && waits_for_readers) {
                let step = ScopeWait {
                    scope: wait.scope.to_string(),
                    key: wait.key.clone(),
                    holder: holder.id.clone(),
                    holder_label: label.to_owned(),
                    announcement: wait.id.clone(),
                };
                found.push((scope, step));
            }
        }
        Ok(found)
    }

    pub(super) async fn inspect(&mut self, key: &str) -> Result<Arc<Seen>> {
        if !self.read.contains_key(key) {
            let client = &self.locks.0;
            let read = client.scopes.read(&client.store, client.key(key)?, self.not_before);
            let seen = client.store.calls.call(read).await?;
            self.read.insert(key.to_owned(), seen);
        }
        Ok(self.read[key].clone())
    }
}
