//! [`SessionBackend`]: turns any [`SessionStore`] into a [`LockBackend`].

use super::finished_job;
use super::lease::SessionLease;
use super::open_session::{EntryRef, OpenSession};
use super::parking::{Mover, NewTime};
use super::pool::SessionPool;
use super::watching::{News, Watcher};
use super::{Queue, QueueEntry, SessionStore, TryEnqueue};
use crate::backend::engine::Engine;
use crate::backend::listing::in_groups;
use crate::backend::{Lease, NoteStore, Parked};
use crate::{
    Attempt, Capabilities, Clock, Effect, Error, ErrorKind, HolderId, LockBackend, LockInfo, LockKey, Mode, Moment,
    Request, Result, Standing, StoreUrl, backoff,
};
use async_trait::async_trait;
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// Turns any [`SessionStore`] into a [`LockBackend`]. Clones share the same sessions.
///
/// Once all clones and leases are dropped, the sessions expire after one TTL. Call [`close`](LockBackend::close) to end
/// them sooner.
pub struct SessionBackend<S: SessionStore>(pub(super) Arc<SessionPool<S>>);

/// A waiter reads the queue at least this often, in case a proxy drops the watch events.
const READ_AGAIN: Duration = Duration::from_secs(30);

/// How long a client waits for a lock before it fetches the holders' labels. Labels are only informational, so the
/// extra request is not worth it for a short wait.
const SHORT_WAIT: Duration = Duration::from_millis(500);

/// The number of locks in one page of a listing.
const PAGE: usize = 100;

/// Only this many pages are in flight, so that keep-alives don't queue behind a long listing.
const PAGES_AT_ONCE: usize = 2;

/// The number of locks that `list` reads at the same time if a page lacks them.
const LISTED_AT_ONCE: usize = 16;

/// The outcome of waiting in the store's queue.
enum WaitOutcome {
    Holds(QueueEntry),
    /// The lock is in use in this mode, which is incompatible with the requested mode. The entry was deleted.
    Disagrees(Mode),
    /// The entry is gone, or its session has ended.
    Gone,
    /// The request was cancelled, and its entry was deleted.
    Cancelled,
}

impl<S: SessionStore> SessionBackend<S> {
    /// The store's capabilities with the default server configuration.
    pub const CAPABILITIES: Capabilities = S::CAPABILITIES;

    /// Connects to the servers that a URL specifies. The current tokio runtime runs the tasks that keep the sessions
    /// alive.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// - [`Unavailable`](ErrorKind::Unavailable) if no server responds within the URL's `op_timeout`
    /// - [`Unauthorized`](ErrorKind::Unauthorized) if the servers reject the user
    /// - [`InvalidConfig`](ErrorKind::InvalidConfig) if the URL is invalid
    /// - [`Unsupported`](ErrorKind::Unsupported) if the servers are too old
    ///
    /// # Panics
    /// Panics outside a tokio runtime.
    pub async fn connect(url: &StoreUrl) -> Result<Self> {
        let clock = Clock::system();
        let op_timeout = url.op_timeout()?;
        let store = clock.timeout_at(clock.now() + op_timeout, S::connect(url)).await;
        let store = store.unwrap_or_else(|| {
            Err(Error::new(ErrorKind::Unavailable, "no server answered in time; check the hosts in the URL"))
        });
        Ok(Self::new(store?, clock, op_timeout))
    }

    /// Creates a backend for a store that is already connected. `op_timeout` is the timeout for calls without a
    /// [`Request`].
    ///
    /// # Panics
    /// Panics outside a tokio runtime.
    pub fn with_store(store: S, op_timeout: Duration) -> Self {
        Self::new(store, Clock::system(), op_timeout)
    }

    pub(crate) fn new(store: S, clock: Clock, op_timeout: Duration) -> Self {
        Self(Arc::new(SessionPool::new(store, clock, op_timeout)))
    }

