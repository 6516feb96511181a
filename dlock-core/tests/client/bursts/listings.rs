//! A long listing keeps few requests in front of a renewal.

use super::{burst, leaves_a_renewal_enough_time};
use async_trait::async_trait;
use dlock_core::backend::session::{Queue, QueueEntry, SessionBackend, SessionStore, TryEnqueue};
use dlock_core::backend::{Capabilities, LockBackend, Request};
use dlock_core::memory::Memory;
use dlock_core::{HolderId, HolderInfo, LockInfo, LockKey, LocksBuilder, Result, RunState, StoreUrl};
use futures_core::future::BoxFuture;
use futures_util::TryStreamExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

const LOCKS: usize = 2_000;

/// The server needs 2 s for these checks, which is twice the time that a request may wait.
#[tokio::test(start_paused = true)]
async fn listing_of_running_jobs_leaves_a_renewal_enough_time() {
    leaves_a_renewal_enough_time(|locks| async move {
        let _runs = burst((0..100).map(|key| locks.job(format!("k{key}")).begin())).await;
        let jobs: Vec<_> = locks.jobs("").try_collect().await.unwrap();
        assert_eq!(jobs.iter().filter(|job| job.runs[0].state == RunState::Running).count(), 100);
    })
    .await;
}

/// A keep-alive bypasses the limiter, so it waits only for the requests that are on its connection.
#[tokio::test(start_paused = true)]
async fn listing_of_a_session_store_has_two_pages_or_sixteen_reads_in_flight() {
    for (has_pages, expected) in [(true, (LOCKS / 100, 2)), (false, (LOCKS, 16))] {
        let reads = Arc::new(Reads::default());
        let backend = SessionBackend::with_store(Crowded { has_pages, reads: reads.clone() }, LocksBuilder::OP_TIMEOUT);
        let locks: Vec<_> = backend.list("").try_collect().await.unwrap();
        assert_eq!(locks.len(), LOCKS);
        assert_eq!((reads.total.load(SeqCst), reads.most_in_flight.load(SeqCst)), expected);
    }
}

/// A store in which other clients hold [`LOCKS`] locks. It only serves listings.
#[derive(Debug)]
struct Crowded {
    has_pages: bool,
    reads: Arc<Reads>,
}

#[derive(Debug, Default)]
struct Reads {
    total: AtomicUsize,
    in_flight: AtomicUsize,
    most_in_flight: AtomicUsize,
}

impl Reads {
    async fn serve(&self) {
        self.total.fetch_add(1, SeqCst);
        self.most_in_flight.fetch_max(self.in_flight.fetch_add(1, SeqCst) + 1, SeqCst);
        tokio::time::sleep(Duration::from_millis(1)).await;
        self.in_flight.fetch_sub(1, SeqCst);
    }
}

fn held(key: &LockKey) -> LockInfo {
    let mut info = LockInfo::free(key.clone());
    info.holders.push(HolderInfo::new(HolderId::random()));
    info
}

#[async_trait]
impl SessionStore for Crowded {
    type Session = ();

    const NAME: &'static str = "crowded";

    const CAPABILITIES: Capabilities = Memory::CAPABILITIES;

    async fn keys(&self, _: Option<&()>, _: &str) -> Result<Vec<LockKey>> {
        (0..LOCKS).map(|number| LockKey::new(format!("k{number}"))).collect()
    }

    async fn inspect(&self, _: Option<&()>, key: &LockKey) -> Result<LockInfo> {
        self.reads.serve().await;
        Ok(held(key))
    }

    async fn inspect_page(&self, _: Option<&()>, keys: &[LockKey]) -> Vec<LockInfo> {
        if !self.has_pages {
            return Vec::new();
        }
        self.reads.serve().await;
        keys.iter().map(held).collect()
    }

    async fn connect(_: &StoreUrl) -> Result<Self> {
        unreachable!()
    }

    async fn open(&self, _: Duration) -> Result<((), Duration)> {
        unreachable!()
    }

    async fn keep_alive(&self, (): &()) -> Result<()> {
        unreachable!()
    }

    async fn ended(&self, (): &()) {
        unreachable!()
    }

    async fn end(&self, (): &()) -> Result<()> {
        unreachable!()
    }

    async fn entries(&self, (): &()) -> Result<Vec<QueueEntry>> {
        unreachable!()
    }

    async fn enqueue(&self, (): &(), _: &Request, _: bool) -> Result<(QueueEntry, Queue)> {
        unreachable!()
    }

    async fn try_enqueue(&self, (): &(), _: &Request, _: bool) -> Result<TryEnqueue> {
        unreachable!()
    }

    async fn queue(&self, (): &(), _: &LockKey) -> Result<Queue> {
        unreachable!()
    }

    async fn watch(
        &self,
        (): &(),
        _: &LockKey,
        _: &Queue,
        _: &[QueueEntry],
    ) -> Result<(BoxFuture<'static, ()>, Option<Queue>)> {
        unreachable!()
    }

    async fn delete(&self, (): &(), _: &QueueEntry) -> Result<bool> {
        unreachable!()
    }

    async fn withdraw(&self, (): &(), _: &Request) -> Result<()> {
        unreachable!()
    }

    async fn break_lock(&self, _: Option<&()>, _: &LockKey, _: &HolderId) -> Result<bool> {
        unreachable!()
    }
}
