//! [`OffsetBackend`]: adds the URL parameter `token_offset` to every fencing token of a store.

use crate::backend::{Note, NoteScan, NoteStore, NoteSwap, Parked, SkippedTexts};
use crate::types::refusals::Refusals;
use crate::{
    Attempt, Capabilities, Clock, Deadline, Diagnosis, Error, ErrorKind, FencingToken, HolderId, Lease, LockBackend,
    LockInfo, LockKey, Moment, Release, Request, Result,
};
use async_trait::async_trait;
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The store keeps its own tokens, so clients with different offsets still exclude each other.
pub(crate) struct OffsetBackend {
    inner: Arc<dyn LockBackend>,
    offset: Offset,
    /// Whether a client reads the notes, and not a move.
    is_for_client: bool,
}

impl fmt::Debug for OffsetBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OffsetBackend").field("store", &self.inner.name()).field("offset", &self.offset).finish()
    }
}

#[derive(Clone, Copy, Debug)]
struct Offset(u64);

impl Offset {
    fn token(self, token: FencingToken) -> FencingToken {
        FencingToken(token.0.saturating_add(self.0))
    }

    fn info(self, mut info: LockInfo) -> LockInfo {
        let tokens = info.holders.iter_mut().map(|holder| &mut holder.token).chain([&mut info.last_token]);
        tokens.flatten().for_each(|token| *token = self.token(*token));
        info
    }

    fn lease(self, inner: Arc<dyn Lease>) -> Arc<dyn Lease> {
        Arc::new(OffsetLease { inner, offset: self })
    }

    /// The name that the store knows. `None` if the token is too small to be one of this store.
    fn in_store(self, parked: &Parked) -> Option<Parked> {
        Some(Parked::new(parked.holder.clone(), FencingToken(parked.token.0.checked_sub(self.0)?)))
    }
}

impl OffsetBackend {
    pub(crate) fn wrap(inner: Arc<dyn LockBackend>, offset: u64) -> Arc<dyn LockBackend> {
        if offset == 0 { inner } else { Arc::new(Self { inner, offset: Offset(offset), is_for_client: false }) }
    }

    /// Like [`wrap`](Self::wrap), but shows only the refusals that concern this offset (rule M7).
    pub(crate) fn for_client(inner: Arc<dyn LockBackend>, offset: u64) -> Arc<dyn LockBackend> {
        Arc::new(Self { inner, offset: Offset(offset), is_for_client: true })
    }

    fn inner_notes(&self) -> Result<&dyn NoteStore> {
        self.inner.notes().ok_or_else(|| Error::new(ErrorKind::Unsupported, "this store keeps no notes"))
    }

