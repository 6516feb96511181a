//! [`Client`]: a [`SessionStore`] with at most one bug.

use super::server::{Event, Server, Session as StoredSession, Stored};
use crate::broken::Flaw;
use async_trait::async_trait;
use dlock_conformance::Proxy;
use dlock_core::backend::session::{EntryMetadata, EntryMove, Queue, QueueEntry, SessionStore, TryEnqueue};
use dlock_core::backend::{Cancel, Capabilities, Lifetime, Request, Standing, TokenSurvives, TtlRange, locked};
use dlock_core::memory::Memory;
use dlock_core::{Clock, Error, ErrorKind, HolderId, LockInfo, LockKey, Moment, Result, StoreUrl};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, pending};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc::UnboundedReceiver;

/// `SessionBackend` limits the calls.
const NO_LIMIT: Duration = Duration::from_secs(3600);

#[derive(Clone, Debug)]
pub(super) struct Client {
    pub(super) server: Arc<Mutex<Server>>,
    pub(super) proxy: Proxy,
    pub(super) number: i64,
    pub(super) flaw: Option<Flaw>,
    /// With [`Flaw::SilentConnectionKept`], a request occupies the only connection until its reply arrives.
    pub(super) connection: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug)]
pub(super) struct Session {
    id: i64,
    gone: Cancel,
}

/// A watch on the server, which ends when this value is dropped.
struct Watch {
    client: Client,
    id: i64,
    events: UnboundedReceiver<Event>,
    outlives_its_future: bool,
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut server = locked(&self.client.server);
        if self.outlives_its_future && self.events.is_empty() {
            server.end_at_next_event.insert(self.id);
        } else if !self.client.has(Flaw::DroppedWatchStaysOpen) {
            server.watches.remove(&self.id);
        }
    }
}

impl Watch {
    /// Returns the next event, or `None` if the connection breaks.
    async fn next(&mut self) -> Option<Event> {
        let broken = self.client.proxy.carry(b"", NO_LIMIT, || pending::<Result<()>>().boxed());
        let event = tokio::select! {
            biased;
            _ = broken => return None,
            event = self.events.recv() => event,
        };
        self.outlives_its_future = false;
        self.client.send("", |_| ()).await.ok().and(event)
    }

    /// Waits for a new connection, and forgets the events until then.
    async fn restore(&mut self) {
        while self.client.send("", |_| ()).await.is_err() {
            Clock::system().sleep(Duration::from_millis(10)).await;
        }
        while self.events.try_recv().is_ok() {}
    }
}

/// An entry's name is its holder id and its key.
fn entry_of(request: &Request) -> QueueEntry {
    QueueEntry {
        name: format!("{}/{}", request.holder().as_str(), request.key().as_str()),
        id: request.holder(),
        mode: request.mode(),
        revision: None,
        metadata: EntryMetadata::read(&EntryMetadata::write(request)),
    }
}

fn key_of(entry: &QueueEntry) -> LockKey {
    LockKey::new(entry.name.split_once('/').unwrap().1).unwrap()
}

fn overtaken() -> Error {
    Error::new(ErrorKind::Unavailable, "the entry was removed after the request was sent")
}

impl Client {
    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    /// The proxy sees `text` as the request.
    async fn send<T: Send + 'static>(
        &self,
        text: &str,
        request: impl Fn(&mut Server) -> T + Send + Sync + 'static,
    ) -> Result<T> {
        if !self.has(Flaw::SilentConnectionKept) {
            return self.carry(text, request).await;
        }
        let connection = self.connection.clone().lock_owned().await;
        let client = self.clone();
        let text = text.to_owned();
        let exchange = async move {
            let _connection = connection;
            client.carry(&text, request).await
        };
        tokio::spawn(exchange)
            .await
            .unwrap_or_else(|_| Err(Error::new(ErrorKind::Unavailable, "the runtime has ended")))
    }

    async fn carry<T: Send + 'static>(
        &self,
        text: &str,
        request: impl Fn(&mut Server) -> T + Send + Sync + 'static,
    ) -> Result<T> {
        let request = Arc::new(request);
        let call = || {
            let request = request.clone();
            let server = self.server.clone();
            async move {
                let mut server = locked(&server);
                server.expire();
                Ok(request(&mut server))
            }
            .boxed()
        };
        self.proxy.carry(text.as_bytes(), NO_LIMIT, call).await
    }

    /// Sends a request that needs its session. It gets the session's id, and the revision at which it was sent.
    async fn send_in<T: Send + 'static>(
        &self,
        session: &Session,
        text: &str,
        request: impl Fn(&mut Server, i64, i64) -> T + Send + Sync + 'static,
    ) -> Result<T> {
        let id = session.id;
        let sent = locked(&self.server).next_revision();
        let reply = self.send(text, move |server| server.sessions.contains_key(&id).then(|| request(server, id, sent)));
        reply.await?.ok_or_else(|| {
            session.gone.fire();
            Error::new(ErrorKind::Unavailable, "there is no such session")
        })
    }

    /// Returns a watch from now on, and the present queue.
    async fn begin_watch(&self, key: &LockKey, entries: &[&QueueEntry]) -> Result<(Watch, Queue)> {
        self.send(key.as_str(), |_| ()).await?;
        if self.has(Flaw::WatchesBeginLate) {
            Clock::system().sleep(Duration::from_millis(2)).await;
        }
        let mut server = locked(&self.server);
        let (id, events) = server.watch(entries.iter().map(|entry| entry.name.clone()).collect());
        Ok((Watch { client: self.clone(), id, events, outlives_its_future: false }, server.queue(key)))
    }
}

