//! Older names that programs may still use. dlock itself uses none of them, except to keep them working.

use crate::memory::MemoryStore;
use crate::record::{ClockReading, RecordBackend, RecordStore};
use crate::session::{SessionBackend, SessionStore};
use crate::{Deadline, HolderId, InspectFields, Lock, LockInfo, LocksBuilder, Moment, ReleaseLock, Request, Result};
use async_trait::async_trait;
use std::path::Path;
use std::time::Duration;

/// Use [`InspectFields`].
#[deprecated(note = "use `backend::InspectFields`")]
pub type Shows = InspectFields;

/// Use [`ReleaseLock`].
#[deprecated(note = "use `ReleaseLock`")]
pub type ReleaseGuard = ReleaseLock;

/// Use [`MemoryStore`].
#[deprecated(note = "use `MemoryStore`")]
pub type Store = MemoryStore;

/// Use [`ClockReading`].
#[deprecated(note = "use `ClockReading`")]
pub type StoreReading = ClockReading;

/// The argument of [`RecordStore::hand_over`], which dlock does not call.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HandOver {
    /// How the stored text must begin.
    pub before: String,
    /// What replaces this beginning.
    pub after: String,
}

impl HandOver {
    /// Creates a hand-over from its two texts.
    pub fn new(before: String, after: String) -> Self {
        Self { before, after }
    }
}

/// Gives a store's backend the function `new`. Not every store can have it, because `Memory::new` takes no store.
pub trait HasNew: RecordStore {}

impl<S: HasNew> RecordBackend<S> {
    #[doc(hidden)]
    #[deprecated(note = "use `with_store`")]
    pub fn new(store: S) -> Self {
        Self::with_store(store)
    }
}

/// Gives the backend of a store that is a file the function `open`.
#[async_trait]
pub trait HasOpen: RecordStore + Sized {
    /// Opens the file.
    async fn open_file(path: &Path) -> Result<Self>;
}

impl<S: HasOpen> RecordBackend<S> {
    #[doc(hidden)]
    #[deprecated(note = "use `connect`, or `with_store` and the store's own `open`")]
    pub fn open<P: AsRef<Path>>(path: P) -> impl Future<Output = Result<Self>> + Send + use<S, P> {
        let path = path.as_ref().to_owned();
        async move { S::open_file(&path).await.map(Self::with_store) }
    }
}

/// Gives the backend of a store whose sessions have numbers the function `session_ids`.
pub trait HasSessionIds: SessionStore {
    /// The session's number.
    fn session_id(session: &Self::Session) -> i64;
}

impl<S: HasSessionIds> SessionBackend<S> {
    #[doc(hidden)]
    #[deprecated(note = "the backend's `Debug` output shows its sessions")]
    pub fn session_ids(&self) -> Vec<i64> {
        self.map_sessions(S::session_id)
    }
}

impl Lock {
    #[doc(hidden)]
    #[deprecated(note = "use `requested_ttl`")]
    pub fn granted_ttl(&self) -> Result<Duration> {
        self.requested_ttl()
    }
}

impl LocksBuilder {
    #[doc(hidden)]
    #[deprecated(note = "has no effect; see `local_window`")]
    pub fn local_queue(self, _: bool) -> Self {
        self
    }
}

impl Deadline {
    #[doc(hidden)]
    #[deprecated(note = "use `mark_gone`")]
    pub fn is_gone(&self, now: Moment) {
        self.mark_gone(now);
    }
}

impl Request {
    #[doc(hidden)]
    #[deprecated(note = "use `restart_with_new_id`")]
    pub fn start_anew(&self) -> HolderId {
        self.restart_with_new_id()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `report_queued`")]
    pub fn is_waiting(&self, info: Option<LockInfo>) {
        self.report_queued(info);
    }
}

#[cfg(unix)]
impl dyn crate::LockBackend {
    #[doc(hidden)]
    #[deprecated(note = "use `liveness_fd`")]
    pub fn sign_of_life(&self) -> Option<std::os::fd::OwnedFd> {
        self.liveness_fd()
    }
}
