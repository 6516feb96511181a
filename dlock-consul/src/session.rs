//! [`ConsulSession`]: a Consul session and its queue entries.

use crate::txn::KeyValue;
use dlock_core::backend::session::QueueEntry;
use dlock_core::backend::{Cancel, locked};
use std::collections::HashMap;
use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// A Consul session, and the queue entries that this client has added.
pub struct ConsulSession {
    pub(crate) id: String,
    /// Fires when the session has ended.
    pub(crate) gone: Cancel,
    /// The latest index of the session's mark, or zero if the mark does not exist. The mark is a key that the client
    /// rewrites when it cancels an acquisition. The server then refuses late acquire requests, because they
    /// contain an older index (rule R3).
    pub(crate) mark_index: AtomicU64,
    /// Whether the client is checking that the watched entries still exist.
    pub(crate) is_checking: AtomicBool,
    /// The session's entries, keyed by name. Includes entries that in-flight requests may still add.
    entries: Mutex<HashMap<String, OwnEntry>>,
}

struct OwnEntry {
    entry: QueueEntry,
    /// How many requests to add this entry are still unanswered. The server may still execute them.
    unanswered: u32,
    /// Whether the server has confirmed the entry.
    is_confirmed: bool,
    /// Whether the entry may have come from another session, or gone to one.
    may_be_moved: bool,
    /// Whether the server has not confirmed the last move of the entry.
    is_moving: bool,
    /// Whether the session also holds this lock's `.lock` key, which `consul lock` uses.
    consul_lock: ConsulLockState,
    /// Fires when the entry is gone. `None` if the entry is not watched.
    gone: Option<Cancel>,
}

/// Whether a session holds the key that `consul lock` uses. Later states compare greater than earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ConsulLockState {
    #[default]
    Free,
    /// The client has sent a request to take the key.
    Requested,
    /// The session has taken the key. The value is the key's `ModifyIndex`, which changes if the session loses the key.
    Held(u64),
}

impl ConsulSession {
    pub(crate) fn new(id: String) -> Self {
        Self {
            id,
            gone: Cancel::new(),
            mark_index: AtomicU64::new(0),
            is_checking: AtomicBool::new(false),
            entries: Mutex::default(),
        }
    }

    /// Records that a request to add this entry is in flight.
    pub(crate) fn on_add(&self, entry: &QueueEntry) {
        let new = || OwnEntry {
            entry: entry.clone(),
            unanswered: 0,
            is_confirmed: false,
            may_be_moved: false,
            is_moving: false,
            consul_lock: ConsulLockState::Free,
            gone: None,
        };
        locked(&self.entries).entry(entry.name.clone()).or_insert_with(new).unanswered += 1;
    }

    /// Records the reply to a request to add this entry. `is_added` says whether the server has added the entry. If the
    /// entry was never added and no request in flight can add it, it is removed from the list.
    pub(crate) fn on_reply(&self, name: &str, is_added: bool) {
        let mut entries = locked(&self.entries);
        let Some(own) = entries.get_mut(name) else { return };
        own.unanswered = own.unanswered.saturating_sub(1);
        own.is_confirmed |= is_added;
        own.is_moving &= !is_added;
        if own.unanswered == 0 && !own.is_confirmed {
            entries.remove(name).and_then(|own| own.gone).iter().for_each(Cancel::fire);
        }
    }

    /// Records that a request in flight moves this entry to or from the session. Its watchers must ask the server from
    /// now on.
    pub(crate) fn on_move(&self, name: &str) {
        self.change(name, |own| {
            own.may_be_moved = true;
            own.is_moving = true;
            own.gone.take().iter().for_each(Cancel::fire);
        });
    }

    /// Whether another session may hold the entry. That includes an entry that this session has forgotten.
    pub(crate) fn may_be_moved(&self, name: &str) -> bool {
        self.change(name, |own| own.may_be_moved).unwrap_or(true)
    }

    /// Records the index at which the server created an entry.
    pub(crate) fn on_created(&self, entry: &QueueEntry) {
        self.change(&entry.name, |own| own.entry.revision = entry.revision);
    }