#[async_trait]
impl SessionStore for Client {
    type Session = Session;

    const NAME: &'static str = "queues";

    const CAPABILITIES: Capabilities = Capabilities {
        ttl: TtlRange { min: Duration::from_secs(1), ..Memory::CAPABILITIES.ttl },
        lifetime: Lifetime::Session,
        lateness: Duration::from_millis(100),
        token_survives: TokenSurvives { restart: false, data_loss: false },
        ..Memory::CAPABILITIES
    };

    async fn connect(_: &StoreUrl) -> Result<Self> {
        Err(Error::invalid_config("this store has no URL"))
    }

    async fn open(&self, ttl: Duration) -> Result<(Session, Duration)> {
        let client = self.number;
        let open = move |server: &mut Server| {
            let id = server.next_revision();
            server.sessions.insert(id, StoredSession { client, ttl, ends: Clock::system().now() + ttl });
            id
        };
        Ok((Session { id: self.send("session", open).await?, gone: Cancel::new() }, ttl))
    }

    async fn keep_alive(&self, session: &Session) -> Result<()> {
        let keep = |server: &mut Server, id, _| {
            server.sessions.entry(id).and_modify(|session| session.ends = Clock::system().now() + session.ttl);
        };
        self.send_in(session, "session", keep).await
    }

    async fn ended(&self, session: &Session) {
        session.gone.fired().await;
    }

    async fn end(&self, session: &Session) -> Result<()> {
        let id = session.id;
        let end = move |server: &mut Server| {
            server.sessions.entry(id).and_modify(|session| session.ends = Moment::MIN);
            server.expire();
        };
        self.send("session", end).await
    }

    async fn entries(&self, session: &Session) -> Result<Vec<QueueEntry>> {
        let own = |server: &mut Server, id, _| {
            let own = server.entries().filter(|(_, stored)| stored.session == id);
            own.map(|(_, stored)| stored.entry.clone()).collect()
        };
        self.send_in(session, "session", own).await
    }

    async fn enqueue(&self, session: &Session, request: &Request, _: bool) -> Result<(QueueEntry, Queue)> {
        let key = request.key().clone();
        let entry = entry_of(request);
        let add = move |server: &mut Server, id, sent| Some((server.add(id, &key, &entry, sent)?, server.queue(&key)));
        self.send_in(session, request.key().as_str(), add).await?.ok_or_else(overtaken)
    }

    async fn try_enqueue(&self, session: &Session, request: &Request, _: bool) -> Result<TryEnqueue> {
        let key = request.key().clone();
        let entry = entry_of(request);
        let try_once = move |server: &mut Server, id, sent| {
            let queue = server.queue(&key);
            let own = queue.entries.iter().find(|own| own.name == entry.name).and_then(|own| queue.standing_of(own));
            Some(match own.unwrap_or_else(|| queue.standing_of_next(entry.mode)) {
                Standing::Holds => TryEnqueue::Holds(server.add(id, &key, &entry, sent)?),
                Standing::Waits { .. } => TryEnqueue::Held(info(server, &key)),
                Standing::Disagrees(other) => TryEnqueue::Disagrees(other),
            })
        };
        self.send_in(session, request.key().as_str(), try_once).await?.ok_or_else(overtaken)
    }

    async fn queue(&self, _: &Session, key: &LockKey) -> Result<Queue> {
        let read = key.clone();
        self.send(key.as_str(), move |server| server.queue(&read)).await
    }

    async fn watch(
        &self,
        _: &Session,
        key: &LockKey,
        queue: &Queue,
        entries: &[QueueEntry],
    ) -> Result<(BoxFuture<'static, ()>, Option<Queue>)> {
        if self.has(Flaw::WatchHangsAfterACompaction) && queue.revision < locked(&self.server).compacted {
            return Ok((pending().boxed(), None));
        }
        let (mut watch, latest) = self.begin_watch(key, &entries.iter().collect::<Vec<_>>()).await?;
        watch.outlives_its_future = self.has(Flaw::DroppedWatchStaysUntilItsEvent);
        let changed = async move { drop(watch.next().await) }.boxed();
        let misses_changes = self.has(Flaw::WatchStartsAtThePresent) || self.has(Flaw::WatchesBeginLate);
        Ok((changed, (!misses_changes).then_some(latest)))
    }

