//! [`ConsulStore`]: stores lock queues and sessions in Consul.

use crate::config::{SHORTEST_TTL, Settings};
use crate::consul_lock;
use crate::error::{from_reply, is_from_server, with_address};
use crate::queues::Queues;
use crate::session::ConsulSession;
use async_trait::async_trait;
use dlock_core::backend::retry_connect;
use dlock_core::session::{EntryMetadata, EntryMove, Queue, QueueEntry, SessionBackend, SessionStore, TryEnqueue};
use dlock_core::{
    Capabilities, Clock, Config, Effect, Error, ErrorKind, HolderId, InspectFields, Lifetime, LockInfo, LockKey,
    Request, Result, Standing, StoreUrl, TokenSurvives, Ttl, TtlRange, Wake,
};
use futures_core::future::BoxFuture;
use futures_util::FutureExt;
use serde::Deserialize;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Locks in Consul. Clones share the same connections and sessions.
pub type ConsulBackend = SessionBackend<ConsulStore>;

/// Stores lock queues and sessions in Consul.
pub struct ConsulStore {
    queues: Queues,
    capabilities: Capabilities,
    /// Limits the number of blocking queries in flight to [`MOST_QUERIES`].
    blocking_queries: Arc<Semaphore>,
}

#[derive(Deserialize)]
struct Created {
    #[serde(rename = "ID")]
    id: String,
}

/// The maximum number of blocking queries in flight. Each query occupies a connection.
const MOST_QUERIES: usize = 64;
/// The time limit for a blocking query. The server keeps the connection open this long even if the client abandons the query.
const QUERY: Duration = Duration::from_secs(10);
/// The timeout for checking that the held locks still exist.
const CHECK: Duration = Duration::from_secs(5);
/// The node in Consul's catalog to which all sessions belong.
const NODE: &str = "dlock";
/// The pause before a waiter reads the queue again if it can't watch the queue.
const POLL: Duration = Duration::from_millis(500);

impl ConsulStore {
    /// Checks whether this attempt got the lock. If not, deletes the attempt's queue entry.
    async fn hold_or_leave(
        &self,
        session: &ConsulSession,
        key: &LockKey,
        own: QueueEntry,
        mut queue: Queue,
    ) -> Result<TryEnqueue> {
        loop {
            match queue.standing_of(&own) {
                Some(Standing::Holds) => return Ok(TryEnqueue::Holds(own)),
                Some(Standing::Waits { .. }) => {}
                Some(Standing::Disagrees(other)) => {
                    self.queues.delete(session, &own.name).await?;
                    return Ok(TryEnqueue::Disagrees(other));
                }
                None => {
                    return Err(Error::new(
                        ErrorKind::Unavailable,
                        "this client's entry has disappeared from the lock's queue; try again",
                    ));
                }
            }
            if self.queues.leave(session, &own, &queue).await? {
                queue.entries.retain(|entry| entry.name != own.name);
                return Ok(TryEnqueue::Held(queue.info(key)));
            }
            queue = self.queues.read(Some(session), key).await?.queue;
        }
    }