    /// Whether a key only has the name of one of the session's entries. After the entry was deleted, a late request can
    /// add such a key at the end of the queue.
    pub(crate) fn is_replacement(&self, key: &KeyValue) -> bool {
        let created = self.change(&key.key, |own| own.entry.revision).flatten();
        created.is_some_and(|created| created.cast_unsigned() != key.create_index)
    }

    /// Whether a request in flight may still add this entry.
    pub(crate) fn may_be_added(&self, name: &str) -> bool {
        self.change(name, |own| own.unanswered > 0).unwrap_or_default()
    }

    /// Removes a deleted entry from the list. The caller must make sure that no request in flight can add the entry
    /// again.
    pub(crate) fn forget(&self, name: &str) {
        let forgotten = locked(&self.entries).remove(name);
        if let Some(gone) = forgotten.and_then(|own| own.gone) {
            gone.fire();
        }
    }

    pub(crate) fn entries(&self) -> Vec<QueueEntry> {
        locked(&self.entries).values().map(|own| own.entry.clone()).collect()
    }

    /// Returns a signal that fires when the entry is gone. Returns `None` if the entry may belong to another session.
    /// If the signal has already fired, the caller must read the queue again.
    pub(crate) fn watch(&self, name: &str) -> Option<Cancel> {
        let watch = |own: &mut OwnEntry| {
            let gone = own.gone.take().unwrap_or_default();
            if !gone.is_fired() {
                own.gone = Some(gone.clone());
            }
            gone
        };
        self.change(name, |own| (!own.is_moving).then(|| watch(own)))?
    }

    /// The names of the watched entries, except those known to be deleted.
    pub(crate) fn watched(&self) -> Vec<String> {
        let is_watched = |own: &OwnEntry| own.gone.as_ref().is_some_and(|gone| !gone.is_fired());
        locked(&self.entries).iter().filter(|(_, own)| is_watched(own)).map(|(name, _)| name.clone()).collect()
    }

    /// Signals that an entry has been deleted on the server.
    pub(crate) fn report_missing(&self, name: &str) {
        self.change(name, |own| own.gone.iter().for_each(Cancel::fire));
    }

    /// Updates the state of the `.lock` key, unless a later state is already known. Returns the latest state, or
    /// `Free` if the entry was deleted.
    pub(crate) fn update_consul_lock(&self, name: &str, state: ConsulLockState) -> ConsulLockState {
        let update = |own: &mut OwnEntry| {
            own.consul_lock = own.consul_lock.max(state);
            own.consul_lock
        };
        self.change(name, update).unwrap_or_default()
    }

    /// Records that the `.lock` key used by `consul lock` has been deleted.
    pub(crate) fn on_consul_lock_deleted(&self, name: &str) {
        self.change(name, |own| own.consul_lock = ConsulLockState::Free);
    }

    pub(crate) fn consul_lock(&self, name: &str) -> ConsulLockState {
        self.change(name, |own| own.consul_lock).unwrap_or_default()
    }

    fn change<T>(&self, name: &str, change: impl FnOnce(&mut OwnEntry) -> T) -> Option<T> {
        locked(&self.entries).get_mut(name).map(change)
    }
}

impl fmt::Debug for ConsulSession {
    /// Shows the session's id in the same form as Consul's own tools.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dlock_core::{HolderId, Mode};

    #[test]
    fn list_contains_only_entries_that_may_exist() {
        let session = ConsulSession::new("s".to_owned());
        let entry = QueueEntry {
            name: "a".to_owned(),
            id: HolderId::random(),
            mode: Mode::Exclusive,
            revision: None,
            metadata: None,
        };
        session.on_add(&entry);
        session.on_reply("a", false);
        assert!(session.entries().is_empty(), "the server refused the entry");
        // The first request gets no reply, so the server may still add the entry.
        session.on_add(&entry);
        session.on_add(&entry);
        session.on_reply("a", false);
        assert_eq!(session.entries().len(), 1);
        session.on_reply("a", true);
        session.on_add(&entry);
        session.on_reply("a", false);
        assert_eq!(session.entries().len(), 1, "an earlier request has added the entry");
    }
}
