//! [`FakeStore`]: the session store in memory that the unit tests share. A test scripts faults through its [`State`].

use super::{EntryMetadata, Queue, QueueEntry, SessionStore, TryEnqueue};
use crate::{
    Capabilities, Error, ErrorKind, HolderId, InspectFields, Lifetime, LockInfo, LockKey, Request, Result, Standing,
    StoreUrl, TokenSurvives, Ttl, TtlRange, Wake,
};
use async_trait::async_trait;
use futures_core::future::BoxFuture;
use futures_util::FutureExt;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Each clone acts as another client of the same store.
#[derive(Clone, Debug)]
pub(crate) struct FakeStore(Arc<watch::Sender<State>>);

/// The requests that a test can count, or let fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    Open,
    KeepAlive,
    End,
    /// Adds an entry.
    Enqueue,
    /// Deletes an entry, for a release, a withdrawal or a break.
    Delete,
    /// Reads or watches entries.
    Read,
    /// Reads one lock, or a page of locks.
    Inspect,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    revision: i64,
    /// All entries, each with its session and its lock.
    pub(crate) entries: Vec<(i64, LockKey, QueueEntry)>,
    pub(crate) ended_sessions: HashSet<i64>,
    /// Whether the store ignores keep-alives and requests to open a session.
    pub(crate) is_silent: bool,
    /// If it is set, keep-alives need a confirmation, and the client needs half of the TTL to change servers.
    pub(crate) confirmation_delay: Option<Duration>,
    /// Each one fails the keep-alives and confirmations in flight.
    pub(crate) lost_connections: usize,
    pub(crate) panics_in_open: bool,
    /// The entry whose deletion is still on its way to the store.
    pub(crate) delays_delete_of: Option<HolderId>,
    /// Whether one request can inspect several locks.
    pub(crate) has_pages: bool,
    /// How much of tokio's time an inspection takes.
    pub(crate) inspection_time: Duration,
    inspections_in_flight: usize,
    pub(crate) most_inspections_in_flight: usize,
    fault: Option<(&'static [Op], ErrorKind)>,
    requests: Vec<Op>,
}

impl State {
    pub(crate) fn count(&self, op: Op) -> usize {
        self.requests.iter().filter(|other| **other == op).count()
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.entries.iter().any(|(_, _, entry)| entry.name == name)
    }

    pub(crate) fn end_session(&mut self, ended: i64) {
        self.ended_sessions.insert(ended);
        self.entries.retain(|(session, _, _)| *session != ended);
    }

    pub(crate) fn add(&mut self, session: i64, request: &Request) -> QueueEntry {
        let entry = QueueEntry {
            name: format!("{}/{}", request.key(), request.holder()),
            id: request.holder(),
            mode: request.mode(),
            revision: Some(self.revision),
            metadata: EntryMetadata::read(&EntryMetadata::write(request)),
        };
        self.entries.push((session, request.key().clone(), entry.clone()));
        entry
    }

    fn queue(&self, key: &LockKey) -> Queue {
        let entries = self.entries.iter().filter(|(_, lock, _)| lock == key).map(|(_, _, entry)| entry.clone());
        Queue { revision: self.revision, entries: entries.collect() }
    }
}

impl FakeStore {
    pub(crate) fn new() -> Self {
        Self(Arc::new(watch::Sender::new(State::default())))
    }

    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut output = None;
        self.0.send_modify(|state| {
            state.revision += 1;
            output = Some(change(state));
        });
        output.unwrap()
    }

    pub(crate) fn state(&self) -> watch::Ref<'_, State> {
        self.0.borrow()
    }

    /// Lets these requests fail without an effect, until [`recover`](Self::recover).
    pub(crate) fn fail(&self, ops: &'static [Op], kind: ErrorKind) {
        self.change(|state| state.fault = Some((ops, kind)));
    }

    pub(crate) fn recover(&self) {
        self.change(|state| state.fault = None);
    }

    fn receive(&self, op: Op) -> Result<()> {
        self.0.send_modify(|state| state.requests.push(op));
        match self.state().fault {
            Some((ops, kind)) if ops.contains(&op) => Err(Error::new(kind, "the test lets this request fail")),
            _ => Ok(()),
        }
    }

    async fn inspect_all(&self, keys: &[LockKey]) -> Result<Vec<LockInfo>> {
        self.receive(Op::Inspect)?;
        let time = self.change(|state| {
            state.inspections_in_flight += 1;
            state.most_inspections_in_flight = state.most_inspections_in_flight.max(state.inspections_in_flight);
            state.inspection_time
        });
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }
        self.change(|state| state.inspections_in_flight -= 1);
        Ok(keys.iter().map(|key| self.state().queue(key).info(key)).collect())
    }

    pub(crate) async fn wait_until(&self, done: impl FnMut(&State) -> bool) {
        let mut states = self.0.subscribe();
        let waited = tokio::time::timeout(Duration::from_secs(30), states.wait_for(done)).await;
        waited.expect("the store changes within 30 seconds").unwrap();
    }
}

#[async_trait]
impl SessionStore for FakeStore {
    type Session = i64;

    const NAME: &'static str = "fake";

    const CAPABILITIES: Capabilities = Capabilities {
        shared: true,
        permits: true,
        fifo: true,
        wake: Wake::Event,
        ttl: TtlRange { min: Duration::from_secs(1), step: Duration::from_secs(1), max: Ttl::MAX_DURATION },
        lifetime: Lifetime::Session,
        expires_after_ttls: 1,
        lateness: Duration::ZERO,
        death_seen_within: None,
        token_survives: TokenSurvives { restart: false, data_loss: false },
        leases_survive_restart: false,
        fence_floor: true,
        shows: InspectFields { label: true, remaining: false, since: true, waiters: true },
    };