    /// Chooses a session for the request, and protects the request's queue entry from clean-up.
    async fn need_entry(&self, request: &Request, answer_by: Moment) -> Result<EntryRef<S>> {
        let entry = self.0.need_entry(request, &request.holder(), answer_by).await?;
        if entry.is_repeated || !(request.is_in_doubt() || request.was_queued()) {
            return Ok(entry);
        }
        // An earlier session may still have an entry with this id. The request must not reuse that entry, because the
        // earlier session can end at any time (rule R6).
        entry.forget();
        self.0.need_entry(request, &request.restart_with_new_id(), answer_by).await
    }

    async fn grant(&self, entry: EntryRef<S>, own: QueueEntry, request: &Request) -> Result<Attempt> {
        let answer_by = self.0.clock.now() + request.op_timeout();
        if let Err(error) = own.first_token().last_of_revision().check_range() {
            // `dlock-core` removes the entry.
            return Err(error.with_effect(Effect::Unknown));
        }
        if let Err(error) = entry.session.ensure_time_left(answer_by).await {
            entry.keep_for_retry();
            return Err(error.with_effect(Effect::Unknown));
        }
        Ok(Attempt::Acquired(Arc::new(SessionLease::new(self.0.clone(), entry, own, request.key().clone()))))
    }

    /// If a finished job that has ended is in the way, removes it and tries again.
    async fn try_enqueue(&self, entry: &EntryRef<S>, request: &Request, answer_by: Moment) -> Result<TryEnqueue> {
        let store = &self.0.store;
        let session = &entry.session;
        let try_once = || entry.add(answer_by, store.try_enqueue(&session.handle, request, entry.is_repeated));
        let tried = try_once().await?;
        let TryEnqueue::Held(info) = &tried else { return Ok(tried) };
        match finished_job::holding(info, &self.0.clock) {
            Some((job, ends)) if ends <= self.0.clock.now() => {
                session.call(answer_by, store.break_lock(Some(&session.handle), request.key(), &job)).await?;
                try_once().await
            }
            _ => Ok(tried),
        }
    }

    async fn enqueue_and_wait(&self, entry: &EntryRef<S>, request: &Request) -> Result<WaitOutcome> {
        let answer_by = self.0.clock.now() + request.op_timeout();
        let added = self.0.store.enqueue(&entry.session.handle, request, entry.is_repeated);
        let (own, queue) = entry.add(answer_by, added).await?;
        let waited = self.wait(&entry.session, request, own, queue).await;
        // `dlock-core` removes the entry after an error. Once the store has confirmed the entry, no request in flight
        // can add another one.
        let effect = if request.was_queued() { Effect::NotApplied } else { Effect::Unknown };
        waited.map_err(|error| error.with_effect(effect))
    }

    async fn wait(
        &self,
        session: &OpenSession<S>,
        request: &Request,
        own: QueueEntry,
        mut queue: Queue,
    ) -> Result<WaitOutcome> {
        let store = &self.0.store;
        let handle = &session.handle;
        let key = request.key();
        let answer_by = || self.0.clock.now() + request.op_timeout();
        loop {
            match queue.standing_of(&own) {
                None => return Ok(WaitOutcome::Gone),
                Some(Standing::Holds) => return Ok(WaitOutcome::Holds(own)),
                Some(Standing::Disagrees(other)) => {
                    session.call(answer_by(), store.delete(handle, &own)).await?;
                    return Ok(WaitOutcome::Disagrees(other));
                }
                Some(Standing::Waits { .. }) => queue.check_format()?,
            }
            let info = queue.info(key);
            let has_details = info.holders.iter().all(|holder| holder.label.is_some());
            let (job, job_ends) = finished_job::holding(&info, &self.0.clock).unzip();
            request.report_queued(Some(info));
            let waiter = Watcher { session, request, own: &own, queue: &queue };
            queue = tokio::select! {
                biased;
                () = request.cancel().fired() => {
                    session.call(answer_by(), store.delete(handle, &own)).await?;
                    return Ok(WaitOutcome::Cancelled);
                }
                _ = session.deadline.ended() => return Ok(WaitOutcome::Gone),
                news = waiter.news() => match news? {
                    News::HandedOver => return Ok(WaitOutcome::Holds(own)),
                    News::Queue(latest) => latest,
                },
                () = self.0.clock.sleep_until(job_ends.unwrap_or(Moment::MAX)) => {
                    // The wall clock may have been set back in the meantime.
                    let has_ended = !finished_job::as_of_now(queue.info(key), &self.0.clock).is_held();
                    if has_ended && let Some(job) = job {
                        session.call(answer_by(), store.break_lock(Some(handle), key, &job)).await?;
                    }
                    waiter.read().await?
                }
                () = self.report_details(request, has_details) => waiter.read().await?,
            };
        }
    }

