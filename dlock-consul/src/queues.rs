//! [`Queues`]: reads and changes lock queues.

use crate::client::ConsulClient;
use crate::config::Settings;
use crate::consul_lock::{self, KeyHolder};
use crate::error::{Scope, from_reply, is_session_gone};
use crate::session::{ConsulLockState, ConsulSession};
use crate::txn::{KeyValue, Operation, Refusal};
use dlock_core::backend::Request;
use dlock_core::backend::session::{EntryMetadata, EntryNames, Queue, QueueEntry};
use dlock_core::{Effect, Error, ErrorKind, HolderId, LockKey, Mode, Result};
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Clones share the same connections.
#[derive(Clone, Debug)]
pub(crate) struct Queues {
    pub(crate) client: Arc<ConsulClient>,
    pub(crate) names: EntryNames,
    pub(crate) uses_consul_lock: bool,
}

/// A queue and the session id of each entry, in queue order.
pub(crate) struct QueueWithSessions {
    pub(crate) queue: Queue,
    pub(crate) sessions: Vec<String>,
}

/// The maximum number of operations per transaction in Consul 1.7.
pub(crate) const MOST_OPERATIONS: usize = 64;

impl Queues {
    pub(crate) fn new(settings: &Settings) -> Result<Self> {
        let client = Arc::new(ConsulClient::new(settings)?);
        Ok(Self { client, names: settings.names.clone(), uses_consul_lock: settings.uses_consul_lock })
    }

    /// Reads the queue of a lock. If the URL contains `consul_lock=true` and `session` owns the first queue entry, the
    /// client also tries to acquire the key `.lock`. This shows other programs that the lock is held.
    pub(crate) async fn read(&self, session: Option<&ConsulSession>, key: &LockKey) -> Result<QueueWithSessions> {
        let folder = self.names.folder(key);
        let (index, keys) = self.client.read_all(&folder).await?;
        self.to_queue(session, &folder, index, keys).await
    }

    /// Converts the keys in a lock's folder to a queue.
    ///
    /// If the URL contains `consul_lock=true` and `session` owns the first queue entry, this also tries to acquire the
    /// key `.lock`. If the session has already lost `.lock`, its queue entry is deleted.
    async fn to_queue(
        &self,
        session: Option<&ConsulSession>,
        folder: &str,
        mut index: u64,
        mut keys: Vec<KeyValue>,
    ) -> Result<QueueWithSessions> {
        loop {
            keys.sort_by_key(|key| key.create_index);
            let (mut entries, mut sessions): (Vec<_>, Vec<_>) =
                keys.iter().filter_map(|key| Some((read_entry(folder, key)?, key.session.clone()?))).unzip();
            if self.uses_consul_lock {
                let name = consul_lock::name(folder);
                let key = keys.iter().find(|key| key.key == name);
                let first = entries.first().zip(sessions.first().map(String::as_str));
                match consul_lock::find_holder(&self.client, session, folder, key, first).await? {
                    KeyHolder::FirstEntry => {}
                    KeyHolder::OtherProgram(other) => {
                        sessions.insert(0, key.and_then(|key| key.session.clone()).unwrap_or_default());
                        entries.insert(0, other);
                    }
                    changed => {
                        if let (KeyHolder::Lost, Some(session), Some(entry)) = (changed, session, entries.first()) {
                            self.delete_lost(session, &entry.name).await?;
                        }
                        (index, keys) = self.client.read_all(folder).await?;
                        continue;
                    }
                }
            }
            let queue = Queue { revision: i64::try_from(index).unwrap_or_default(), entries };
            return Ok(QueueWithSessions { queue, sessions });
        }
    }

