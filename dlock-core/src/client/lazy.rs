//! [`LazyBackend`]: has a connected backend only from its first use until `close`.
//!
//! A program may keep the handles of a closed client. A driver's pools and channels would then keep their file
//! descriptors, and those of the client's runtime.

use crate::backend::note_scan::with_texts;
use crate::backend::{NoteScan, NoteStore, NoteSwap, Parked, SharedAttempt, SkippedTexts};
use crate::types::note::Note;
use crate::{
    Attempt, BoxFuture, Capabilities, Clock, Diagnosis, Error, ErrorKind, HolderId, Lease, LockBackend, LockInfo,
    LockKey, Request, Result,
};
use async_trait::async_trait;
use futures_core::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

type Connected = Result<Arc<dyn LockBackend>>;
type Connect = Box<dyn Fn() -> BoxFuture<Connected> + Send + Sync>;

/// Clones refer to the same connection.
#[derive(Clone)]
pub(crate) struct LazyBackend(Arc<LazyState>);

struct LazyState {
    /// `None` if the backend was connected from the start.
    connect: Option<Connect>,
    attempt: SharedAttempt<Connected>,
    /// Unlike a mutex, a reader in another thread can't block a forked child.
    connection: RwLock<Connection>,
}

struct Connection {
    backend: Option<Arc<dyn LockBackend>>,
    /// What the methods without a request return while there is no backend.
    abilities: Abilities,
    has_connected: bool,
    is_closed: bool,
}

struct Abilities {
    name: &'static str,
    capabilities: Capabilities,
    clock: Clock,
    has_notes: bool,
    can_park: bool,
    longest_parking: Duration,
}

impl Abilities {
    fn of(backend: &dyn LockBackend) -> Self {
        Self {
            name: backend.name(),
            capabilities: backend.capabilities(),
            clock: backend.clock(),
            has_notes: backend.notes().is_some(),
            can_park: backend.can_park(),
            longest_parking: backend.longest_parking(),
        }
    }
}

impl LazyBackend {
    /// The future of `connect` must have a time limit.
    pub(crate) fn new(name: &'static str, connect: impl Fn() -> BoxFuture<Connected> + Send + Sync + 'static) -> Self {
        Self::unconnected(name, Some(Box::new(connect)))
    }

    fn unconnected(name: &'static str, connect: Option<Connect>) -> Self {
        let abilities = Abilities {
            name,
            capabilities: Capabilities::BASE,
            clock: Clock::system(),
            has_notes: false,
            can_park: false,
            longest_parking: Duration::ZERO,
        };
        let connection = RwLock::new(Connection { backend: None, abilities, has_connected: false, is_closed: false });
        Self(Arc::new(LazyState { connect, attempt: SharedAttempt::default(), connection }))
    }

    /// Wraps a backend that is already connected.
    pub(crate) fn of(backend: Arc<dyn LockBackend>) -> Self {
        let this = Self::unconnected(backend.name(), None);
        this.keep(&backend);
        this
    }

    fn read(&self) -> RwLockReadGuard<'_, Connection> {
        self.0.connection.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Connection> {
        self.0.connection.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn backend(&self) -> Option<Arc<dyn LockBackend>> {
        self.read().backend.clone()
    }

    /// Returns `false` if `close` has come first.
    fn keep(&self, backend: &Arc<dyn LockBackend>) -> bool {
        let abilities = Abilities::of(&**backend);
        let mut connection = self.write();
        if !connection.is_closed {
            *connection =
                Connection { backend: Some(backend.clone()), abilities, has_connected: true, is_closed: false };
        }
        !connection.is_closed
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.read().has_connected
    }

    /// Returns the backend, and connects if necessary. After a failure, the next call tries again.
    pub(crate) async fn connected(&self) -> Connected {
        if let Some(backend) = self.backend() {
            return Ok(backend);
        }
        let is_closed = self.read().is_closed;
        let (Some(connect), false) = (&self.0.connect, is_closed) else { return Err(Error::closed()) };
        let backend = self.0.attempt.reuse(Result::is_ok, || without_panic(connect())).await?;
        if self.keep(&backend) {
            return Ok(backend);
        }
        self.0.attempt.clear();
        backend.close().await?;
        Err(Error::closed())
    }
}

fn notes_of(backend: &dyn LockBackend) -> Result<&dyn NoteStore> {
    backend.notes().ok_or_else(|| Error::new(ErrorKind::Unsupported, "this store keeps no notes"))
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
        self.read().abilities.name
    }

    fn capabilities(&self) -> Capabilities {
        self.backend().map_or_else(|| self.read().abilities.capabilities, |backend| backend.capabilities())
    }

    fn clock(&self) -> Clock {
        self.read().abilities.clock.clone()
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
        self.read().abilities.has_notes.then_some(self as _)
    }

    fn longest_parking(&self) -> Duration {
        self.backend().map_or_else(|| self.read().abilities.longest_parking, |backend| backend.longest_parking())
    }

    fn can_park(&self) -> bool {
        self.backend().map_or_else(|| self.read().abilities.can_park, |backend| backend.can_park())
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
        self.write().is_closed = true;
        // Calls in flight may still need the backend while it closes.
        let closed = match self.backend() {
            Some(backend) => backend.close().await,
            None => Ok(()),
        };
        let backend = self.write().backend.take();
        self.0.attempt.clear();
        drop(backend);
        closed
    }

    #[cfg(unix)]
    fn liveness_fd(&self) -> Option<std::os::fd::OwnedFd> {
        self.backend()?.liveness_fd()
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl NoteStore for LazyBackend {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        notes_of(&*self.connected().await?)?.read_note(name).await
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        notes_of(&*self.connected().await?)?.swap_note(name, expected, text).await
    }

    async fn swap_note_versioned(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<NoteSwap> {
        notes_of(&*self.connected().await?)?.swap_note_versioned(name, expected, text).await
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        with_texts(self.scan_notes(prefix, SkippedTexts::None))
    }

    fn scan_notes(&self, prefix: &str, skipped: SkippedTexts) -> NoteScan {
        let this = self.clone();
        let prefix = prefix.to_owned();
        stream::once(async move { Ok::<_, Error>(notes_of(&*this.connected().await?)?.scan_notes(&prefix, skipped)) })
            .try_flatten()
            .boxed()
    }
}

impl fmt::Debug for LazyBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let (None, Some(backend)) = (&self.0.connect, self.backend()) {
            return backend.fmt(f);
        }
        f.debug_struct("LazyBackend").field("store", &self.name()).field("is_connected", &self.is_connected()).finish()
    }
}