    /// If holder labels are missing, waits for [`SHORT_WAIT`], then fetches and reports them. Resolves when it is time
    /// to read the queue again.
    async fn report_details(&self, request: &Request, has_details: bool) {
        let clock = &self.0.clock;
        let read_again = clock.now() + READ_AGAIN;
        if !has_details {
            clock.sleep(SHORT_WAIT).await;
            let inspected = self.inspect(request.key());
            if let Some(Ok(info)) = clock.timeout_at(clock.now() + request.op_timeout(), inspected).await {
                request.report_queued(Some(info));
            }
        }
        clock.sleep_until(read_again).await;
    }

    /// Returns the locks in the order of their keys.
    async fn read_page(self, keys: Vec<LockKey>) -> BoxStream<'static, Result<LockInfo>> {
        let session = self.0.any();
        let page = self.0.store.inspect_page(session.as_ref().map(|session| &session.handle), &keys).await;
        let mut page: BTreeMap<_, _> = page.into_iter().map(|info| (info.key.clone(), info)).collect();
        let locks = keys.into_iter().map(move |key| {
            let this = self.clone();
            let found = page.remove(&key);
            async move {
                match found {
                    Some(info) => Ok(finished_job::as_of_now(info, &this.0.clock)),
                    None => this.inspect(&key).await.map_err(|error| error.during("list", Some(&key))),
                }
            }
        });
        in_groups(locks, LISTED_AT_ONCE).boxed()
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<S: SessionStore> LockBackend for SessionBackend<S> {
    fn name(&self) -> &'static str {
        S::NAME
    }

    fn capabilities(&self) -> Capabilities {
        Engine::Sessions.answers();
        self.0.store.capabilities()
    }

    fn clock(&self) -> Clock {
        self.0.clock.clone()
    }

    async fn try_acquire(&self, request: &Request) -> Result<Attempt> {
        let answer_by = self.0.clock.now() + request.op_timeout();
        let entry = self.need_entry(request, answer_by).await?;
        if entry.is_unwanted(request) {
            entry.forget();
            return Ok(Attempt::Held(LockInfo::free(request.key().clone())));
        }
        match self.try_enqueue(&entry, request, answer_by).await {
            Ok(TryEnqueue::Holds(own)) => self.grant(entry, own, request).await,
            Ok(TryEnqueue::Held(info)) => {
                entry.forget();
                Ok(Attempt::Held(info))
            }
            Ok(TryEnqueue::Disagrees(other)) => {
                entry.forget();
                Err(request.mode_conflict(other))
            }
            Err(error) => {
                entry.keep_for_retry();
                Err(error)
            }
        }
    }

    async fn acquire(&self, request: &Request) -> Result<Attempt> {
        let clock = &self.0.clock;
        let mut pauses = backoff();
        while !request.cancel().is_fired() {
            let entry = self.need_entry(request, clock.now() + request.op_timeout()).await?;
            if entry.is_unwanted(request) {
                entry.forget();
                break;
            }
            match self.enqueue_and_wait(&entry, request).await {
                Ok(WaitOutcome::Holds(own)) => return self.grant(entry, own, request).await,
                Ok(WaitOutcome::Disagrees(other)) => {
                    entry.forget();
                    return Err(request.mode_conflict(other));
                }
                Ok(WaitOutcome::Cancelled) => {
                    entry.forget();
                    break;
                }
                Err(error) if !entry.session.has_ended() => {
                    entry.keep_for_retry();
                    return Err(error);
                }
                // The entry is gone, or will be deleted along with its session. The request rejoins the queue (rule
                // R6).
                Ok(WaitOutcome::Gone) | Err(_) => entry.forget(),
            }
            request.restart_with_new_id();
            clock.timeout_at(clock.now() + pauses.next().unwrap_or_default(), request.cancel().fired()).await;
        }
        Ok(Attempt::Held(request.last_seen().unwrap_or_else(|| LockInfo::free(request.key().clone()))))
    }

