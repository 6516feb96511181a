//! Counts the requests for many locks in a store that takes them in bulk, as an SQL database does. On a real clock, the
//! scheduler decides which of them share a batch.

use crate::support::fake_store::{FakeStore, Profile};
use dlock_core::Clock;
use dlock_core::backend::record::RecordStore;
use dlock_core::memory::Memory;
use std::time::Duration;

const MILLISECOND: Duration = Duration::from_millis(1);

/// Returns the output of a call and its requests. The clock advances only when no task can go on.
async fn count<T>(store: &FakeStore, call: impl Future<Output = T>) -> (T, usize) {
    let before = store.requests();
    let advance = async {
        for _ in 0..60_000 {
            tokio::time::sleep(MILLISECOND).await;
            store.clock().advance(MILLISECOND);
        }
    };
    tokio::select! {
        biased;
        output = call => (output, store.requests() - before),
        () = advance => panic!("the call has not ended within a minute"),
    }
}

/// The keys are new, then in the client's cache, and then used but unknown to the client.
#[tokio::test(start_paused = true)]
async fn thousand_free_keys_take_a_few_requests() {
    for (round_trip, most) in [(Duration::ZERO, 20), (40 * MILLISECOND, 60)] {
        let profile = Profile { request_time: round_trip, max_bulk_size: Some(512), ..Profile::default() };
        let store = FakeStore::over(&Memory::with_clock(Clock::manual()), profile);
        let first = store.new_client();
        for locks in [&first, &first, &store.new_client()] {
            let all = locks.all((0..1_000).map(|key| format!("item/{key}")));
            let (guard, to_acquire) = count(&store, all.acquire()).await;
            let (released, to_release) = count(&store, guard.unwrap().release()).await;
            released.unwrap();
            assert!(to_acquire.max(to_release) <= most, "{round_trip:?}: {to_acquire} and {to_release} requests");
        }
    }
}