    /// Waits until another client's entry is gone. May stop waiting early, so the caller must read the queue again.
    fn wait_until_gone(&self, entry: &QueueEntry) -> BoxFuture<'static, ()> {
        let client = self.queues.client.clone();
        let name = entry.name.clone();
        // Start from the entry's index, so that the query also reports changes that have already happened.
        let mut index = entry.revision.and_then(|index| u64::try_from(index).ok()).unwrap_or_default();
        if consul_lock::is_other_program(entry) {
            if index == 0 {
                // The other program has died. Consul does not report the end of a lock-delay, so check again after a short pause.
                return async { Clock::system().sleep(POLL).await }.boxed();
            }
            return self.query(async move { client.wait_for_key(&name, index, QUERY).await.map(drop) });
        }
        let metadata = entry.metadata.clone();
        self.query(async move {
            loop {
                let (latest, found) = client.wait_for_key(&name, index, QUERY).await?;
                // A move changes the entry's value.
                if found.is_none_or(|found| found.session.is_none() || EntryMetadata::read(&found.value()) != metadata)
                {
                    return Ok(());
                }
                // If the index has become smaller, the servers have restored a backup. Start again from zero.
                index = if latest < index { 0 } else { latest };
            }
        })
    }

    /// Waits until a blocking query reports a change. If the query fails or too many queries are in flight, waits for [`POLL`]
    /// instead.
    fn query(&self, query: impl Future<Output = Result<()>> + Send + 'static) -> BoxFuture<'static, ()> {
        let blocking_queries = self.blocking_queries.clone();
        async move {
            if let Ok(_permit) = blocking_queries.try_acquire() {
                match query.await {
                    Ok(()) => return,
                    Err(error) => tracing::debug!(error = %error.chain(), "could not watch a queue"),
                }
            }
            Clock::system().sleep(POLL).await;
        }
        .boxed()
    }
}

#[async_trait]
impl SessionStore for ConsulStore {
    type Session = Arc<ConsulSession>;

    const NAME: &'static str = "consul";

    /// The shortest TTL is Consul's default for `session_ttl_min`. The URL parameter `session_ttl_min` overrides this value.
    const CAPABILITIES: Capabilities = Capabilities {
        shared: true,
        permits: true,
        fifo: true,
        wake: Wake::Event,
        ttl: TtlRange { min: SHORTEST_TTL, step: Duration::from_secs(1), max: Ttl::MAX_DURATION },
        lifetime: Lifetime::Session,
        expires_after_ttls: 2,
        token_survives: TokenSurvives { restart: true, data_loss: false },
        leases_survive_restart: true,
        fence_floor: true,
        shows: InspectFields { label: true, remaining: false, since: true, waiters: true },
        ..Capabilities::BASE
    };

    fn capabilities(&self) -> Capabilities {
        self.capabilities
    }

    async fn connect(url: &StoreUrl) -> Result<Self> {
        let settings = Settings::read(url)?;
        let queues = Queues::new(&settings)?;
        let mut capabilities = Self::CAPABILITIES;
        capabilities.ttl.min = settings.shortest_ttl;
        if settings.uses_consul_lock {
            // Shared locks and permit locks allow several holders, but only one session can hold the `.lock` key.
            (capabilities.shared, capabilities.permits) = (false, false);
        }
        let clock = Clock::system();
        let answer_by = clock.now() + Config::op_timeout_of(url)?;
        for warning in &settings.ignored {
            tracing::warn!(error = %warning, "check the environment");
        }
        // A token that may only read, or that is limited to some of the locks, may read this key too.
        let mark = queues.names.mark("connect");
        let checked = match queues.client.choose_server().await {
            true => Ok(()),
            false => retry_connect(&clock, answer_by, is_from_server, || queues.client.check(&mark, answer_by)).await,
        };
        checked.map_err(|error| match settings.servers.first().filter(|_| url.hosts().is_empty()) {
            Some(address) => with_address(error, address),
            None => error,
        })?;
        Ok(Self { queues, capabilities, blocking_queries: Arc::new(Semaphore::new(MOST_QUERIES)) })
    }

    async fn diagnose(&self) -> Result<dlock_core::Diagnosis> {
        self.queues.client.diagnose().await
    }

