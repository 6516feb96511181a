//! What the test programs share. Each trait has one fake, so give that fake a new fault instead of writing another:
//!
//! | trait | fake |
//! |---|---|
//! | `LockBackend`, with its leases and notes | `fake_backend` |
//! | `RecordStore`, with its notes | `fake_store` |
//! | `Gates` and `Gate` | `fake_gate` |
//! | `SessionStore` | `src/session/fake_store.rs`, because its tests need the engine's private parts |
#![allow(dead_code, reason = "each test program uses a part of it")]

pub(crate) mod fake_backend;
pub(crate) mod fake_gate;
pub(crate) mod fake_store;

use dlock_core::memory::Memory;
use dlock_core::{Locks, LocksBuilder};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

pub(crate) const SECOND: Duration = Duration::from_secs(1);
/// The name of each fake store.
pub(crate) const NAME: &str = "fake";
/// The `Debug` output of each fake, as if its author had printed a password.
pub(crate) const SECRET: &str = "hunter2";

/// Creates another client of the same store.
pub(crate) fn client(memory: &Memory) -> Locks {
    builder(memory).build().unwrap()
}

pub(crate) fn builder(memory: &Memory) -> LocksBuilder {
    Locks::builder(Arc::new(memory.another_client()))
}

/// Waits until `done` returns `true`, for at most 30 seconds.
pub(crate) async fn eventually(what: &str, mut done: impl AsyncFnMut() -> bool) {
    let end = Instant::now() + 30 * SECOND;
    while !done().await {
        assert!(Instant::now() < end, "not in time: {what}");
        tokio::task::yield_now().await;
    }
}

/// Waits until the store's queue for the lock `a` has this many entries.
pub(crate) async fn queued(locks: &Locks, count: usize) {
    let what = format!("{count} entries in the store's queue");
    eventually(&what, async || locks.inspect("a").await.unwrap().waiters.unwrap().len() == count).await;
}

pub(crate) async fn expect_empty(memory: &Memory) {
    eventually("an empty store", async || memory.is_empty()).await;
}

pub(crate) async fn poll_once<F: Future + Unpin>(future: &mut F) -> Option<F::Output> {
    poll_fn(|context| match Pin::new(&mut *future).poll(context) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}