    async fn connect(_: &StoreUrl) -> Result<Self> {
        Ok(Self::new())
    }

    async fn open(&self, ttl: Duration) -> Result<(i64, Duration)> {
        self.receive(Op::Open)?;
        assert!(!self.state().panics_in_open, "on purpose");
        self.wait_until(|state| !state.is_silent).await;
        Ok((self.change(|state| state.revision), ttl))
    }

    fn entries_per_session(&self, key: &LockKey) -> usize {
        if key.as_str().starts_with("long") { 2 } else { usize::MAX }
    }

    async fn keep_alive(&self, session: &i64) -> Result<()> {
        self.receive(Op::KeepAlive)?;
        self.confirm(session).await
    }

    fn confirmation_delay(&self, _: &i64) -> Option<Duration> {
        self.state().confirmation_delay
    }

    async fn confirm(&self, session: &i64) -> Result<()> {
        let mut states = self.0.subscribe();
        let lost = states.borrow().lost_connections;
        let state = states.wait_for(|state| !state.is_silent || state.lost_connections > lost).await.unwrap();
        match state.lost_connections > lost || state.ended_sessions.contains(session) {
            true => Err(Error::new(ErrorKind::Unavailable, "the connection or the session has ended")),
            false => Ok(()),
        }
    }

    fn time_to_change_servers(&self, ttl: Duration) -> Duration {
        if self.state().confirmation_delay.is_some() { ttl / 2 } else { Duration::ZERO }
    }

    async fn ended(&self, session: &i64) {
        let mut states = self.0.subscribe();
        states.wait_for(|state| state.ended_sessions.contains(session)).await.unwrap();
    }

    async fn end(&self, session: &i64) -> Result<()> {
        self.receive(Op::End)?;
        self.change(|state| state.end_session(*session));
        Ok(())
    }

    async fn entries(&self, session: &i64) -> Result<Vec<QueueEntry>> {
        self.receive(Op::Read)?;
        let state = self.state();
        Ok(state.entries.iter().filter(|(owner, _, _)| owner == session).map(|(_, _, entry)| entry.clone()).collect())
    }

    async fn enqueue(&self, session: &i64, request: &Request, _: bool) -> Result<(QueueEntry, Queue)> {
        self.receive(Op::Enqueue)?;
        Ok(self.change(|state| (state.add(*session, request), state.queue(request.key()))))
    }

    async fn try_enqueue(&self, session: &i64, request: &Request, _: bool) -> Result<TryEnqueue> {
        self.receive(Op::Enqueue)?;
        Ok(self.change(|state| match state.queue(request.key()).standing_of_next(request.mode()) {
            Standing::Holds => TryEnqueue::Holds(state.add(*session, request)),
            Standing::Waits { .. } => TryEnqueue::Held(state.queue(request.key()).info(request.key())),
            Standing::Disagrees(other) => TryEnqueue::Disagrees(other),
        }))
    }

    async fn queue(&self, _: &i64, key: &LockKey) -> Result<Queue> {
        self.receive(Op::Read)?;
        Ok(self.state().queue(key))
    }

    async fn watch(
        &self,
        _: &i64,
        _: &LockKey,
        _: &Queue,
        entries: &[QueueEntry],
    ) -> Result<(BoxFuture<'static, ()>, Option<Queue>)> {
        self.receive(Op::Read)?;
        let mut states = self.0.subscribe();
        let entries = entries.to_vec();
        let changed = async move {
            states.wait_for(|state| !entries.iter().all(|entry| state.has(&entry.name))).await.unwrap();
        };
        Ok((changed.boxed(), None))
    }

    async fn delete(&self, _: &i64, entry: &QueueEntry) -> Result<bool> {
        self.receive(Op::Delete)?;
        if self.change(|state| state.delays_delete_of.take_if(|id| *id == entry.id)).is_some() {
            self.wait_until(|state| state.entries.iter().all(|(_, _, other)| other.id == entry.id)).await;
        }
        Ok(self.change(|state| {
            let existed = state.has(&entry.name);
            state.entries.retain(|(_, _, other)| other.name != entry.name);
            existed
        }))
    }

    async fn withdraw(&self, session: &i64, request: &Request) -> Result<()> {
        self.receive(Op::Delete)?;
        self.change(|state| state.entries.retain(|(of, _, entry)| of != session || entry.id != request.holder()));
        Ok(())
    }

    async fn inspect(&self, _: Option<&i64>, key: &LockKey) -> Result<LockInfo> {
        Ok(self.inspect_all(std::slice::from_ref(key)).await?.remove(0))
    }

    async fn inspect_page(&self, _: Option<&i64>, keys: &[LockKey]) -> Vec<LockInfo> {
        if !self.state().has_pages {
            return Vec::new();
        }
        self.inspect_all(keys).await.unwrap_or_default()
    }

    async fn keys(&self, _: Option<&i64>, prefix: &str) -> Result<Vec<LockKey>> {
        self.receive(Op::Read)?;
        let state = self.state();
        Ok(state.entries.iter().map(|(_, key, _)| key.clone()).filter(|key| key.as_str().starts_with(prefix)).collect())
    }

    async fn break_lock(&self, _: Option<&i64>, _: &LockKey, _: &HolderId) -> Result<bool> {
        self.receive(Op::Delete)?;
        Ok(false)
    }
}
