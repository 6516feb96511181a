//! [`Distant`]: a store in memory whose replies take one [`ROUND_TRIP`] of tokio's time. While that time is paused, the
//! duration of a call counts its round trips exactly.

use async_trait::async_trait;
use dlock_core::backend::{Attempt, Capabilities, Deadline, Lease, LockBackend, Note, NoteStore, Release, Request};
use dlock_core::memory::Memory;
use dlock_core::{Clock, FencingToken, HolderId, LockInfo, LockKey, Locks, Moment, Result};
use futures_core::stream::BoxStream;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(10);

#[derive(Clone, Debug)]
pub(crate) struct Distant {
    memory: Memory,
    traffic: Arc<Mutex<Traffic>>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) round_trips: u128,
    pub(crate) requests: usize,
    in_flight: usize,
    pub(crate) most_in_flight: usize,
}

impl Distant {
    pub(crate) fn new(memory: &Memory) -> Self {
        Self { memory: memory.another_client(), traffic: Arc::default() }
    }

    /// Another connection, which counts towards the same traffic.
    pub(crate) fn reconnected(&self) -> Self {
        Self { memory: self.memory.another_client(), traffic: self.traffic.clone() }
    }

    pub(crate) fn client(&self) -> Locks {
        Locks::new(self.clone()).unwrap()
    }

    /// A client that has sent the requests of its first grant.
    pub(crate) async fn served_client(&self) -> Locks {
        let locks = self.client();
        locks.lock("first").run(async |_| ()).await.unwrap();
        locks
    }

    pub(crate) async fn measure<T>(&self, call: impl Future<Output = T>) -> (T, Traffic) {
        // Earlier requests end first.
        tokio::time::sleep(ROUND_TRIP * 10).await;
        *self.traffic.lock().unwrap() = Traffic::default();
        let began = Instant::now();
        let output = call.await;
        let round_trips = began.elapsed().as_millis() / ROUND_TRIP.as_millis();
        (output, Traffic { round_trips, ..*self.traffic.lock().unwrap() })
    }

    async fn reach(&self) -> &Memory {
        {
            let mut traffic = self.traffic.lock().unwrap();
            traffic.requests += 1;
            traffic.in_flight += 1;
            traffic.most_in_flight = traffic.most_in_flight.max(traffic.in_flight);
        }
        tokio::time::sleep(ROUND_TRIP).await;
        self.traffic.lock().unwrap().in_flight -= 1;
        &self.memory
    }

    fn wrap(&self, attempt: Attempt) -> Attempt {
        match attempt {
            Attempt::Acquired(lease) => Attempt::Acquired(Arc::new(DistantLease(lease, self.clone()))),
            held => held,
        }
    }
}

#[async_trait]
impl LockBackend for Distant {
    fn name(&self) -> &'static str {
        "distant"
    }

    fn capabilities(&self) -> Capabilities {
        self.memory.capabilities()
    }

    fn clock(&self) -> Clock {
        self.memory.clock()
    }

    async fn try_acquire(&self, request: &Request) -> Result<Attempt> {
        Ok(self.wrap(self.reach().await.try_acquire(request).await?))
    }

    async fn acquire(&self, request: &Request) -> Result<Attempt> {
        Ok(self.wrap(self.reach().await.acquire(request).await?))
    }

    async fn withdraw(&self, request: &Request) -> Result<()> {
        self.reach().await.withdraw(request).await
    }

    async fn inspect(&self, key: &LockKey) -> Result<LockInfo> {
        self.reach().await.inspect(key).await
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        self.memory.list(prefix)
    }

    async fn break_lock(&self, key: &LockKey, holder: &HolderId) -> Result<bool> {
        self.reach().await.break_lock(key, holder).await
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(self)
    }

    async fn close(&self) -> Result<()> {
        self.memory.close().await
    }
}

#[async_trait]
impl NoteStore for Distant {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        self.reach().await.store().read_note(name).await
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        self.reach().await.store().swap_note(name, expected, text).await
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        self.memory.store().list_notes(prefix)
    }
}

#[derive(Debug)]
struct DistantLease(Arc<dyn Lease>, Distant);

#[async_trait]
impl Lease for DistantLease {
    fn holder(&self) -> HolderId {
        self.0.holder()
    }

    fn token(&self) -> FencingToken {
        self.0.token()
    }

    fn fence_floor(&self) -> Option<FencingToken> {
        self.0.fence_floor()
    }

    fn ttl(&self) -> Duration {
        self.0.ttl()
    }

    fn deadline(&self) -> &Deadline {
        self.0.deadline()
    }

    async fn renew(&self, answer_by: Moment) -> Result<()> {
        self.0.renew(answer_by).await
    }

    async fn release(&self, answer_by: Moment) -> Result<Release> {
        self.1.reach().await;
        self.0.release(answer_by).await
    }
}
