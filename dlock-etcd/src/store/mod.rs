//! [`EtcdStore`]: stores lock queues and sessions in etcd.

mod entries;
mod keep_alive;
mod queues;

use crate::batches::Batches;
use crate::config::Settings;
use crate::connect::driver;
use crate::connection::Connection;
use crate::error::{from_etcd, is_from_server, is_full, is_lease_gone};
use crate::notes::Notes;
use crate::requests::{Requests, revision};
use crate::session::EtcdSession;
use crate::watches::Watches;
use async_trait::async_trait;
use dlock_core::__private::is_labels_only;
use dlock_core::backend::session::{
    EntryMove, EntryNames, Queue, QueueEntry, SessionBackend, SessionStore, TryEnqueue,
};
use dlock_core::backend::{
    Cancel, Capabilities, InspectFields, Lifetime, NoteStore, Request, TokenSurvives, TtlRange, Wake, retry_connect,
};
use dlock_core::{Clock, HolderId, LockInfo, LockKey, Result, StoreUrl, Ttl};
use etcd_client::{
    Client, Compare, CompareOp, Error as EtcdError, GetOptions, KeyValue, PutOptions, ResponseHeader, Txn, TxnOp,
    TxnOpResponse,
};
use futures_core::future::BoxFuture;
use futures_util::FutureExt;
use futures_util::future::select;
use std::fmt;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

/// Locks in etcd. Clones share the same connection and sessions.
pub type EtcdBackend = SessionBackend<EtcdStore>;

/// Stores lock queues and sessions in etcd.
///
/// A session is what etcd calls a lease. Its shortest TTL is 1.5 election timeouts, rounded up. After a restart, each
/// TTL starts over. If someone deletes a holder's key, the holder notices within about 250 ms.
///
/// # Format
///
/// Each lock has a folder, in whose name `/`, `%`, spaces, a leading dot and non-ASCII characters are percent-encoded.
/// Each holder and waiter has one key there. Its `create_revision` determines the place in the queue and the token. Its
/// value has a label and a time for display. The key of a finished job or a ticket has a session of its own, and its
/// value then also has the token and the end of a job, in the field `moved`.
///
/// ```text
/// dlock/invoices%2F42/x-0f9d…    exclusive
/// dlock/catalogue/s-77b1…        shared
/// dlock/smtp/p5-c09e…            one of five permits
/// dlock/.withdrawn/694d…         one per session, rewritten to cancel a request
/// ```
///
/// Job histories and the state of moves are stored permanently: the entry `a/b` is the key `dlock/a%2Fb%note/text`,
/// without a lease.
pub struct EtcdStore {
    requests: Requests,
    batches: Batches,
    watches: Watches,
    names: EntryNames,
    notes: Notes,
}

// The trait objects for TLS hide that a caller's panic leaves the connection usable.
impl std::panic::UnwindSafe for EtcdStore {}
impl std::panic::RefUnwindSafe for EtcdStore {}

/// Ten years. etcd grants leases of up to 285 years.
const LONGEST_PARKING: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

impl EtcdStore {
    async fn connect_once(settings: &Settings) -> Result<Self> {
        let Settings { members, names, op_timeout } = settings;
        let connection = Connection::open(members.clone(), *op_timeout).await?;
        let requests = Requests { connection, op_timeout: *op_timeout };
        let watches = Watches::new(requests.clone());
        let notes = Notes { requests: requests.clone(), names: names.clone() };
        let store = Self { batches: Batches::new(requests.clone()), requests, watches, names: names.clone(), notes };
        // With several hosts, the connection has already sent this read.
        if store.requests.connection.hosts() == 1 {
            store.requests.probe().await?;
        }
        Ok(store)
    }
}

#[async_trait]
impl SessionStore for EtcdStore {
    type Session = EtcdSession;

    const NAME: &'static str = "etcd";

