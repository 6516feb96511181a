//! A long listing keeps few requests in front of a keep-alive.

use super::SessionBackend;
use super::fake_store::{FakeStore, Op};
use crate::{LockBackend, LockKey, LocksBuilder, Request};
use futures_util::TryStreamExt;
use std::time::Duration;

const LOCKS: usize = 2_000;

/// A keep-alive bypasses the limiter, so it waits only for the requests that are on its connection.
#[tokio::test(start_paused = true)]
async fn listing_of_a_session_store_has_two_pages_or_sixteen_reads_in_flight() {
    for (has_pages, expected) in [(true, (LOCKS / 100, 2)), (false, (LOCKS, 16))] {
        let store = FakeStore::new();
        store.change(|state| {
            state.has_pages = has_pages;
            state.inspection_time = Duration::from_millis(1);
            for number in 0..LOCKS {
                state.add(1, &Request::new(LockKey::new(format!("k{number}")).unwrap()));
            }
        });
        let backend = SessionBackend::with_store(store.clone(), LocksBuilder::OP_TIMEOUT);
        let locks: Vec<_> = backend.list("").try_collect().await.unwrap();
        assert_eq!(locks.len(), LOCKS);
        let state = store.state();
        assert_eq!((state.count(Op::Inspect), state.most_inspections_in_flight), expected);
    }
}