    fn attempt(&self, attempt: Attempt) -> Result<Attempt> {
        Ok(match attempt {
            Attempt::Acquired(lease) => {
                let lease = self.offset.lease(lease);
                // With this effect, the client withdraws the request.
                lease.last_token().check_range().map_err(|error| error.with_effect(crate::Effect::Unknown))?;
                Attempt::Acquired(lease)
            }
            Attempt::Held(info) => Attempt::Held(self.offset.info(info)),
        })
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl LockBackend for OffsetBackend {
    fn name(&self) -> &'static str {
        self.inner.name()
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn clock(&self) -> Clock {
        self.inner.clock()
    }

    async fn try_acquire(&self, request: &Request) -> Result<Attempt> {
        self.attempt(self.inner.try_acquire(request).await?)
    }

    async fn acquire(&self, request: &Request) -> Result<Attempt> {
        let mut answer = self.inner.acquire(request);
        let mut reports = request.reports();
        // The store reports the lock's state to the request, with its own tokens.
        let attempt = std::future::poll_fn(|context| {
            let polled = answer.as_mut().poll(context);
            if request.reports() != reports {
                request.report_queued(request.last_seen().map(|info| self.offset.info(info)));
                reports = request.reports();
            }
            polled
        });
        match attempt.await? {
            Attempt::Held(info) if request.last_seen().as_ref() == Some(&info) => Ok(Attempt::Held(info)),
            attempt => self.attempt(attempt),
        }
    }

    async fn withdraw(&self, request: &Request) -> Result<()> {
        self.inner.withdraw(request).await
    }

    async fn inspect(&self, key: &LockKey) -> Result<LockInfo> {
        Ok(self.offset.info(self.inner.inspect(key).await?))
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        let offset = self.offset;
        self.inner.list(prefix).map_ok(move |info| offset.info(info)).boxed()
    }

    async fn break_lock(&self, key: &LockKey, holder: &HolderId) -> Result<bool> {
        self.inner.break_lock(key, holder).await
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        let notes = self.inner.notes()?;
        Some(if self.is_for_client { self } else { notes })
    }

    fn longest_parking(&self) -> Duration {
        self.inner.longest_parking()
    }

    fn can_park(&self) -> bool {
        self.inner.can_park()
    }

    async fn adopt(&self, request: &Request, parked: &Parked) -> Result<Option<Arc<dyn Lease>>> {
        let Some(parked) = self.offset.in_store(parked) else { return Ok(None) };
        Ok(self.inner.adopt(request, &parked).await?.map(|lease| self.offset.lease(lease)))
    }

    async fn prolong(&self, request: &Request, parked: &Parked) -> Result<bool> {
        let Some(parked) = self.offset.in_store(parked) else { return Ok(false) };
        self.inner.prolong(request, &parked).await
    }

    async fn prolong_at_least(&self, request: &Request, parked: &Parked) -> Result<bool> {
        let Some(parked) = self.offset.in_store(parked) else { return Ok(false) };
        self.inner.prolong_at_least(request, &parked).await
    }

    async fn diagnose(&self) -> Result<Diagnosis> {
        self.inner.diagnose().await
    }

    async fn close(&self) -> Result<()> {
        self.inner.close().await
    }

    #[cfg(unix)]
    fn liveness_fd(&self) -> Option<std::os::fd::OwnedFd> {
        self.inner.liveness_fd()
    }
}

#[async_trait]
impl NoteStore for OffsetBackend {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        match self.inner_notes()?.read_note(name).await? {
            Some(note) if *name == Refusals::name()? => {
                let own = Refusals::of(Some(&note))?.seen_with(self.offset.0);
                Ok(Some(Note::new(own.into_text(), note.version)))
            }
            note => Ok(note),
        }
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        self.inner_notes()?.swap_note(name, expected, text).await
    }

    async fn swap_note_versioned(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<NoteSwap> {
        self.inner_notes()?.swap_note_versioned(name, expected, text).await
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        futures_util::stream::iter(self.inner.notes().map(|notes| notes.list_notes(prefix))).flatten().boxed()
    }

    fn scan_notes(&self, prefix: &str, skipped: SkippedTexts) -> NoteScan {
        futures_util::stream::iter(self.inner.notes().map(|notes| notes.scan_notes(prefix, skipped))).flatten().boxed()
    }
}

struct OffsetLease {
    inner: Arc<dyn Lease>,
    offset: Offset,
}

impl fmt::Debug for OffsetLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OffsetLease").field("token", &self.token()).finish_non_exhaustive()
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Lease for OffsetLease {
    fn holder(&self) -> HolderId {
        self.inner.holder()
    }

    fn token(&self) -> FencingToken {
        self.offset.token(self.inner.token())
    }

    fn last_token(&self) -> FencingToken {
        self.offset.token(self.inner.last_token())
    }

    fn fence_floor(&self) -> Option<FencingToken> {
        self.inner.fence_floor().map(|floor| self.offset.token(floor))
    }

    fn ttl(&self) -> Duration {
        self.inner.ttl()
    }

    fn deadline(&self) -> &Deadline {
        self.inner.deadline()
    }

    async fn renew(&self, answer_by: Moment) -> Result<()> {
        self.inner.renew(answer_by).await
    }

    async fn release(&self, answer_by: Moment) -> Result<Release> {
        self.inner.release(answer_by).await
    }

    async fn park(&self, request: &Request) -> Result<Option<Parked>> {
        Ok(self.inner.park(request).await?.map(|parked| Parked::new(parked.holder, self.offset.token(parked.token))))
    }
}