    const CAPABILITIES: Capabilities = Capabilities {
        shared: true,
        permits: true,
        fifo: true,
        wake: Wake::Event,
        ttl: TtlRange { min: Duration::from_secs(1), step: Duration::from_secs(1), max: Ttl::MAX_DURATION },
        lifetime: Lifetime::Session,
        // The server checks for expired leases twice a second.
        lateness: Duration::from_secs(1),
        token_survives: TokenSurvives { restart: true, data_loss: false },
        leases_survive_restart: true,
        fence_floor: true,
        shows: InspectFields { label: true, remaining: true, since: true, waiters: true },
        ..Capabilities::BASE
    };

    async fn connect(url: &StoreUrl) -> Result<Self> {
        let settings = Settings::read(&driver().translate(url)?)?;
        let clock = Clock::system();
        let answer_by = clock.now() + settings.op_timeout;
        retry_connect(&clock, answer_by, is_from_server, || Self::connect_once(&settings)).await
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(&self.notes)
    }

    async fn diagnose(&self) -> Result<dlock_core::Diagnosis> {
        Box::pin(crate::diagnosis::diagnose(self, &self.requests)).await
    }

    async fn open(&self, ttl: Duration) -> Result<(EtcdSession, Duration)> {
        let wanted = i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX);
        let grant = |mut client: Client| async move { client.lease_grant(wanted, None).await };
        let granted = self.requests.answer(grant).await.map_err(from_etcd)?;
        let ttl = seconds(granted.ttl()).unwrap_or_default();
        let gone = Cancel::new();
        let stream = tokio::sync::Mutex::default();
        let mark = AtomicI64::new(0);
        let stream_used = Clock::system().now().into();
        let listed = tokio::sync::watch::Sender::default();
        let has_user = self.requests.connection.current().user.is_some();
        let term = granted.header().map_or(0, ResponseHeader::raft_term).into();
        Ok((EtcdSession { lease: granted.id(), ttl, has_user, gone, stream, stream_used, term, mark, listed }, ttl))
    }

    async fn keep_alive(&self, session: &EtcdSession) -> Result<()> {
        self.renew_at_leader(session).await
    }

    async fn ended(&self, session: &EtcdSession) {
        session.gone.fired().await;
    }

    async fn end(&self, session: &EtcdSession) -> Result<()> {
        match self.requests.answer(|client| revoke(client, session.lease)).await {
            Err(error) if !is_lease_gone(&error) => Err(from_etcd(error)),
            _ => Ok(()),
        }
    }

    async fn entries(&self, session: &EtcdSession) -> Result<Vec<QueueEntry>> {
        let Some(answer) = self.time_to_live(session.lease, true).await? else { return Ok(Vec::new()) };
        let keys = answer.keys();
        session.listed.send_replace(keys.iter().cloned().collect());
        let mark = self.names.mark(&session.name());
        Ok(keys.iter().filter(|key| key.as_slice() != mark.as_bytes()).map(|key| self.entry(key)).collect())
    }

    async fn enqueue(&self, session: &EtcdSession, request: &Request, _: bool) -> Result<(QueueEntry, Queue)> {
        loop {
            let mark = session.mark.load(Ordering::Acquire);
            if let Some((Some(own), found)) = self.put(session, request, mark, None).await? {
                return Ok((own, found.queue));
            }
        }
    }

    async fn try_enqueue(&self, session: &EtcdSession, request: &Request, _: bool) -> Result<TryEnqueue> {
        self.try_put(session, request).await
    }

    async fn queue(&self, _: &EtcdSession, key: &LockKey) -> Result<Queue> {
        Ok(self.read(key).await?.queue)
    }

    async fn watch(
        &self,
        session: &EtcdSession,
        key: &LockKey,
        queue: &Queue,
        entries: &[QueueEntry],
    ) -> Result<(BoxFuture<'static, ()>, Option<Queue>)> {
        let names: Vec<_> = entries.iter().map(|entry| entry.name.clone()).collect();
        // If the caller holds the lock, `queue` contains only the watched entry.
        let is_holder = queue.entries.len() == entries.len();
        let missed = match entries {
            [own] if is_holder => session.unlisted(own.name.clone()).boxed(),
            // The server may report a deletion 100 ms late. That would slow down a hand-over, so waiters also poll.
            _ => self.watches.poll_early(&names, Clock::system()).boxed(),
        };
        let (began, changed) = self.watches.watch(names).await?;
        // An entry may have gone before the watch began. A lower revision comes from a restored store, but also from a
        // member that lags, so only a read tells.
        let must_read = match entries {
            // A holder always reads its key, because a restored store repeats revisions (rule V5).
            [own] if is_holder => !self.is_unchanged(own).await?,
            _ => is_holder || began != queue.revision,
        };
        let latest = if must_read { Some(self.read(key).await?.queue) } else { None };
        Ok((select(changed, missed).map(drop).boxed(), latest))
    }

    fn can_watch_hand_over(&self) -> bool {
        !self.requests.connection.is_proxied.load(Ordering::Relaxed)
    }

    async fn watch_hand_over(
        &self,
        _: &EtcdSession,
        key: &LockKey,
        queue: &Queue,
        ahead: &QueueEntry,
        own: &QueueEntry,
    ) -> Result<(BoxFuture<'static, bool>, Queue)> {
        let names = vec![ahead.name.clone(), own.name.clone()];
        let poll = self.watches.poll_early(&names, Clock::system());
        let (began, deleted) = self.watches.watch(names).await?;
        // Only the first watch shows whether the host is a proxy, which merges the watches of its clients.
        let is_member = self.can_watch_hand_over();
        let latest = if began == queue.revision { queue.clone() } else { self.read(key).await?.queue };
        let read_at = latest.revision;
        let is_handed_over = async move {
            tokio::select! {
                biased;
                // A member that lags may report the deletion of an earlier entry with the same name.
                deleted = deleted => is_member && deleted.is_some_and(|revision| revision > read_at),
                () = poll => false,
            }
        };
        Ok((is_handed_over.boxed(), latest))
    }

    async fn delete(&self, session: &EtcdSession, entry: &QueueEntry) -> Result<bool> {
        self.delete_own(session, entry).await
    }

    async fn withdraw(&self, session: &EtcdSession, request: &Request) -> Result<()> {
        let entry = self.names.entry(request.key(), &request.holder(), request.mode());
        let mark = self.put_mark(session.lease);
        // Only a move writes an entry twice, and a moved entry belongs to somebody else (rule P2).
        let is_unmoved = Compare::version(entry.as_str(), CompareOp::Less, 2);
        let txn = Txn::new().when([is_unmoved]);
        let delete = TxnOp::delete(entry, None);
        match self.requests.txn(txn.clone().and_then([delete.clone(), mark.clone()]).or_else([mark])).await {
            // A full database takes no mark, but it refuses late requests too.
            Err(error) if is_full(&error) => drop(session.check(self.requests.txn(txn.and_then([delete])).await)?),
            answer => session.mark.store(revision(session.check(answer)?.header()), Ordering::Release),
        }
        Ok(())
    }

    async fn inspect(&self, _: Option<&EtcdSession>, key: &LockKey) -> Result<LockInfo> {
        let found = self.read(key).await?;
        if is_labels_only() {
            return Ok(found.queue.info(key));
        }
        Ok(self.describe(key, &found, Clock::system().now() + self.requests.op_timeout / 4).await)
    }

    /// A server may allow fewer operations in a transaction, and the user may lack the permission for one lock.
    async fn inspect_page(&self, _: Option<&EtcdSession>, keys: &[LockKey]) -> Vec<LockInfo> {
        self.describe_page(keys).await.unwrap_or_default()
    }

    async fn keys(&self, _: Option<&EtcdSession>, prefix: &str) -> Result<Vec<LockKey>> {
        let Some(entry_prefix) = self.names.entry_prefix(prefix) else { return Ok(Vec::new()) };
        let (_, kvs) = self.requests.get(entry_prefix, GetOptions::new().with_prefix().with_keys_only()).await?;
        let keys = kvs.iter().filter_map(|kv| Some(self.names.read(std::str::from_utf8(kv.key()).ok()?)?.0));
        Ok(keys.collect())
    }

    async fn break_lock(&self, _: Option<&EtcdSession>, key: &LockKey, holder: &HolderId) -> Result<bool> {
        let found = self.read(key).await?;
        let mut entries = found.queue.entries.iter().zip(&found.leases);
        let Some((entry, &lease)) = entries.find(|(entry, _)| entry.id == *holder) else { return Ok(false) };
        if entry.metadata.is_some() && lease != 0 {
            // Rewrite the marker key of the entry's session, so that a late request can't add the entry again (rule
            // R3). With two transactions, a request could read the new mark in between.
            match self.delete_and(entry, Some(self.put_mark(lease))).await {
                Ok(existed) => return Ok(existed),
                // If the session has ended or the database is full, the server also refuses the late request.
                Err(error) if !is_lease_gone(&error) && !is_full(&error) => {
                    // Ignore permanent errors, so that a user without permission to write the marker key can still
                    // break the lock.
                    let error = from_etcd(error);
                    if error.is_retryable() {
                        return Err(error);
                    }
                }
                Err(_) => {}
            }
        }
        self.delete_entry(entry).await
    }

    fn can_move_entries(&self) -> bool {
        true
    }

    fn longest_parking(&self) -> Duration {
        LONGEST_PARKING
    }

    async fn move_entry(&self, step: &EntryMove<'_, EtcdSession>) -> Result<bool> {
        let name = step.entry.name.as_str();
        let (_, found) = self.requests.get(name.to_owned(), GetOptions::new()).await?;
        let Some(old) = found.first().filter(|kv| step.applies_to(kv.create_revision(), kv.value())) else {
            return Ok(false);
        };
        let put = TxnOp::put(name, step.value.clone(), Some(PutOptions::new().with_lease(step.to.lease)));
        let mark = step.from.map(|_| self.put_mark(old.lease()));
        let is_unchanged = Compare::mod_revision(name, CompareOp::Equal, old.mod_revision());
        // Move nothing if the client has given the adoption up in the meantime (rule R3).
        let own_mark = self.names.mark(&step.to.name());
        let is_wanted =
            Compare::mod_revision(own_mark.as_str(), CompareOp::Equal, step.to.mark.load(Ordering::Acquire));
        let operations: Vec<_> = [put].into_iter().chain(mark).collect();
        let txn = Txn::new().when([is_unchanged, is_wanted]).and_then(operations).or_else([TxnOp::get(own_mark, None)]);
        let response = step.to.check(self.requests.txn(txn).await)?;
        if let Some(TxnOpResponse::Get(present)) = response.op_responses().pop() {
            step.to.mark.store(present.kvs().first().map_or(0, KeyValue::mod_revision), Ordering::Release);
        }
        let is_moved = response.succeeded();
        if is_moved && step.from.is_none() {
            // If this fails, the empty session stays until its TTL has expired.
            let _ =
                self.requests.answer_within(self.requests.op_timeout / 4, |client| revoke(client, old.lease())).await;
        }
        Ok(is_moved)
    }
}

impl fmt::Debug for EtcdStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdStore").field("names", &self.names).finish_non_exhaustive()
    }
}

async fn revoke(mut client: Client, lease: i64) -> Result<(), EtcdError> {
    client.lease_revoke(lease).await.map(drop)
}

/// Converts a remaining time in seconds. etcd reports a negative time if the lease is gone.
fn seconds(number: i64) -> Option<Duration> {
    u64::try_from(number).ok().map(Duration::from_secs)
}

#[cfg(test)]
mod tests;
