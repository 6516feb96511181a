//! [`Server`]: sessions, queues and watches in memory.

use dlock_core::backend::session::{Queue, QueueEntry};
use dlock_core::{Clock, LockKey, Moment};
use std::collections::{HashMap, HashSet};
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// What one write has done to the watched entries: the name of each, and whether it was deleted or only moved.
pub(super) type Event = Vec<(String, bool)>;

#[derive(Debug, Default)]
pub(super) struct Server {
    /// Counts writes, sessions, watches and sent requests.
    revision: i64,
    /// The server has discarded its history before this revision.
    pub(super) compacted: i64,
    pub(super) sessions: HashMap<i64, Session>,
    queues: HashMap<LockKey, Vec<Stored>>,
    /// The server refuses a request for one of these entries if it was sent before that revision (rule R3).
    removed: HashMap<String, i64>,
    pub(super) watches: HashMap<i64, (Vec<String>, UnboundedSender<Event>)>,
    /// The watches that a client has dropped without telling the server.
    pub(super) end_at_next_event: HashSet<i64>,
}

#[derive(Debug)]
pub(super) struct Session {
    pub(super) client: i64,
    pub(super) ttl: Duration,
    pub(super) ends: Moment,
}

#[derive(Debug)]
pub(super) struct Stored {
    pub(super) session: i64,
    pub(super) entry: QueueEntry,
}

impl Server {
    pub(super) fn next_revision(&mut self) -> i64 {
        self.revision += 1;
        self.revision
    }

    pub(super) fn expire(&mut self) {
        let now = Clock::system().now();
        let ended: Vec<_> = self.sessions.extract_if(|_, session| session.ends <= now).map(|(id, _)| id).collect();
        if !ended.is_empty() {
            self.delete(None, |stored| ended.contains(&stored.session));
        }
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (&LockKey, &Stored)> {
        self.queues.iter().flat_map(|(key, queue)| queue.iter().map(move |stored| (key, stored)))
    }

    pub(super) fn stored(&self, key: &LockKey) -> &[Stored] {
        self.queues.get(key).map_or(&[], Vec::as_slice)
    }

    pub(super) fn queue(&self, key: &LockKey) -> Queue {
        let entries = self.stored(key).iter().map(|stored| stored.entry.clone());
        Queue { revision: self.revision, entries: entries.collect() }
    }

    /// Returns `None` for a request that was sent before the entry's removal.
    pub(super) fn add(&mut self, session: i64, key: &LockKey, entry: &QueueEntry, sent: i64) -> Option<QueueEntry> {
        if self.is_late(&entry.name, sent) {
            return None;
        }
        let entry = QueueEntry { revision: Some(self.next_revision()), ..entry.clone() };
        let queue = self.queues.entry(key.clone()).or_default();
        if let Some(known) = queue.iter().find(|stored| stored.entry.name == entry.name) {
            return Some(known.entry.clone());
        }
        queue.push(Stored { session, entry: entry.clone() });
        Some(entry)
    }

    fn is_late(&self, name: &str, sent: i64) -> bool {
        self.removed.get(name).is_some_and(|removed| sent < *removed)
    }

    pub(super) fn refuse_late_requests(&mut self, name: &str) {
        let revision = self.next_revision();
        self.removed.insert(name.to_owned(), revision);
    }

    /// Deletes entries of one lock, or of all locks. Returns whether there were any.
    pub(super) fn delete(&mut self, key: Option<&LockKey>, which: impl Fn(&Stored) -> bool) -> bool {
        let queues: Vec<_> = match key {
            Some(key) => self.queues.get_mut(key).into_iter().collect(),
            None => self.queues.values_mut().collect(),
        };
        let deleted = queues.into_iter().flat_map(|queue| queue.extract_if(.., |stored| which(stored)));
        let event: Event = deleted.map(|stored| (stored.entry.name, true)).collect();
        self.queues.retain(|_, queue| !queue.is_empty());
        event.iter().for_each(|(name, _)| self.refuse_late_requests(name));
        self.publish(&event);
        !event.is_empty()
    }

    /// Replaces `old` by `new` in the session `to`. Returns the entry's earlier session.
    pub(super) fn replace(&mut self, key: &LockKey, old: &QueueEntry, new: Stored, sent: i64) -> Option<i64> {
        if self.is_late(&format!("moves to {}", new.session), sent) {
            return None;
        }
        let stored = self.queues.get_mut(key)?.iter_mut().find(|stored| stored.entry == *old)?;
        let from = std::mem::replace(stored, new).session;
        self.refuse_late_requests(&old.name);
        self.publish(&vec![(old.name.clone(), false)]);
        Some(from)
    }

    fn publish(&mut self, event: &Event) {
        self.watches.retain(|id, (names, watcher)| {
            let watched: Event = event.iter().filter(|(name, _)| names.contains(name)).cloned().collect();
            if watched.is_empty() {
                return true;
            }
            let _ = watcher.send(watched);
            !self.end_at_next_event.remove(id)
        });
    }

    pub(super) fn watch(&mut self, names: Vec<String>) -> (i64, UnboundedReceiver<Event>) {
        let (sender, events) = unbounded_channel();
        let id = self.next_revision();
        self.watches.insert(id, (names, sender));
        (id, events)
    }
}
