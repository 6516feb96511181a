//! [`Watched`]: a store in memory that counts requests, and lets a test act between a request and its reply.

use async_trait::async_trait;
use dlock_core::backend::{Attempt, Capabilities, LockBackend, Note, NoteStore, Request};
use dlock_core::memory::Memory;
use dlock_core::{Clock, Error, ErrorKind, HolderId, LockInfo, LockKey, Result};
use futures_core::stream::BoxStream;
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub(crate) struct Watched {
    memory: Memory,
    /// The clock of the client, which may be a little ahead of the store's.
    pub(crate) clock: Clock,
    pub(crate) requests: Arc<AtomicUsize>,
    /// How many more notes the client writes before it fails as if it had crashed.
    pub(crate) writes_left: Arc<AtomicUsize>,
    /// How much of tokio's time passes before a note is written.
    pub(crate) write_delay: Duration,
    /// The same for a request for a lock.
    pub(crate) lock_delay: Duration,
    after_first_note: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl Watched {
    pub(crate) fn new(memory: &Memory) -> Self {
        Self {
            memory: memory.another_client(),
            clock: memory.clock(),
            requests: Arc::default(),
            writes_left: Arc::new(AtomicUsize::new(usize::MAX)),
            write_delay: Duration::ZERO,
            lock_delay: Duration::ZERO,
            after_first_note: Mutex::default(),
        }
    }

    /// Calls `act` when the store has written the first note, before the client gets the reply.
    pub(crate) fn after_first_note(self, act: impl FnOnce() + Send + 'static) -> Self {
        *self.after_first_note.lock().unwrap() = Some(Box::new(act));
        self
    }

    fn reach(&self) -> &Memory {
        self.requests.fetch_add(1, Ordering::Relaxed);
        &self.memory
    }
}

impl fmt::Debug for Watched {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watched").finish_non_exhaustive()
    }
}

#[async_trait]
impl LockBackend for Watched {
    fn name(&self) -> &'static str {
        "watched"
    }

    fn capabilities(&self) -> Capabilities {
        self.memory.capabilities()
    }

    fn clock(&self) -> Clock {
        self.clock.clone()
    }

    async fn try_acquire(&self, request: &Request) -> Result<Attempt> {
        self.reach().try_acquire(request).await
    }

    async fn acquire(&self, request: &Request) -> Result<Attempt> {
        if !self.lock_delay.is_zero() {
            tokio::time::sleep(self.lock_delay).await;
        }
        self.reach().acquire(request).await
    }

    async fn withdraw(&self, request: &Request) -> Result<()> {
        self.reach().withdraw(request).await
    }

    async fn inspect(&self, key: &LockKey) -> Result<LockInfo> {
        self.reach().inspect(key).await
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        self.reach().list(prefix)
    }

    async fn break_lock(&self, key: &LockKey, holder: &HolderId) -> Result<bool> {
        self.reach().break_lock(key, holder).await
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(self)
    }

    async fn close(&self) -> Result<()> {
        self.memory.close().await
    }
}

#[async_trait]
impl NoteStore for Watched {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        self.reach().store().read_note(name).await
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        if self.writes_left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_err() {
            return Err(Error::new(ErrorKind::Unavailable, "the client has crashed"));
        }
        if !self.write_delay.is_zero() {
            tokio::time::sleep(self.write_delay).await;
        }
        let is_written = self.reach().store().swap_note(name, expected, text).await;
        let act = self.after_first_note.lock().unwrap().take();
        act.into_iter().for_each(|act| act());
        // The reply is lost if `act` has switched the store off.
        self.memory.store().read_note(name).await.and(is_written)
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        self.reach().store().list_notes(prefix)
    }
}
