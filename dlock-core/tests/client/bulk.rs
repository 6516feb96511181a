//! Counts the requests for many locks in a store that takes them in bulk, as an SQL database does. On a real clock, the
//! scheduler decides which of them share a batch.

use async_trait::async_trait;
use dlock_core::backend::Capabilities;
use dlock_core::backend::record::{Change, ClockReading, RecordBackend, RecordStore, Snapshot, SwapOutcome};
use dlock_core::memory::{Memory, MemoryStore};
use dlock_core::{Clock, HolderId, LockKey, Locks, Moment, Result};
use futures_core::stream::BoxStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const MILLISECOND: Duration = Duration::from_millis(1);

#[derive(Clone, Debug)]
struct BulkStore {
    memory: Memory,
    round_trip: Duration,
    requests: Arc<AtomicUsize>,
}

impl BulkStore {
    async fn reach(&self) -> &MemoryStore {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.clock().sleep(self.round_trip).await;
        self.memory.store()
    }

    /// Returns the output of a call and its requests. The clock advances only when no task can go on.
    async fn count<T>(&self, call: impl Future<Output = T>) -> (T, usize) {
        self.requests.store(0, Ordering::Relaxed);
        let advance = async {
            for _ in 0..60_000 {
                tokio::time::sleep(MILLISECOND).await;
                self.clock().advance(MILLISECOND);
            }
        };
        tokio::select! {
            biased;
            output = call => (output, self.requests.load(Ordering::Relaxed)),
            () = advance => panic!("the call has not ended within a minute"),
        }
    }
}

#[async_trait]
impl RecordStore for BulkStore {
    type Version = u64;

    fn name(&self) -> &'static str {
        "bulk"
    }

    fn capabilities(&self) -> Capabilities {
        Memory::CAPABILITIES
    }

    fn clock(&self) -> Clock {
        self.memory.store().clock()
    }

    fn read_clock(&self) -> Option<ClockReading> {
        self.memory.store().read_clock()
    }

    fn max_bulk_size(&self) -> usize {
        512
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<u64>> {
        self.reach().await.read(key, answer_by).await
    }

    async fn read_many(&self, keys: &[LockKey], answer_by: Moment) -> Result<Vec<Result<Snapshot<u64>>>> {
        self.reach().await.read_many(keys, answer_by).await
    }

    async fn swap(&self, change: &Change<u64>) -> Result<SwapOutcome<u64>> {
        self.reach().await.swap(change).await
    }

    async fn swap_many(&self, changes: &[Change<u64>]) -> Result<Vec<SwapOutcome<u64>>> {
        self.reach().await.swap_many(changes).await
    }

    async fn wait_for_change(&self, _: &LockKey, _: &HolderId, _: Option<&u64>, at_most: Duration) -> Result<()> {
        self.clock().sleep(at_most).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<u64>)>> {
        self.memory.store().scan(prefix)
    }
}

/// The keys are new, then in the client's cache, and then used but unknown to the client.
#[tokio::test(start_paused = true)]
async fn thousand_free_keys_take_a_few_requests() {
    for (round_trip, most) in [(Duration::ZERO, 20), (40 * MILLISECOND, 60)] {
        let store = BulkStore { memory: Memory::with_clock(Clock::manual()), round_trip, requests: Arc::default() };
        let connect = || Locks::new(RecordBackend::with_store(store.clone())).unwrap();
        let first = connect();
        for locks in [&first, &first, &connect()] {
            let all = locks.all((0..1_000).map(|key| format!("item/{key}")));
            let (guard, to_acquire) = store.count(all.acquire()).await;
            let (released, to_release) = store.count(guard.unwrap().release()).await;
            released.unwrap();
            assert!(to_acquire.max(to_release) <= most, "{round_trip:?}: {to_acquire} and {to_release} requests");
        }
    }
}