    async fn withdraw(&self, request: &Request) -> Result<()> {
        let answer_by = self.0.clock.now() + request.op_timeout();
        // Without an open session, there is no entry to delete, because the store deletes the entries of ended
        // sessions.
        let mut sessions = self.0.current(request.ttl());
        if let Some(own) = sessions.iter().find(|session| session.may_have(&request.holder())) {
            sessions = vec![own.clone()];
        }
        for session in sessions {
            session.call(answer_by, self.0.store.withdraw(&session.handle, request)).await?;
            session.forget_entry(&request.holder());
            if request.is_adoption() {
                Mover::new(&self.0, request).undo_adoption(&session).await?;
            }
        }
        Ok(())
    }

    async fn inspect(&self, key: &LockKey) -> Result<LockInfo> {
        let session = self.0.any();
        let info = self.0.store.inspect(session.as_ref().map(|session| &session.handle), key).await?;
        Ok(finished_job::as_of_now(info, &self.0.clock))
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        let this = self.clone();
        let prefix = prefix.to_owned();
        let locks = async move {
            let session = this.0.any();
            let keys = this.0.store.keys(session.as_ref().map(|session| &session.handle), &prefix).await?;
            let keys = Vec::from_iter(BTreeSet::from_iter(keys));
            let pages: Vec<_> = keys.chunks(PAGE).map(|keys| this.clone().read_page(keys.to_vec())).collect();
            Ok::<_, Error>(in_groups(pages.into_iter(), PAGES_AT_ONCE).flatten())
        };
        let is_in_use = |info: &Result<LockInfo>| {
            let is_free =
                info.as_ref().is_ok_and(|info| !info.is_held() && info.waiters.as_ref().is_none_or(Vec::is_empty));
            std::future::ready(!is_free)
        };
        futures_util::stream::once(locks).try_flatten().filter(is_in_use).boxed()
    }

    async fn break_lock(&self, key: &LockKey, holder: &HolderId) -> Result<bool> {
        let session = self.0.any();
        let broken = self.0.store.break_lock(session.as_ref().map(|session| &session.handle), key, holder);
        let answer_by = self.0.clock.now() + self.0.op_timeout;
        self.0.clock.reply_by(answer_by, Effect::Unknown, broken).await
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        self.0.store.notes()
    }

    fn longest_parking(&self) -> Duration {
        self.0.store.longest_parking()
    }

    fn can_park(&self) -> bool {
        self.0.store.can_move_entries()
    }

    async fn adopt(&self, request: &Request, parked: &Parked) -> Result<Option<Arc<dyn Lease>>> {
        request.begin_adoption();
        let mover = Mover::new(&self.0, request);
        // Another task of this client may adopt the entry, so this call never forgets it. The clean-up deletes what
        // nobody needs.
        let entry = self.0.need_entry(request, &parked.holder, self.0.clock.now() + request.op_timeout()).await?;
        let own = mover.adopt(&entry.session, parked).await.inspect_err(|_| entry.keep_for_retry())?;
        Ok(own.map(|own| Arc::new(SessionLease::new(self.0.clone(), entry, own, request.key().clone())) as _))
    }

    async fn prolong(&self, request: &Request, parked: &Parked) -> Result<bool> {
        Mover::new(&self.0, request).prolong(parked, NewTime::Exactly).await
    }

    async fn prolong_at_least(&self, request: &Request, parked: &Parked) -> Result<bool> {
        Mover::new(&self.0, request).prolong(parked, NewTime::AtLeast).await
    }

    async fn diagnose(&self) -> Result<crate::Diagnosis> {
        self.0.store.diagnose().await
    }

    async fn close(&self) -> Result<()> {
        self.0.close().await
    }

    #[cfg(unix)]
    fn liveness_fd(&self) -> Option<std::os::fd::OwnedFd> {
        None
    }
}

impl<S: SessionStore> Clone for SessionBackend<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S: SessionStore> fmt::Debug for SessionBackend<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionBackend").field("store", &S::NAME).field("sessions", &self.0).finish()
    }
}
