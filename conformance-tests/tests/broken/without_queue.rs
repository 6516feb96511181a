//! [`Waiters`]: turns a backend into one without a queue, as most authors write it.

use async_trait::async_trait;
use dlock_core::backend::{Attempt, Capabilities, InspectFields, Lease, LockBackend, NoteStore, Parked, Request, Wake};
use dlock_core::{Clock, Diagnosis, HolderId, LockInfo, LockKey, Result};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use std::sync::Arc;
use std::time::Duration;

const POLL: Duration = Duration::from_millis(50);
/// A store in memory answers at once, so a busy client would never leave the lock free for a waiter that polls.
const LATENCY: Duration = Duration::from_millis(1);

/// How the waiters of a backend wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waiters {
    Queue,
    /// The store has no queue, and waiters repeat `try_acquire`.
    Poll,
}

impl Waiters {
    pub(crate) fn apply(self, backend: Arc<dyn LockBackend>) -> Arc<dyn LockBackend> {
        match self {
            Waiters::Queue => backend,
            Waiters::Poll => Arc::new(WithoutQueue(backend)),
        }
    }
}

#[derive(Debug)]
struct WithoutQueue(Arc<dyn LockBackend>);

fn without_waiters(mut info: LockInfo) -> LockInfo {
    info.waiters = None;
    info
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl LockBackend for WithoutQueue {
    fn name(&self) -> &'static str {
        self.0.name()
    }

    fn capabilities(&self) -> Capabilities {
        let inner = self.0.capabilities();
        let shows = InspectFields { waiters: false, ..inner.shows };
        Capabilities { fifo: false, wake: Wake::Poll(POLL), shows, ..inner }
    }

    fn clock(&self) -> Clock {
        self.0.clock()
    }

    async fn try_acquire(&self, request: &Request) -> Result<Attempt> {
        Ok(match self.0.try_acquire(request).await? {
            Attempt::Held(info) => Attempt::Held(without_waiters(info)),
            acquired => acquired,
        })
    }

    async fn acquire(&self, request: &Request) -> Result<Attempt> {
        let clock = self.clock();
        clock.sleep(LATENCY).await;
        loop {
            // A `RecordBackend` ends a cancelled attempt early, with an error.
            let info = match self.try_acquire(&request.clone().without_cancel()).await? {
                Attempt::Held(info) => info,
                acquired => return Ok(acquired),
            };
            request.report_queued(Some(info.clone()));
            if clock.timeout_at(clock.now() + POLL, request.cancel().fired()).await.is_some() {
                return Ok(Attempt::Held(info));
            }
        }
    }

    async fn withdraw(&self, request: &Request) -> Result<()> {
        self.0.withdraw(request).await
    }

    async fn inspect(&self, key: &LockKey) -> Result<LockInfo> {
        self.0.inspect(key).await.map(without_waiters)
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        self.0.list(prefix).map_ok(without_waiters).boxed()
    }

    async fn break_lock(&self, key: &LockKey, holder: &HolderId) -> Result<bool> {
        self.0.break_lock(key, holder).await
    }

    fn can_park(&self) -> bool {
        self.0.can_park()
    }

    fn longest_parking(&self) -> Duration {
        self.0.longest_parking()
    }

    async fn adopt(&self, request: &Request, parked: &Parked) -> Result<Option<Arc<dyn Lease>>> {
        self.0.adopt(request, parked).await
    }

    async fn prolong(&self, request: &Request, parked: &Parked) -> Result<bool> {
        self.0.prolong(request, parked).await
    }

    async fn prolong_at_least(&self, request: &Request, parked: &Parked) -> Result<bool> {
        self.0.prolong_at_least(request, parked).await
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        self.0.notes()
    }

    async fn diagnose(&self) -> Result<Diagnosis> {
        self.0.diagnose().await
    }

    async fn close(&self) -> Result<()> {
        self.0.close().await
    }

    #[cfg(unix)]
    fn liveness_fd(&self) -> Option<std::os::fd::OwnedFd> {
        self.0.liveness_fd()
    }
}
