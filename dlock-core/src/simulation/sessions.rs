//! [`Sessions`]: a remote session store in memory, which behaves like etcd or like Consul.

use super::hand_overs::{HandOvers, is_same};
use super::network::Link;
use super::notes::Notes;
use super::rules::{Rule, Sighting};
use crate::backend::{InspectFields, NoteStore};
use crate::memory::Memory;
use crate::session::{EntryMetadata, EntryMove, Queue, QueueEntry, SessionStore, TryEnqueue};
use crate::{
    Cancel, Capabilities, Error, ErrorKind, HolderId, Lifetime, LockInfo, LockKey, Moment, Request, Result, Standing,
    StoreUrl, Ttl, TtlRange, locked,
};
use async_trait::async_trait;
use futures_core::future::BoxFuture;
use futures_util::FutureExt;
use futures_util::future::select_all;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

#[derive(Debug, Default)]
pub(super) struct Server {
    /// Consul knows only the whole time of a session, and keeps none for years.
    is_like_consul: bool,
    revision: i64,
    sessions: BTreeMap<i64, StoredSession>,
    entries: Vec<StoredEntry>,
    /// The id and the session of each entry that was ever added, by its key and label.
    added: BTreeMap<(LockKey, String), Vec<(HolderId, i64)>>,
    last_additions: SharedAdditions,
    pub(super) hand_overs: HandOvers,
    pub(super) sightings: Vec<Sighting>,
}

/// The entries of free locks that a session has added in consecutive writes. They count as one transaction (rule Q3).
#[derive(Debug, Default)]
struct SharedAdditions {
    session: i64,
    first_write: i64,
    last_write: i64,
}

#[derive(Debug)]
struct StoredSession {
    ttl: Duration,
    ends: Moment,
    /// The server refuses to add an entry for a request that was sent before this one (rule R3).
    withdrawn_at: i64,
}

#[derive(Debug)]
struct StoredEntry {
    key: LockKey,
    session: i64,
    entry: QueueEntry,
    label: String,
    is_moved: bool,
    /// Fires when the entry is deleted or moved.
    changed: Cancel,
}

impl Server {
    pub(super) fn new(is_like_consul: bool) -> Self {
        Self { is_like_consul, ..Self::default() }
    }

    /// When the session of each holder and each waiter ends.
    pub(super) fn entries<'a>(&'a self, key: &'a LockKey) -> impl Iterator<Item = (&'a HolderId, Moment)> {
        let entries = self.entries.iter().filter(move |stored| stored.key == *key);
        entries.map(|stored| (&stored.entry.id, self.sessions[&stored.session].ends))
    }

    /// Whether the lock has entries, and none with this label holds it.
    pub(super) fn blocks(&self, key: &LockKey, label: &str) -> bool {
        let entries = || self.entries.iter().filter(|stored| stored.key == *key);
        let Some(index) = entries().position(|stored| stored.label.ends_with(label)) else {
            return entries().next().is_some();
        };
        let modes: Vec<_> = entries().map(|stored| stored.entry.mode).collect();
        Standing::with_smallest_limit(&modes, index) != Standing::Holds
    }

    pub(super) fn labels(&self, key: &LockKey) -> Vec<String> {
        self.entries.iter().filter(|stored| stored.key == *key).map(|stored| stored.label.clone()).collect()
    }

    pub(super) fn expire(&mut self, now: Moment) {
        self.sessions.retain(|_, session| now < session.ends);
        let open: Vec<_> = self.sessions.keys().copied().collect();
        self.delete(|stored| !open.contains(&stored.session));
    }

    /// After a restart or an election, each session has its whole TTL again.
    pub(super) fn restart(&mut self, now: Moment) {
        self.sessions.values_mut().for_each(|session| session.ends = now + session.ttl);
        self.hand_overs.lose_connections();
    }

    pub(super) fn end_session_of(&mut self, holder: &HolderId, now: Moment) {
        if let Some(stored) = self.entries.iter().find(|stored| stored.entry.id == *holder) {
            self.sessions.remove(&stored.session);
            self.expire(now);
        }
    }

    fn delete(&mut self, which: impl Fn(&StoredEntry) -> bool) -> bool {
        let deleted = self.entries.extract_if(.., |stored| which(stored)).inspect(|stored| stored.changed.fire());
        let deleted: Vec<_> = deleted.map(|stored| stored.entry).collect();
        self.hand_overs.report_deletion(&deleted, self.entries.first().map(|stored| &stored.entry));
        !deleted.is_empty()
    }

    fn queue(&self, key: &LockKey) -> Queue {
        let entries = self.entries.iter().filter(|stored| stored.key == *key).map(|stored| stored.entry.clone());
        Queue { revision: self.revision, entries: entries.collect() }
    }

    fn refuse_requests_in_flight(&mut self, session: i64) {
        self.sessions.entry(session).and_modify(|session| session.withdrawn_at = self.revision);
    }

    /// `None` if the session has ended.
    fn accepts(&self, session: i64, sent_at: i64) -> Option<bool> {
        Some(self.sessions.get(&session)?.withdrawn_at <= sent_at)
    }

    /// A request that is repeated in a new session needs a new id (rule R6).
    fn check_id(&mut self, session: i64, key: &LockKey, entry: &QueueEntry) {
        let added = self.added.entry((key.clone(), label_of(entry))).or_default();
        for (id, _) in added.iter().filter(|(_, earlier)| *earlier != session) {
            let violation = (*id == entry.id).then(|| format!("two sessions have added {id} to {key}"));
            self.sightings.push(Sighting { rule: Rule::IdStaysInItsSession, violation });
        }
        added.push((entry.id.clone(), session));
    }

    /// So different locks get the same token, and the order of a session's tokens says nothing across locks.
    fn revision_for(&mut self, session: i64, key: &LockKey) -> i64 {
        let is_free = self.entries.iter().all(|stored| stored.key != *key);
        let last = &mut self.last_additions;
        if self.is_like_consul || !is_free || last.session != session || last.last_write + 1 != self.revision {
            *last = SharedAdditions { session, first_write: self.revision, last_write: 0 };
        }
        last.last_write = self.revision;
        last.first_write
    }

    fn add(&mut self, session: i64, key: &LockKey, entry: QueueEntry) -> QueueEntry {
        if let Some(own) =
            self.entries.iter().find(|stored| stored.entry.name == entry.name && stored.session == session)
        {
            return own.entry.clone();
        }
        self.check_id(session, key, &entry);
        self.delete(|stored| stored.entry.name == entry.name);
        let entry = QueueEntry { revision: Some(self.revision_for(session, key)), ..entry };
        self.entries.push(StoredEntry {
            key: key.clone(),
            session,
            entry: entry.clone(),
            label: label_of(&entry),
            is_moved: false,
            changed: Cancel::new(),
        });
        entry
    }
}