    /// Appends an entry to the queue and reads the updated queue. An entry that the session has already added keeps its
    /// place.
    pub(crate) async fn add(&self, session: &ConsulSession, request: &Request) -> Result<(QueueEntry, Queue)> {
        let id = request.holder();
        let mode = request.mode();
        let folder = self.names.folder(request.key());
        let name = self.names.entry(request.key(), &id, mode);
        let mark_name = self.names.mark(&session.id);
        let metadata = EntryMetadata::write(request);
        let entry = QueueEntry { name, id, mode, revision: None, metadata: None };
        loop {
            let mark_index = session.mark_index.load(Ordering::Acquire);
            let operations = [
                // Add nothing if the mark has changed, because the client may have cancelled this acquisition.
                Operation::check_unmodified(&mark_name, mark_index),
                Operation::lock(&entry.name, &session.id, &metadata),
                Operation::read_all(&folder),
            ];
            session.on_add(&entry);
            let answer = self.client.txn(&operations).await;
            if answer.as_ref().map_or_else(|error| error.effect() == Effect::NotApplied, |_| true) {
                session.on_reply(&entry.name, matches!(answer, Ok(Ok(_))));
            }
            let refusals = match answer? {
                Ok(keys) => {
                    // Use only the keys that `read_all` returned. The first operation returns a key only if the mark
                    // exists.
                    let keys: Vec<_> = keys.into_iter().skip(usize::from(mark_index > 0) + 1).collect();
                    let own = keys.iter().find(|key| key.key == entry.name).and_then(|key| read_entry(&folder, key));
                    let own = own.ok_or_else(|| hidden_entry(&self.client.scope))?;
                    session.on_created(&own);
                    let found = self.to_queue(Some(session), &folder, 0, keys).await;
                    let mut queue = found.map_err(|error| error.with_effect(Effect::Unknown))?.queue;
                    // The reply contains no index for the whole queue. Watch from the entry's own index instead, so
                    // that no later change is missed.
                    queue.revision = own.revision.unwrap_or_default();
                    return Ok((own, queue));
                }
                Err(refusals) => refusals,
            };
            let Some(refusal) = refusals.iter().find(|refusal| refusal.op_index > 0) else {
                // The mark has changed because the client has cancelled another acquisition. This acquisition was not
                // cancelled, because this call is still running. So read the mark's new index, and try
                // again.
                self.read_mark(session).await?;
                continue;
            };
            if !refusal.what.contains("already held") {
                return Err(refused(session, refusal, &self.client.scope));
            }
            // The entry belongs to an earlier session of this client. Delete the entry, and try again.
            let old = self.read(None, request.key()).await?;
            if let Some(index) = old.queue.entries.iter().position(|old| old.name == entry.name) {
                self.break_entry(&old, index).await?;
            }
        }
    }

    /// Learns the present index of the session's mark.
    pub(crate) async fn read_mark(&self, session: &ConsulSession) -> Result<()> {
        let (_, present) = self.client.read_all(&self.names.mark(&session.id)).await?;
        session.mark_index.store(present.first().map_or(0, |mark| mark.modify_index), Ordering::Release);
        Ok(())
    }

    /// Deletes an entry if it is still blocked by other entries. Returns `false` if the entry remains in the queue.
    ///
    /// The check and the deletion happen in one transaction. Otherwise, two concurrent attempts could both fail even
    /// though the lock is free (rule Q4).
    pub(crate) async fn leave(&self, session: &ConsulSession, own: &QueueEntry, queue: &Queue) -> Result<bool> {
        // An exclusive entry can hold the lock only if it is first in the queue. So just check that the current first
        // entry still exists.
        //
        // A transaction can't check more than 63 permits. If a lock has more, two concurrent attempts may both fail.
        let blocking = if own.mode == Mode::Exclusive { &queue.entries[..1] } else { queue.blocking(own) };
        let blocking = blocking.iter().filter(|entry| !consul_lock::is_other_program(entry)).take(MOST_OPERATIONS - 1);
        let operations: Vec<_> =
            blocking.map(|entry| Operation::exists(&entry.name)).chain([Operation::delete(&own.name)]).collect();
        let has_left = self.client.txn(&operations).await?.is_ok();
        if has_left {
            self.forget(session, &own.name).await?;
        }
        Ok(has_left)
    }