    fn can_watch_hand_over(&self) -> bool {
        true
    }

    async fn watch_hand_over(
        &self,
        _: &Session,
        key: &LockKey,
        queue: &Queue,
        ahead: &QueueEntry,
        own: &QueueEntry,
    ) -> Result<(BoxFuture<'static, bool>, Queue)> {
        let watched = if self.has(Flaw::HandOverIgnoresItsOwnEntry) { &[ahead][..] } else { &[ahead, own] };
        let (mut watch, latest) = self.begin_watch(key, watched).await?;
        let deletion = (ahead.name.clone(), true);
        let flaw = self.flaw;
        let proof = async move {
            loop {
                match (watch.next().await, flaw) {
                    (Some(event), Some(Flaw::MoveProvesAHandOver)) => {
                        return event.len() == 1 && event[0].0 == deletion.0;
                    }
                    (Some(event), Some(Flaw::EndOfBothEntriesProvesAHandOver)) => return event[0] == deletion,
                    (Some(event), _) => return event == [deletion],
                    (None, Some(Flaw::RestoredWatchLosesEvents)) => watch.restore().await,
                    (None, _) => return false,
                }
            }
        };
        Ok((proof.boxed(), if self.has(Flaw::HandOverReturnsTheOldRead) { queue.clone() } else { latest }))
    }

    async fn delete(&self, session: &Session, entry: &QueueEntry) -> Result<bool> {
        let key = key_of(entry);
        let name = entry.name.clone();
        let by_name = self.has(Flaw::DeleteComparesOnlyTheName);
        let delete = move |server: &mut Server, id, _| {
            server.delete(Some(&key), |stored| stored.entry.name == name && (stored.session == id || by_name))
        };
        self.send_in(session, &entry.name, delete).await
    }

    async fn withdraw(&self, session: &Session, request: &Request) -> Result<()> {
        let key = request.key().clone();
        let name = entry_of(request).name;
        let withdraw = move |server: &mut Server, id, _| {
            server.refuse_late_requests(&name);
            server.refuse_late_requests(&format!("moves to {id}"));
            server.delete(Some(&key), |stored| stored.entry.name == name && stored.session == id);
        };
        self.send_in(session, request.key().as_str(), withdraw).await
    }

    async fn inspect(&self, _: Option<&Session>, key: &LockKey) -> Result<LockInfo> {
        let read = key.clone();
        let mut info = self.send(key.as_str(), move |server| info(server, &read)).await?;
        if self.has(Flaw::InspectDropsVanishedEntries) {
            let read = key.clone();
            let details = self.send(key.as_str(), move |server| server.queue(&read)).await?;
            info.holders.retain(|holder| details.entries.iter().any(|entry| entry.id == holder.id));
        }
        Ok(info)
    }

    async fn keys(&self, _: Option<&Session>, prefix: &str) -> Result<Vec<LockKey>> {
        let start = prefix.to_owned();
        let entries = move |server: &mut Server| -> Vec<_> {
            let entries = server.entries().filter(|(key, _)| key.as_str().starts_with(&start));
            entries.map(|(key, stored)| (key.clone(), stored.entry.id.clone())).collect()
        };
        let text = format!("keys {prefix}");
        let mut found = self.send(&text, entries.clone()).await?;
        if self.has(Flaw::KeysDropVanishedEntries) {
            let again = self.send(&text, entries).await?;
            found.retain(|entry| again.contains(entry));
        }
        Ok(found.into_iter().map(|(key, _)| key).collect())
    }

    async fn break_lock(&self, _: Option<&Session>, key: &LockKey, holder: &HolderId) -> Result<bool> {
        let lock = key.clone();
        let holder = holder.clone();
        self.send(key.as_str(), move |server| server.delete(Some(&lock), |stored| stored.entry.id == holder)).await
    }

    fn can_move_entries(&self) -> bool {
        true
    }

    async fn move_entry(&self, step: &EntryMove<'_, Session>) -> Result<bool> {
        let key = step.key.clone();
        let old = step.entry.clone();
        let entry = QueueEntry { metadata: EntryMetadata::read(&step.value), ..old.clone() };
        let is_parked = step.from.is_none();
        let give = move |server: &mut Server, session, sent| {
            let from = server.replace(&key, &old, Stored { session, entry: entry.clone() }, sent);
            server.sessions.retain(|id, _| !is_parked || Some(*id) != from);
            from.is_some()
        };
        self.send_in(step.to, step.key.as_str(), give).await
    }
}

fn info(server: &Server, key: &LockKey) -> LockInfo {
    let mut info = server.queue(key).info(key);
    for (holder, stored) in info.holders.iter_mut().zip(server.stored(key)) {
        holder.remaining = Some(server.sessions[&stored.session].ends.since(Clock::system().now()));
    }
    info
}