    async fn open(&self, ttl: Duration) -> Result<(Arc<ConsulSession>, Duration)> {
        // With the default `Checks`, the session would also end when its node fails a health check. With the default `LockDelay`, the
        // session's keys would stay blocked for 15 s after it ends.
        let order = serde_json::json!({
            "Name": "dlock", "Node": NODE, "TTL": format!("{}s", ttl.as_secs()), "LockDelay": "0s", "Behavior": "delete",
            "Checks": [],
        });
        // By default, the session would belong to the node of the agent that creates it. Consul removes a node and its sessions when
        // the agent leaves the cluster. It also removes a failed server's node after a while.
        let mut node = serde_json::json!({ "Node": NODE, "Address": "127.0.0.1" });
        let client = &self.queues.client;
        if let Some(partition) = &client.partition {
            node["Partition"] = partition.as_str().into();
        }
        let _: bool = client.put("/v1/catalog/register", &node).await?;
        let created: Created = client.put("/v1/session/create", &order).await?;
        Ok((Arc::new(ConsulSession::new(created.id)), ttl))
    }

    async fn keep_alive(&self, session: &Arc<ConsulSession>) -> Result<()> {
        if !self.queues.client.renew(&session.id).await? {
            session.gone.fire();
            return Err(from_reply(404, "invalid session", &self.queues.client.scope));
        }
        // Check the held locks in the background, so that a slow check does not delay the next keep-alive.
        if !session.is_checking.swap(true, Ordering::AcqRel) {
            let queues = self.queues.clone();
            let session = session.clone();
            let clock = Clock::system();
            tokio::spawn(async move {
                let checked = clock.timeout_at(clock.now() + CHECK, queues.check_watched(&session)).await;
                if let Some(Err(error)) = checked {
                    tracing::debug!(error = %error.chain(), "could not check that the held locks still exist");
                }
                session.is_checking.store(false, Ordering::Release);
            });
        }
        Ok(())
    }

    async fn ended(&self, session: &Arc<ConsulSession>) {
        session.gone.fired().await;
    }

    async fn end(&self, session: &Arc<ConsulSession>) -> Result<()> {
        let _: bool = self.queues.client.put(&format!("/v1/session/destroy/{}", session.id), &()).await?;
        Ok(())
    }

    async fn entries(&self, session: &Arc<ConsulSession>) -> Result<Vec<QueueEntry>> {
        Ok(session.entries())
    }

    async fn enqueue(&self, session: &Arc<ConsulSession>, request: &Request, _: bool) -> Result<(QueueEntry, Queue)> {
        self.queues.add(session, request).await
    }

    async fn try_enqueue(
        &self,
        session: &Arc<ConsulSession>,
        request: &Request,
        is_repeated: bool,
    ) -> Result<TryEnqueue> {
        // Read the queue first, so that an attempt writes nothing if the lock is held. A retry skips this step, because the first
        // request may have added an entry.
        if !is_repeated {
            let queue = self.queues.read(None, request.key()).await?.queue;
            match queue.standing_of_next(request.mode()) {
                Standing::Waits { .. } => {
                    return queue.check_format().map(|()| TryEnqueue::Held(queue.info(request.key())));
                }
                Standing::Disagrees(other) => return Ok(TryEnqueue::Disagrees(other)),
                Standing::Holds => {}
            }
        }
        let (own, queue) = self.queues.add(session, request).await?;
        let tried = self.hold_or_leave(session, request.key(), own, queue).await;
        tried.map_err(|error| error.with_effect(Effect::Unknown))
    }

    async fn queue(&self, session: &Arc<ConsulSession>, key: &LockKey) -> Result<Queue> {
        Ok(self.queues.read(Some(session), key).await?.queue)
    }

    async fn watch(
        &self,
        session: &Arc<ConsulSession>,
        key: &LockKey,
        queue: &Queue,
        entries: &[QueueEntry],
    ) -> Result<(BoxFuture<'static, ()>, Option<Queue>)> {
        // Only a task that waits for a permit watches several entries. It watches the whole queue.
        let [entry] = entries else {
            let client = self.queues.client.clone();
            let folder = self.queues.names.folder(key);
            let index = u64::try_from(queue.revision).unwrap_or_default();
            let changed = async move { client.wait_for_folder(&folder, index, QUERY).await };
            return Ok((self.query(changed), None));
        };
        // If the entry belongs to this session, no blocking query is needed. Either this client deletes the entry itself, or it
        // notices the deletion after the next keep-alive.
        let Some(gone) = session.watch(&entry.name) else { return Ok((self.wait_until_gone(entry), None)) };
        let latest = if gone.is_fired() { Some(self.queue(session, key).await?) } else { None };
        Ok((async move { gone.fired().await }.boxed(), latest))
    }