    /// Deletes an entry of this session. Returns `false` if the entry was already gone or had lost the lock.
    pub(crate) async fn delete(&self, session: &ConsulSession, name: &str) -> Result<bool> {
        let ConsulLockState::Held(index) = session.consul_lock(name) else {
            let existed = self.delete_key(name, &session.id).await?.is_some_and(|key| !session.is_replacement(&key));
            self.forget(session, name).await?;
            return Ok(existed);
        };
        let key = consul_lock::name_for(name);
        let both = [
            Operation::check_held(name, &session.id),
            Operation::delete(name),
            Operation::check_unmodified(&key, index),
            Operation::delete(&key),
        ];
        let existed = self.client.txn(&both).await?.is_ok();
        if existed {
            session.on_consul_lock_deleted(name);
        } else {
            self.delete_key(name, &session.id).await?;
        }
        self.forget(session, name).await?;
        Ok(existed)
    }

    /// Call this after an entry was deleted. Cancels any request that may still add the entry, and removes the entry
    /// from the session's list.
    async fn forget(&self, session: &ConsulSession, name: &str) -> Result<()> {
        if session.may_be_added(name) {
            return self.withdraw(session, name).await;
        }
        self.clean_up(session, name).await
    }

    /// Cleans up after a deleted entry: deletes the `.lock` key if the session still holds it for that entry. Then
    /// removes the entry from the session's list.
    async fn clean_up(&self, session: &ConsulSession, name: &str) -> Result<()> {
        if session.consul_lock(name) != ConsulLockState::Free {
            consul_lock::give_back(&self.client, &session.id, name).await?;
        }
        session.forget(name);
        Ok(())
    }

    /// Deletes an entry of this session. If a request to add the entry arrives later, it has no effect (rule R3).
    pub(crate) async fn withdraw(&self, session: &ConsulSession, name: &str) -> Result<()> {
        let mark_name = self.names.mark(&session.id);
        // Consul changes the mark's index only if its value changes, so write a random value.
        let value = HolderId::random();
        let operations = [Operation::delete(name), Operation::lock(&mark_name, &session.id, value.as_str().as_bytes())];
        // A moved entry may belong to somebody else, so its deletion needs a condition, and a transaction of its own
        // (rule P2).
        let may_be_moved = session.may_be_moved(name);
        match self.client.txn(&operations[usize::from(may_be_moved)..]).await? {
            Ok(keys) => {
                session.mark_index.fetch_max(keys.first().map_or(0, |mark| mark.modify_index), Ordering::AcqRel)
            }
            Err(refusals) => {
                let scope = &self.client.scope;
                return Err(refusals
                    .first()
                    .map_or_else(|| hidden_entry(scope), |refusal| refused(session, refusal, scope)));
            }
        };
        if may_be_moved {
            self.delete_key(name, &session.id).await?;
        }
        self.clean_up(session, name).await
    }

    /// Deletes a key if the given session holds it, and returns the deleted key.
    async fn delete_key(&self, name: &str, session: &str) -> Result<Option<KeyValue>> {
        let deleted = self.client.txn(&[Operation::check_held(name, session), Operation::delete(name)]).await?;
        Ok(deleted.ok().and_then(|keys| keys.into_iter().next()))
    }

    /// Deletes an entry, no matter which client added it. Returns whether it existed.
    pub(crate) async fn break_entry(&self, found: &QueueWithSessions, index: usize) -> Result<bool> {
        let entry = &found.queue.entries[index];
        let session = &found.sessions[index];
        if consul_lock::is_other_program(entry) {
            return Ok(self.delete_key(&entry.name, session).await?.is_some());
        }
        // Rewrite the mark of the entry's session, so that a late request can't add the entry again (rule R3). With two
        // transactions, a request could read the new mark in between.
        let mark_name = self.names.mark(session);
        let value = HolderId::random();
        let operations = [
            Operation::check_held(&entry.name, session),
            Operation::delete(&entry.name),
            Operation::lock(&mark_name, session, value.as_str().as_bytes()),
        ];
        let existed = match self.client.txn(&operations).await {
            Ok(Ok(_)) => true,
            Err(error) if error.is_retryable() => return Err(error),
            // The session may have ended, or the caller may have permission to write the lock's keys but not the mark.
            _ => self.delete_key(&entry.name, session).await?.is_some(),
        };
        if self.uses_consul_lock {
            consul_lock::give_back(&self.client, session, &entry.name).await?;
        }
        Ok(existed)
    }

