//! Helpers that the client tests share.
#![allow(dead_code, reason = "each test program uses a part of it")]

use async_trait::async_trait;
use dlock_core::backend::{Attempt, Capabilities, LockBackend, NoteStore, Parked, Request};
use dlock_core::memory::Memory;
use dlock_core::{Clock, HolderId, LockInfo, LockKey, Locks, LocksBuilder, Result};
use futures_core::future::BoxFuture;
use futures_core::stream::BoxStream;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

pub(crate) const SECOND: Duration = Duration::from_secs(1);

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

/// The stages of a request at which [`Hooked`] calls the test's function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// `try_acquire` is about to contact the store.
    Try,
    /// The store has carried out `try_acquire`, but the reply has not arrived yet.
    TryReply,
    /// `acquire` is about to contact the store.
    Acquire,
    /// `acquire` is waiting in the store's queue.
    Wait,
    /// `withdraw` is about to contact the store.
    Withdraw,
    /// `prolong` is about to contact the store.
    Prolong,
}

/// A function that delays a request or makes it fail.
type Hook = dyn Fn(Step, &Request) -> BoxFuture<'static, Result<()>> + Send + Sync;

/// An in-memory backend that lets tests inject faults at each stage of a request.
pub(crate) struct Hooked {
    pub(crate) memory: Memory,
    hook: Box<Hook>,
}

impl Hooked {
    pub(crate) fn new(hook: impl Fn(Step, &Request) -> BoxFuture<'static, Result<()>> + Send + Sync + 'static) -> Self {
        Self { memory: Memory::new(), hook: Box::new(hook) }
    }
}

impl fmt::Debug for Hooked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hooked").finish_non_exhaustive()
    }
}

#[async_trait]
impl LockBackend for Hooked {
    fn name(&self) -> &'static str {
        "hooked"
    }

    fn capabilities(&self) -> Capabilities {
        // This backend stands for a server, which keeps the locks of a process that has ended.
        Capabilities { death_seen_within: None, ..self.memory.capabilities() }
    }

    fn clock(&self) -> Clock {
        self.memory.clock()
    }

    async fn try_acquire(&self, request: &Request) -> Result<Attempt> {
        (self.hook)(Step::Try, request).await?;
        let attempt = self.memory.try_acquire(request).await?;
        (self.hook)(Step::TryReply, request).await?;
        Ok(attempt)
    }

    async fn acquire(&self, request: &Request) -> Result<Attempt> {
        if request.cancel().is_fired() {
            // A backend sends no request if the acquisition was already cancelled.
            return Ok(Attempt::Held(LockInfo::free(request.key().clone())));
        }
        (self.hook)(Step::Acquire, request).await?;
        tokio::select! {
            biased;
            Err(error) = (self.hook)(Step::Wait, request) => Err(error),
            attempt = self.memory.acquire(request) => attempt,
        }
    }

    async fn withdraw(&self, request: &Request) -> Result<()> {
        (self.hook)(Step::Withdraw, request).await?;
        self.memory.withdraw(request).await
    }

    async fn inspect(&self, key: &LockKey) -> Result<LockInfo> {
        self.memory.inspect(key).await
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        self.memory.list(prefix)
    }

    async fn break_lock(&self, key: &LockKey, holder: &HolderId) -> Result<bool> {
        self.memory.break_lock(key, holder).await
    }

    fn can_park(&self) -> bool {
        self.memory.can_park()
    }

    async fn prolong(&self, request: &Request, parked: &Parked) -> Result<bool> {
        (self.hook)(Step::Prolong, request).await?;
        self.memory.prolong(request, parked).await
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        self.memory.notes()
    }

    async fn close(&self) -> Result<()> {
        self.memory.close().await
    }
}