    async fn delete(&self, session: &Arc<ConsulSession>, entry: &QueueEntry) -> Result<bool> {
        self.queues.delete(session, &entry.name).await
    }

    async fn withdraw(&self, session: &Arc<ConsulSession>, request: &Request) -> Result<()> {
        let name = self.queues.names.entry(request.key(), &request.holder(), request.mode());
        self.queues.withdraw(session, &name).await
    }

    async fn inspect(&self, _: Option<&Arc<ConsulSession>>, key: &LockKey) -> Result<LockInfo> {
        Ok(self.queues.read(None, key).await?.queue.info(key))
    }

    async fn keys(&self, _: Option<&Arc<ConsulSession>>, prefix: &str) -> Result<Vec<LockKey>> {
        let names = &self.queues.names;
        let Some(entry_prefix) = names.entry_prefix(prefix) else { return Ok(Vec::new()) };
        let found = self.queues.client.names(&entry_prefix).await?;
        Ok(found.iter().filter_map(|name| Some(names.read(name)?.0)).collect())
    }

    async fn break_lock(&self, _: Option<&Arc<ConsulSession>>, key: &LockKey, holder: &HolderId) -> Result<bool> {
        let found = self.queues.read(None, key).await?;
        match found.queue.entries.iter().position(|entry| entry.id == *holder) {
            Some(index) => self.queues.break_entry(&found, index).await,
            None => Ok(false),
        }
    }

    fn can_move_entries(&self) -> bool {
        // The key of `consul lock` would stay with the first session.
        !self.queues.uses_consul_lock
    }

    async fn move_entry(&self, step: &EntryMove<'_, Arc<ConsulSession>>) -> Result<bool> {
        crate::moving::move_entry(&self.queues, step).await
    }
}