#[derive(Debug)]
pub(super) struct Session {
    id: i64,
    /// The server's revision in the last reply.
    revision: AtomicI64,
    gone: Cancel,
}

/// The connection of one client.
#[derive(Clone, Debug)]
pub(super) struct Sessions {
    pub(super) link: Link,
    pub(super) notes: Notes,
    pub(super) server: Arc<Mutex<Server>>,
}

impl Sessions {
    async fn read<T: Send + 'static>(&self, request: impl FnOnce(&Server) -> T + Send + 'static) -> Result<T> {
        let server = self.server.clone();
        self.link.read(move || request(&locked(&server))).await
    }

    async fn write<T: Send + 'static>(&self, request: impl FnOnce(&mut Server) -> T + Send + 'static) -> Result<T> {
        let server = self.server.clone();
        let write = move || {
            let mut server = locked(&server);
            server.revision += 1;
            request(&mut server)
        };
        self.link.write(write).await
    }

    /// Sends a request that gives the session an entry, and repeats it if a withdrawal has come in between.
    async fn add<T: Send + 'static>(
        &self,
        session: &Session,
        request: impl Fn(&mut Server, i64) -> T + Clone + Send + 'static,
    ) -> Result<T> {
        loop {
            let id = session.id;
            let sent_at = session.revision.load(Ordering::Relaxed);
            let request = request.clone();
            let add = move |server: &mut Server| {
                Some((server.revision, server.accepts(id, sent_at)?.then(|| request(server, id))))
            };
            let (revision, added) = self.write(add).await?.ok_or_else(|| session.mark_gone())?;
            session.revision.fetch_max(revision, Ordering::Relaxed);
            if let Some(added) = added {
                return Ok(added);
            }
        }
    }
}

impl Session {
    fn mark_gone(&self) -> Error {
        self.gone.fire();
        Error::new(ErrorKind::Unavailable, "there is no such session")
    }
}

fn label_of(entry: &QueueEntry) -> String {
    serde_json::json!(entry.metadata)["label"].as_str().unwrap_or_default().to_owned()
}

fn entry_of(request: &Request, link: &Link) -> QueueEntry {
    // `EntryMetadata::write` would read the real wall clock.
    let since = humantime::format_rfc3339_millis(link.clock().wall()).to_string();
    let value = serde_json::json!({ "label": request.label(), "since": since }).to_string();
    QueueEntry {
        name: request.holder().to_string(),
        id: request.holder(),
        mode: request.mode(),
        revision: None,
        metadata: EntryMetadata::read(value.as_bytes()),
    }
}

#[async_trait]
impl SessionStore for Sessions {
    type Session = Session;

    const NAME: &'static str = "sessions";