    /// Checks that the watched entries of a session still exist. A blocking query for each entry would need too many
    /// connections.
    pub(crate) async fn check_watched(&self, session: &ConsulSession) -> Result<()> {
        let mut watched = session.watched();
        if watched.len() > MOST_OPERATIONS && !self.uses_consul_lock {
            // Listing all key names in one request is cheaper than running many transactions.
            let all = self.names.entry_prefix("").unwrap_or_default();
            let present: HashSet<_> = self.client.names(&all).await?.into_iter().collect();
            watched.iter().filter(|name| !present.contains(*name)).for_each(|name| session.report_missing(name));
            // A name proves nothing if a late request may have added the key again.
            watched.retain(|name| present.contains(name) && session.may_be_added(name));
        }
        for entries in watched.chunks(MOST_OPERATIONS) {
            self.check_entries(session, entries.to_vec()).await?;
        }
        Ok(())
    }

    async fn check_entries(&self, session: &ConsulSession, mut entries: Vec<String>) -> Result<()> {
        while !entries.is_empty() {
            let consul_locks: Vec<_> = entries.iter().map(|name| consul_lock::name_for(name)).collect();
            let checks = entries.iter().zip(&consul_locks).map(|(name, consul_lock)| match session.consul_lock(name) {
                // The client holds the lock as long as it holds the `.lock` key, so check only that key.
                ConsulLockState::Held(index) => Operation::check_unmodified(consul_lock, index),
                _ => Operation::check_held(name, &session.id),
            });
            let checks: Vec<_> = checks.collect();
            let lost: Vec<_> = match self.client.txn(&checks).await? {
                Ok(keys) => {
                    keys.iter()
                        .filter(|key| session.is_replacement(key))
                        .for_each(|key| session.report_missing(&key.key));
                    return Ok(());
                }
                Err(refusals) => refusals.iter().filter_map(|refusal| entries.get(refusal.op_index).cloned()).collect(),
            };
            for name in &lost {
                self.delete_lost(session, name).await?;
            }
            // A refused transaction returns no keys, so check the others again.
            entries.retain(|name| !lost.is_empty() && !lost.contains(name));
        }
        Ok(())
    }

    /// Deletes the queue entry of a holder that has lost its lock, and notifies the holder.
    async fn delete_lost(&self, session: &ConsulSession, name: &str) -> Result<()> {
        if self.uses_consul_lock {
            self.delete_key(name, &session.id).await?;
        }
        session.report_missing(name);
        Ok(())
    }
}

/// Reads a queue entry from a key in a lock's folder. `None` if the key belongs to another program.
fn read_entry(folder: &str, key: &KeyValue) -> Option<QueueEntry> {
    let (id, mode) = EntryNames::read_entry(key.key.strip_prefix(folder)?)?;
    let name = key.key.clone();
    let revision = i64::try_from(key.create_index).ok();
    Some(QueueEntry { name, id, mode, revision, metadata: EntryMetadata::read(&key.value()) })
}

/// Creates the error for a refused operation. If the session has ended, also triggers its `gone` signal.
pub(crate) fn refused(session: &ConsulSession, refusal: &Refusal, scope: &Scope) -> Error {
    if is_session_gone(&refusal.what) {
        session.gone.fire();
    }
    from_reply(409, &refusal.what, scope)
}