impl fmt::Debug for ConsulStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsulStore").field("names", &self.queues.names).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queues::MOST_OPERATIONS;
    use crate::txn::Operation;
    use dlock_core::Mode;
    use dlock_fixtures::ConsulServer;
    use std::num::NonZeroU32;

    const TTL: Duration = Duration::from_secs(30);

    async fn store(server: &ConsulServer) -> ConsulStore {
        ConsulStore::connect(&server.url().parse().unwrap()).await.unwrap()
    }

    fn requests() -> [Request; 3] {
        let permit = Mode::Permit { limit: NonZeroU32::new(2).unwrap() };
        let modes = [("x", Mode::Exclusive), ("s", Mode::Shared), ("p", permit)];
        modes.map(|(key, mode)| Request::new(LockKey::new(key).unwrap()).with_mode(mode))
    }

    #[tokio::test]
    async fn holder_notices_that_a_late_request_has_replaced_its_entry() {
        let server = ConsulServer::start();
        let store = store(&server).await;
        for others in [0, MOST_OPERATIONS + 1] {
            let (session, _) = store.open(TTL).await.unwrap();
            let mut watches = Vec::new();
            for key in 0..=others {
                let request = Request::new(LockKey::new(format!("{others}/{key}")).unwrap());
                let (own, queue) = store.enqueue(&session, &request, false).await.unwrap();
                let (gone, _) = store.watch(&session, request.key(), &queue, &queue.entries).await.unwrap();
                watches.push((own, gone));
            }
            // An operator deletes the key, and then a request arrives that had got no reply.
            let (own, gone) = watches.pop().unwrap();
            session.on_add(&own);
            let path = format!("/v1/kv/{}", own.name.replace('%', "%25"));
            server.api("DELETE", &path, "");
            assert_eq!(server.api("PUT", &format!("{path}?acquire={}", session.id), "{}").trim(), "true");
            store.queues.check_watched(&session).await.unwrap();
            assert!(gone.now_or_never().is_some(), "with {others} other locks");
            assert!(watches.into_iter().all(|(_, gone)| gone.now_or_never().is_none()));
            assert!(!store.delete(&session, &own).await.unwrap(), "the release did not report the loss");
        }
    }

    #[tokio::test]
    async fn break_writes_the_mark_and_deletes_the_entry_in_one_transaction() {
        let server = ConsulServer::start();
        let store = store(&server).await;
        let (session, _) = store.open(TTL).await.unwrap();
        let [request, ..] = requests();
        store.enqueue(&session, &request, false).await.unwrap();
        assert!(store.break_lock(None, request.key(), &request.holder()).await.unwrap());
        let (_, marks) = store.queues.client.read_all(&store.queues.names.mark(&session.id)).await.unwrap();
        let queue = store.queue(&session, request.key()).await.unwrap();
        assert_eq!((queue.entries.len(), queue.revision.cast_unsigned()), (0, marks[0].modify_index));
    }

    #[tokio::test]
    async fn request_that_arrives_after_its_withdrawal_adds_nothing() {
        let server = ConsulServer::start();
        let store = store(&server).await;
        let (session, _) = store.open(TTL).await.unwrap();
        for request in requests() {
            // An acquisition can be cancelled twice, for example if the reply to the first cancellation was lost.
            for _ in 0..2 {
                // Simulate a request that is sent before the acquisition is cancelled but arrives afterwards.
                let mark_index = session.mark_index.load(Ordering::Acquire);
                store.withdraw(&session, &request).await.unwrap();
                let name = store.queues.names.entry(request.key(), &request.holder(), request.mode());
                let mark_name = store.queues.names.mark(&session.id);
                let late =
                    [Operation::check_unmodified(&mark_name, mark_index), Operation::lock(&name, &session.id, b"")];
                assert!(store.queues.client.txn(&late).await.unwrap().is_err());
            }
            assert_eq!(server.keys("dlock/").len(), 1, "only the session's mark is there");
            // Other acquisitions in the same session still succeed.
            let other = Request::new(request.key().clone()).with_mode(request.mode());
            let (own, _) = store.enqueue(&session, &other, false).await.unwrap();
            assert!(store.delete(&session, &own).await.unwrap());
            assert!(!store.delete(&session, &own).await.unwrap());
        }
        store.end(&session).await.unwrap();
        assert!(server.keys("").is_empty());
    }

    #[tokio::test]
    async fn waiter_that_arrives_while_its_client_loses_an_adoption_sees_the_release() {
        let server = ConsulServer::start();
        let store = store(&server).await;
        let (winner, _) = store.open(TTL).await.unwrap();
        let (loser, _) = store.open(TTL).await.unwrap();
        let [request, ..] = requests();
        let (entry, queue) = store.enqueue(&winner, &request, false).await.unwrap();
        // The adoption is in flight when the wait begins, and is then refused.
        loser.on_add(&entry);
        loser.on_move(&entry.name);
        let (gone, _) = store.watch(&loser, request.key(), &queue, &queue.entries).await.unwrap();
        loser.on_reply(&entry.name, false);
        assert!(store.delete(&winner, &entry).await.unwrap());
        tokio::time::timeout(TTL / 2, gone).await.expect("the waiter is woken");
    }

    #[tokio::test]
    async fn entries_are_added_after_the_mark_was_deleted() {
        let server = ConsulServer::start();
        let store = store(&server).await;
        let (session, _) = store.open(TTL).await.unwrap();
        for request in requests() {
            store.withdraw(&session, &request).await.unwrap();
            server.api("DELETE", "/v1/kv/dlock/.withdrawn/?recurse", "");
            assert!(matches!(store.try_enqueue(&session, &request, false).await.unwrap(), TryEnqueue::Holds(_)));
        }
    }

    #[tokio::test]
    async fn repeated_request_keeps_its_entry_and_replaces_that_of_an_ended_session() {
        let server = ConsulServer::start();
        let store = store(&server).await;
        let (old, _) = store.open(TTL).await.unwrap();
        let (session, _) = store.open(TTL).await.unwrap();
        for request in requests() {
            let (first, _) = store.enqueue(&old, &request, false).await.unwrap();
            let (again, queue) = store.enqueue(&old, &request, true).await.unwrap();
            assert_eq!((&again.name, again.revision, queue.entries.len()), (&first.name, first.revision, 1));
            let (next, queue) = store.enqueue(&session, &request, false).await.unwrap();
            assert_eq!((next.name == first.name, queue.entries.len()), (true, 1));
            assert!(next.revision > first.revision);
            assert!(!store.delete(&old, &first).await.unwrap(), "the new entry was taken for the old one");
            let tried = store.try_enqueue(&session, &request, true).await.unwrap();
            assert!(matches!(tried, TryEnqueue::Holds(own) if own.revision == next.revision));
        }
    }

    #[tokio::test]
    async fn locks_under_a_longer_prefix_do_not_block_a_lock() {
        let server = ConsulServer::start();
        let outer = store(&server).await;
        let inner = server.url().replace('?', "/dlock/x?");
        let inner = ConsulStore::connect(&inner.parse().unwrap()).await.unwrap();
        let (session, _) = inner.open(TTL).await.unwrap();
        let nested = Request::new(LockKey::new("x-1").unwrap());
        inner.enqueue(&session, &nested, false).await.unwrap();
        assert_eq!(server.keys("dlock/x/x-1/x-").len(), 1);
        let [request, ..] = requests();
        assert!(!outer.inspect(None, request.key()).await.unwrap().is_held());
    }

    #[tokio::test]
    async fn keys_of_other_programs_do_not_block_a_lock() {
        let server = ConsulServer::start();
        let store = store(&server).await;
        let (session, _) = store.open(TTL).await.unwrap();
        // Neither key is a queue entry: no session holds `x-1`, and the name `other` has the wrong format.
        server.api("PUT", "/v1/kv/dlock/x/x-1", "");
        server.api("PUT", &format!("/v1/kv/dlock/x/other?acquire={}", session.id), "");
        let [request, ..] = requests();
        assert!(!store.inspect(None, request.key()).await.unwrap().is_held());
        let tried = store.try_enqueue(&session, &request, false).await.unwrap();
        assert!(matches!(tried, TryEnqueue::Holds(_)));
    }

    #[tokio::test]
    async fn deleted_entries_are_noticed_however_many_are_watched() {
        let server = ConsulServer::start();
        let store = store(&server).await;
        let (session, _) = store.open(TTL).await.unwrap();
        for count in [1, MOST_OPERATIONS, MOST_OPERATIONS + 1] {
            let mut watches = Vec::new();
            for number in 0..count {
                let request = Request::new(LockKey::new(format!("{count}-{number}")).unwrap());
                let (own, queue) = store.enqueue(&session, &request, false).await.unwrap();
                let entries = [own];
                let (gone, latest) = store.watch(&session, request.key(), &queue, &entries).await.unwrap();
                assert!(latest.is_none());
                watches.push((request, entries, queue, gone));
            }
            let (request, entries, queue, gone) = watches.swap_remove(count / 2);
            server.api("DELETE", &format!("/v1/kv/{}", entries[0].name), "");
            store.keep_alive(&session).await.unwrap();
            tokio::time::timeout(TTL, gone).await.expect("the deleted entry is noticed");
            let (_, latest) = store.watch(&session, request.key(), &queue, &entries).await.unwrap();
            assert!(latest.unwrap().entries.is_empty());
            assert!(watches.into_iter().all(|(.., gone)| gone.now_or_never().is_none()), "other entries still exist");
        }
    }
}