    const CAPABILITIES: Capabilities = Capabilities {
        ttl: TtlRange { min: Duration::from_secs(1), step: Duration::from_secs(1), max: Ttl::MAX_DURATION },
        lifetime: Lifetime::Session,
        lateness: Duration::from_secs(1),
        ..Memory::CAPABILITIES
    };

    fn capabilities(&self) -> Capabilities {
        let shows = InspectFields { remaining: !locked(&self.server).is_like_consul, ..Self::CAPABILITIES.shows };
        Capabilities { shows, ..Self::CAPABILITIES }
    }

    async fn connect(_: &StoreUrl) -> Result<Self> {
        Err(Error::invalid_config("the simulated store has no URL"))
    }

    async fn open(&self, ttl: Duration) -> Result<(Session, Duration)> {
        let clock = self.link.clock().clone();
        let open = move |server: &mut Server| {
            server.sessions.insert(server.revision, StoredSession { ttl, ends: clock.now() + ttl, withdrawn_at: 0 });
            server.revision
        };
        let id = self.write(open).await?;
        Ok((Session { id, revision: AtomicI64::new(id), gone: Cancel::new() }, ttl))
    }

    async fn keep_alive(&self, session: &Session) -> Result<()> {
        let clock = self.link.clock().clone();
        let server = self.server.clone();
        let id = session.id;
        let keep =
            move || locked(&server).sessions.get_mut(&id).map(|session| session.ends = clock.now() + session.ttl);
        self.link.read(keep).await?.ok_or_else(|| session.mark_gone())
    }

    async fn ended(&self, session: &Session) {
        session.gone.fired().await;
    }

    async fn end(&self, session: &Session) -> Result<()> {
        let id = session.id;
        let end = move |server: &mut Server| {
            server.sessions.remove(&id);
            server.delete(|stored| stored.session == id);
        };
        self.write(end).await
    }

    async fn entries(&self, session: &Session) -> Result<Vec<QueueEntry>> {
        let id = session.id;
        let own = move |stored: &StoredEntry| (stored.session == id).then(|| stored.entry.clone());
        self.read(move |server| server.entries.iter().filter_map(own).collect()).await
    }

    async fn enqueue(&self, session: &Session, request: &Request, _: bool) -> Result<(QueueEntry, Queue)> {
        let key = request.key().clone();
        let entry = entry_of(request, &self.link);
        self.add(session, move |server, id| (server.add(id, &key, entry.clone()), server.queue(&key))).await
    }

    async fn try_enqueue(&self, session: &Session, request: &Request, _: bool) -> Result<TryEnqueue> {
        let key = request.key().clone();
        let entry = entry_of(request, &self.link);
        let try_once = move |server: &mut Server, id| {
            let queue = server.queue(&key);
            let own = queue.entries.iter().find(|own| own.name == entry.name).and_then(|own| queue.standing_of(own));
            match own.unwrap_or_else(|| queue.standing_of_next(entry.mode)) {
                Standing::Holds => TryEnqueue::Holds(server.add(id, &key, entry.clone())),
                Standing::Waits { .. } => TryEnqueue::Held(queue.info(&key)),
                Standing::Disagrees(other) => TryEnqueue::Disagrees(other),
            }
        };
        self.add(session, try_once).await
    }

    async fn queue(&self, _: &Session, key: &LockKey) -> Result<Queue> {
        let key = key.clone();
        self.read(move |server| server.queue(&key)).await
    }

    async fn watch(
        &self,
        _: &Session,
        _: &LockKey,
        _: &Queue,
        entries: &[QueueEntry],
    ) -> Result<(BoxFuture<'static, ()>, Option<Queue>)> {
        let entries = entries.to_vec();
        let signals = move |server: &Server| -> Option<Vec<_>> {
            let stored = |entry: &QueueEntry| server.entries.iter().find(|stored| stored.entry == *entry);
            entries.iter().map(|entry| Some(stored(entry)?.changed.clone())).collect()
        };
        let Some(signals) = self.read(signals).await? else { return Ok((async {}.boxed(), None)) };
        let changes = signals.into_iter().map(|changed| async move { changed.fired().await }.boxed());
        Ok((select_all(changes).map(drop).boxed(), None))
    }

    fn can_watch_hand_over(&self) -> bool {
        !locked(&self.server).is_like_consul
    }

    async fn watch_hand_over(
        &self,
        session: &Session,
        key: &LockKey,
        _: &Queue,
        ahead: &QueueEntry,
        own: &QueueEntry,
    ) -> Result<(BoxFuture<'static, bool>, Queue)> {
        let (server, clock, ahead, own) = (self.server.clone(), self.link.clock().clone(), ahead.clone(), own.clone());
        let proof = self.link.read(move || locked(&server).hand_overs.watch(&ahead, &own, clock)).await?;
        Ok((proof, self.queue(session, key).await?))
    }