fn hidden_entry(scope: &Scope) -> Error {
    let prefix = &scope.prefix;
    let message =
        format!("the ACL token can't read the keys under {prefix:?}, but only write them; add this permission");
    Error::new(ErrorKind::Unauthorized, message).with_effect(Effect::Unknown)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::ConsulStore;
    use dlock_core::backend::Standing;
    use dlock_core::backend::session::SessionStore;
    use dlock_fixtures::ConsulServer;
    use std::time::Duration;

    const FOLDER: &str = "dlock/a/";

    /// Opens a session with `consul_lock=true` in the URL.
    async fn open(server: &ConsulServer) -> (Queues, Arc<ConsulSession>) {
        let url = (server.url() + "&consul_lock=true").parse().unwrap();
        let store = ConsulStore::connect(&url).await.unwrap();
        let (session, _) = store.open(Duration::from_secs(30)).await.unwrap();
        (Queues::new(&Settings::read(&url).unwrap()).unwrap(), session)
    }

    fn request() -> Request {
        Request::new(LockKey::new("a").unwrap())
    }

    #[tokio::test]
    async fn task_with_an_outdated_queue_does_not_take_the_lock_from_another_task() {
        let server = ConsulServer::start();
        let (queues, session) = open(&server).await;
        let (holder, queue) = queues.add(&session, &request()).await.unwrap();
        assert_eq!(queue.standing_of(&holder), Some(Standing::Holds));
        // Another task read the queue before the session took the key `.lock`.
        let (index, mut outdated) = queues.client.read_all(FOLDER).await.unwrap();
        outdated.retain(|key| key.key != consul_lock::name(FOLDER));
        let found = queues.to_queue(Some(&session), FOLDER, index, outdated).await.unwrap();
        assert_eq!(found.queue.entries, std::slice::from_ref(&holder));
        let (next, queue) = queues.add(&session, &request()).await.unwrap();
        assert_eq!((queue.entries[0].name == holder.name, queue.entries[1].name == next.name), (true, true));
    }

    #[tokio::test]
    async fn repeated_release_keeps_the_lock_of_the_next_holder() {
        let server = ConsulServer::start();
        let (queues, session) = open(&server).await;
        let (first, _) = queues.add(&session, &request()).await.unwrap();
        // The server carries out the first release, but the client does not get the reply.
        server.api("DELETE", &format!("/v1/kv/{FOLDER}?recurse"), "");
        let (next, _) = queues.add(&session, &request()).await.unwrap();
        let keys = server.keys(FOLDER);
        assert_eq!(keys.len(), 2);
        assert!(!queues.delete(&session, &first.name).await.unwrap());
        assert_eq!(server.keys(FOLDER), keys);
        assert!(queues.delete(&session, &next.name).await.unwrap());
        assert!(server.keys(FOLDER).is_empty());
    }

    #[tokio::test]
    async fn entry_holds_the_lock_if_another_task_has_taken_the_key_for_it() {
        let server = ConsulServer::start();
        let (queues, session) = open(&server).await;
        let request = request();
        let id = session.id.clone();
        let name = queues.names.entry(request.key(), &request.holder(), request.mode());
        let entry = QueueEntry { name, id: request.holder(), mode: request.mode(), revision: None, metadata: None };
        // Both tasks read the queue before either takes the key.
        let other_task = ConsulSession::new(id);
        for task in [&session, &other_task] {
            task.on_add(&entry);
            task.on_reply(&entry.name, true);
        }
        assert!(queues.client.txn(&[Operation::lock(&entry.name, &session.id, b"")]).await.unwrap().is_ok());
        let (index, keys) = queues.client.read_all(FOLDER).await.unwrap();
        for task in [&other_task, &session] {
            let found = queues.to_queue(Some(task), FOLDER, index, keys.clone()).await.unwrap();
            assert_eq!(found.queue.entries.len(), 1, "the session itself holds the key");
        }
        assert!(queues.delete(&session, &entry.name).await.unwrap());
        assert!(server.keys(FOLDER).is_empty());
    }

    #[tokio::test]
    async fn entry_that_has_lost_the_key_never_gets_it_again() {
        let server = ConsulServer::start();
        let (queues, session) = open(&server).await;
        for is_noticed_by_a_waiter in [true, false] {
            let (holder, _) = queues.add(&session, &request()).await.unwrap();
            let gone = session.watch(&holder.name).unwrap();
            server.api("DELETE", &format!("/v1/kv/{FOLDER}.lock"), "");
            if is_noticed_by_a_waiter {
                queues.read(Some(&session), request().key()).await.unwrap();
            } else {
                queues.check_watched(&session).await.unwrap();
            }
            assert!(gone.is_fired() && server.keys(FOLDER).is_empty());
        }
    }
}
