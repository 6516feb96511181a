//! [`LazyBackend`]: connects to its store when it is first used.

use crate::backend::{NoteStore, Parked, SharedAttempt};
use crate::{
    Attempt, BoxFuture, Capabilities, Clock, Diagnosis, Error, ErrorKind, HolderId, Lease, LockBackend, LockInfo,
    LockKey, Request, Result,
};
use async_trait::async_trait;
use futures_core::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

type Connected = Result<Arc<dyn LockBackend>>;

/// Clones refer to the same connection.
#[derive(Clone)]
pub(crate) struct LazyBackend(Arc<LazyState>);

struct LazyState {
    name: &'static str,
    connect: Box<dyn Fn() -> BoxFuture<Connected> + Send + Sync>,
    attempt: SharedAttempt<Connected>,
    backend: OnceLock<Arc<dyn LockBackend>>,
    is_closed: AtomicBool,
}

impl LazyBackend {
    /// The future of `connect` must have a time limit.
    pub(crate) fn new(name: &'static str, connect: impl Fn() -> BoxFuture<Connected> + Send + Sync + 'static) -> Self {
        let connect = Box::new(connect);
        let is_closed = AtomicBool::new(false);
        Self(Arc::new(LazyState {
            name,
            connect,
            attempt: SharedAttempt::default(),
            backend: OnceLock::new(),
            is_closed,
        }))
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.0.backend.get().is_some()
    }

    /// Returns the backend, and connects if necessary. After a failure, the next call tries again.
    pub(crate) async fn connected(&self) -> Result<&Arc<dyn LockBackend>> {
        let LazyState { connect, attempt, backend, is_closed, .. } = &*self.0;
        if let Some(backend) = backend.get() {
            return Ok(backend);
        }
        let connected = attempt.reuse(Result::is_ok, || without_panic(connect())).await?;
        let connected = backend.get_or_init(|| connected);
        if is_closed.load(Ordering::SeqCst) {
            connected.close().await?;
            return Err(Error::closed());
        }
        Ok(connected)
    }
}

/// tokio panics if it can't start a thread to look up a host name. The next call must try again.
fn without_panic(connect: BoxFuture<Connected>) -> BoxFuture<Connected> {
    let panicked = |_| Err(Error::new(ErrorKind::Unexpected, "the backend panicked while it connected"));
    AssertUnwindSafe(connect).catch_unwind().map(move |connected| connected.unwrap_or_else(panicked)).boxed()
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl LockBackend for LazyBackend {
    fn name(&self) -> &'static str {
        self.0.backend.get().map_or(self.0.name, |backend| backend.name())
    }

    fn capabilities(&self) -> Capabilities {
        self.0.backend.get().map_or(Capabilities::BASE, |backend| backend.capabilities())
    }

    fn clock(&self) -> Clock {
        Clock::system()
    }

    async fn try_acquire(&self, request: &Request) -> Result<Attempt> {
        self.connected().await?.try_acquire(request).await
    }

    async fn acquire(&self, request: &Request) -> Result<Attempt> {
        self.connected().await?.acquire(request).await
    }

    async fn withdraw(&self, request: &Request) -> Result<()> {
        self.connected().await?.withdraw(request).await
    }

    async fn inspect(&self, key: &LockKey) -> Result<LockInfo> {
        self.connected().await?.inspect(key).await
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        let this = self.clone();
        let prefix = prefix.to_owned();
        stream::once(async move { this.connected().await.map(|backend| backend.list(&prefix)) }).try_flatten().boxed()
    }

    async fn break_lock(&self, key: &LockKey, holder: &HolderId) -> Result<bool> {
        self.connected().await?.break_lock(key, holder).await
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        self.0.backend.get()?.notes()
    }

    fn longest_parking(&self) -> Duration {
        self.0.backend.get().map_or(Duration::ZERO, |backend| backend.longest_parking())
    }

    fn can_park(&self) -> bool {
        self.0.backend.get().is_some_and(|backend| backend.can_park())
    }

    async fn adopt(&self, request: &Request, parked: &Parked) -> Result<Option<Arc<dyn Lease>>> {
        self.connected().await?.adopt(request, parked).await
    }

    async fn prolong(&self, request: &Request, parked: &Parked) -> Result<bool> {
        self.connected().await?.prolong(request, parked).await
    }

    async fn prolong_at_least(&self, request: &Request, parked: &Parked) -> Result<bool> {
        self.connected().await?.prolong_at_least(request, parked).await
    }

    async fn diagnose(&self) -> Result<Diagnosis> {
        self.connected().await?.diagnose().await
    }

    async fn close(&self) -> Result<()> {
        self.0.is_closed.store(true, Ordering::SeqCst);
        match self.0.backend.get() {
            Some(backend) => backend.close().await,
            None => Ok(()),
        }
    }

    #[cfg(unix)]
    fn liveness_fd(&self) -> Option<std::os::fd::OwnedFd> {
        self.0.backend.get()?.liveness_fd()
    }
}

impl fmt::Debug for LazyBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_connected = self.0.backend.get().is_some();
        f.debug_struct("LazyBackend").field("store", &self.0.name).field("is_connected", &is_connected).finish()
    }
}