    async fn delete(&self, session: &Session, entry: &QueueEntry) -> Result<bool> {
        let id = session.id;
        let entry = entry.clone();
        self.write(move |server| server.delete(|stored| stored.session == id && is_same(&stored.entry, &entry))).await
    }

    async fn withdraw(&self, session: &Session, request: &Request) -> Result<()> {
        let id = session.id;
        let entry = entry_of(request, &self.link);
        let withdraw = move |server: &mut Server| {
            server.refuse_requests_in_flight(id);
            server.delete(|stored| stored.entry.name == entry.name && !stored.is_moved);
        };
        self.write(withdraw).await
    }

    async fn inspect(&self, _: Option<&Session>, key: &LockKey) -> Result<LockInfo> {
        let key = key.clone();
        let clock = self.link.clock().clone();
        let inspect = move |server: &Server| {
            let mut info = server.queue(&key).info(&key);
            let remaining = |session: &StoredSession| match server.is_like_consul {
                true => session.ttl,
                false => Duration::from_secs(session.ends.since(clock.now()).as_secs()),
            };
            for holder in info.holders.iter_mut().filter(|holder| holder.is_ticket()) {
                let stored = server.entries.iter().find(|stored| stored.entry.id == holder.id);
                holder.remaining = stored.and_then(|stored| server.sessions.get(&stored.session)).map(remaining);
            }
            info
        };
        self.read(inspect).await
    }

    async fn keys(&self, _: Option<&Session>, prefix: &str) -> Result<Vec<LockKey>> {
        let keys: Vec<_> = self.read(|server| server.entries.iter().map(|stored| stored.key.clone()).collect()).await?;
        Ok(keys.into_iter().filter(|key: &LockKey| key.as_str().starts_with(prefix)).collect())
    }

    async fn break_lock(&self, _: Option<&Session>, _: &LockKey, holder: &HolderId) -> Result<bool> {
        let holder = holder.clone();
        let remove = move |server: &mut Server| {
            let owner = server.entries.iter().find(|stored| stored.entry.id == holder).map(|stored| stored.session);
            owner.into_iter().for_each(|session| server.refuse_requests_in_flight(session));
            server.delete(|stored| stored.entry.id == holder)
        };
        self.write(remove).await
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(&self.notes)
    }

    fn longest_parking(&self) -> Duration {
        if locked(&self.server).is_like_consul { Ttl::MAX_DURATION } else { Duration::MAX }
    }

    fn can_move_entries(&self) -> bool {
        true
    }

    async fn move_entry(&self, step: &EntryMove<'_, Session>) -> Result<bool> {
        let entry = step.entry.clone();
        let metadata = EntryMetadata::read(&step.value);
        let is_parked = step.from.is_none();
        let give = move |server: &mut Server, to| {
            let Some(stored) = server.entries.iter_mut().find(|stored| stored.entry == entry) else { return false };
            stored.entry.metadata.clone_from(&metadata);
            stored.label = label_of(&stored.entry);
            stored.is_moved = true;
            std::mem::take(&mut stored.changed).fire();
            server.hand_overs.report_move(&entry);
            let from = std::mem::replace(&mut stored.session, to);
            server.refuse_requests_in_flight(from);
            server.sessions.retain(|id, _| !is_parked || *id != from);
            true
        };
        self.add(step.to, give).await
    }
}

#[tokio::test(start_paused = true)]
async fn parked_lease_does_not_protect_the_entry_of_an_abandoned_adoption() {
    use crate::{Attempt, Clock, LockBackend, session::SessionBackend};
    super::chance::set_seed(0);
    let clock = Clock::manual();
    let host = super::hosts::Host::new(clock.clone(), tokio::runtime::Handle::current());
    let link = Link::new(host.clone(), host, super::network::Delays { latency_millis: 1, latest_millis: 1 });
    let notes = Notes { link: link.clone(), texts: Arc::default() };
    let store = Sessions { link, notes, server: Arc::default() };
    let backend = SessionBackend::new(store, clock.clone(), Duration::from_secs(5));
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(Duration::from_millis(1)).await;
            clock.advance(Duration::from_millis(50));
        }
    });
    let key = LockKey::new("k").unwrap();
    let request = || Request::new(key.clone());
    let Attempt::Acquired(first) = backend.try_acquire(&request()).await.unwrap() else { panic!("held") };
    let parked = first.park(&request()).await.unwrap().unwrap();
    let second = backend.adopt(&request(), &parked).await.unwrap().unwrap();
    drop(first);
    backend.clock().sleep(second.ttl() * 4).await;
    let parked = second.park(&request()).await.unwrap().expect("the clean-up has deleted an adopter's entry");
    drop(backend.adopt(&request(), &parked).await.unwrap().unwrap());
    backend.clock().sleep(second.ttl() * 4).await;
    assert!(!backend.inspect(&key).await.unwrap().is_held());
}
