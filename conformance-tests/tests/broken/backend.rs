//! A backend with an injected bug.

use super::lease::{self, Broken};
use super::{Flaw, Store};
use async_trait::async_trait;
use dlock_conformance::Proxy;
use dlock_core::backend::Parked;
use dlock_core::memory::Memory;
use dlock_core::record::RecordBackend;
use dlock_core::{
    Attempt, Capabilities, Clock, Deadline, Effect, Error, ErrorKind, FencingToken, HolderId, Lease, LockBackend,
    LockInfo, LockKey, Mode, Moment, Request, Result, Ttl, valid_until,
};
use futures_util::future::{BoxFuture, Shared};
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use std::collections::{HashMap, HashSet};
use std::future::poll_fn;
use std::num::NonZeroU32;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::{Duration, SystemTime};
use tokio::sync::{Notify, Semaphore};

/// Maps each key to its most recent fencing token and the lease that has this token.
pub(crate) type Tokens = Arc<Mutex<HashMap<String, (u64, Arc<dyn Lease>)>>>;

/// A client with one deliberate bug.
#[derive(Debug)]
pub(crate) struct Backend {
    inner: Arc<dyn LockBackend>,
    flaw: Option<Flaw>,
    /// A direct connection to the store, without the proxy.
    store: Store,
    tokens: Tokens,
    own_tokens: AtomicU64,
    /// The holder ids under which this client has acquired locks.
    own: Mutex<HashSet<HolderId>>,
    first_terms: Mutex<HashMap<LockKey, (Ttl, String)>>,
    shared_deadline: Deadline,
    /// When the current `acquire` call began.
    waiting_since: Mutex<Moment>,
    /// The newest `inspect` call.
    newest_read: Mutex<Option<Shared<BoxFuture<'static, Result<LockInfo>>>>>,
    is_withdrawing: AtomicBool,
    /// A reply that was left unread on the connection when its call was dropped.
    late_answer: Arc<Mutex<Option<LockInfo>>>,
    connection_closed: Notify,
    /// The client's connections, for [`Flaw::WaitsUseUpConnections`].
    connections: Semaphore,
    proxy: Option<Proxy>,
    /// Notified when a message from the server has arrived.
    pushed: Arc<Notify>,
    has_failed: AtomicBool,
    is_closed: AtomicBool,
    /// How many times the server had been restarted when this client connected.
    connected: u64,
    /// How many times the server has been restarted so far.
    restarts: Arc<AtomicU64>,
    password: Option<String>,
}

impl Backend {
    pub(crate) fn new(
        inner: Arc<dyn LockBackend>,
        flaw: Option<Flaw>,
        store: Store,
        proxy: Option<&Proxy>,
        (tokens, restarts): (Tokens, Arc<AtomicU64>),
    ) -> Self {
        Self {
            shared_deadline: Deadline::new(inner.clock().now() + Duration::from_secs(600)),
            inner,
            flaw,
            store,
            tokens,
            own_tokens: AtomicU64::new(0),
            own: Mutex::default(),
            first_terms: Mutex::default(),
            waiting_since: Mutex::new(Moment::MIN),
            newest_read: Mutex::default(),
            is_withdrawing: AtomicBool::new(false),
            late_answer: Arc::default(),
            connection_closed: Notify::new(),
            connections: Semaphore::new(64),
            proxy: proxy.cloned(),
            pushed: Arc::default(),
            has_failed: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            connected: restarts.load(Ordering::SeqCst),
            restarts,
            password: None,
        }
    }

    pub(crate) fn with_password(mut self, password: &str) -> Self {
        self.password = Some(password.to_owned());
        self
    }

    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn was_restarted(&self) -> bool {
        self.restarts.load(Ordering::SeqCst) > self.connected
    }

    fn key(&self, key: &LockKey) -> LockKey {
        let text = key.as_str();
        let other = match self.flaw {
            Some(Flaw::LowerCase) => text.to_lowercase(),
            Some(Flaw::KeysWithoutPunctuation) => text.replace(['-', '+'], "_"),
            Some(Flaw::CutKey) => text.chars().take(64).collect(),
            Some(Flaw::SwallowedSlash) => text.replace('/', ""),
            Some(Flaw::EmojiAreEqual) => text.replace(|letter| letter > '\u{ffff}', "\u{fffd}"),
            Some(Flaw::EscapedKeyCut) => {
                let escaped: String = text.bytes().map(|byte| format!("{byte:02x}")).collect();
                escaped.chars().take(LockKey::MAX_BYTES).collect()
            }
            // This is the algorithm of Java's `hashCode`.
            Some(Flaw::KeysByChecksum) => {
                let hash = text.bytes().fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
                format!("{hash:08x}")
            }
            _ => return key.clone(),
        };
        LockKey::new(other).unwrap()
    }

    fn ttl(&self, ttl: Ttl) -> Ttl {
        let wrong = match self.flaw {
            Some(Flaw::LongTtl) => Ttl::MAX_DURATION,
            Some(Flaw::ShortTtl) => ttl.get() / 10,
            Some(Flaw::TtlInWholeSeconds) => Duration::from_secs(ttl.get().as_secs().max(1)),
            // Expressed in microseconds, this TTL overflows a signed 32-bit integer.
            Some(Flaw::TtlOverflows) => {
                let micros = ttl.get().as_micros() % (1 << 32);
                Duration::from_micros(u64::try_from(micros).unwrap() % (1 << 31) * u64::from(micros < 1 << 31))
            }
            _ => return ttl,
        };
        Ttl::new(wrong.max(Ttl::MIN.get())).unwrap()
    }

    fn mode(&self, mode: Mode) -> Mode {
        match (self.flaw, mode) {
            (Some(Flaw::SharedIsExclusive), Mode::Shared) => Mode::Exclusive,
            (Some(Flaw::ExclusiveIsShared), Mode::Exclusive) => Mode::Shared,
            (Some(Flaw::OnePermitTooMany), Mode::Permit { limit }) => Mode::Permit { limit: limit.saturating_add(1) },
            (Some(Flaw::PermitFreedTwice), Mode::Permit { limit }) => {
                Mode::Permit { limit: limit.saturating_add(self.store.added_permits()) }
            }
            (Some(Flaw::DisagreementIgnored), Mode::Permit { .. }) => {
                Mode::Permit { limit: NonZeroU32::new(9).unwrap() }
            }
            (Some(Flaw::PermitLimitCutTo16Bits), Mode::Permit { limit }) => {
                Mode::Permit { limit: limit.min(NonZeroU32::new(u16::MAX.into()).unwrap()) }
            }
            (Some(Flaw::AtMost32Permits), Mode::Permit { limit }) => {
                Mode::Permit { limit: limit.min(NonZeroU32::new(32).unwrap()) }
            }
            (_, mode) => mode,
        }
    }

    /// Returns the request that a client with this bug would send.
    fn request(&self, request: &Request) -> Request {
        let other = match self.flaw {
            Some(Flaw::RetryLocksItselfOut) => {
                Request::new(request.key().clone()).with_label(request.label()).with_op_timeout(request.op_timeout())
            }
            Some(Flaw::WaitsForever) => request.clone().with_op_timeout(Duration::from_secs(3600)),
            Some(Flaw::LabelWithoutQuotes) => request.clone().with_label(request.label().replace(['"', '\''], "")),
            Some(Flaw::TermsOfFirstRequest) => {
                let mut first = self.first_terms.lock().unwrap();
                let terms = first.entry(request.key().clone());
                let (ttl, label) = terms.or_insert_with(|| (request.ttl(), request.label().to_owned()));
                return request.clone().with_ttl(*ttl).with_label(label.as_str());
            }
            _ => request.clone(),
        };
        let tokens = if self.has(Flaw::RangeNotReserved) { 1 } else { request.tokens() };
        other
            .with_key(self.key(request.key()))
            .with_ttl(self.ttl(request.ttl()))
            .with_mode(self.mode(request.mode()))
            .with_tokens(tokens)
    }

    /// Simulates the injected bug by changing the result of `acquire` or `try_acquire`.
    async fn attempt(&self, attempt: Attempt, request: &Request) -> Attempt {
        let inner = match attempt {
            Attempt::Acquired(inner) => inner,
            Attempt::Held(info) if self.ignores(&info, request) => return self.pretend(request).await,
            held => return held,
        };
        let sent = self.request(request);
        if self.has(Flaw::ValidFromReply) && !request.was_queued() {
            self.clock().sleep(sent.ttl().get() / 2).await;
        }
        if self.has(Flaw::TokenInSecondTrip) {
            let _ = self.inner.inspect(sent.key()).await;
        }
        let ttl = if self.has(Flaw::TermsOfFirstRequest) { sent.ttl() } else { request.ttl() };
        Attempt::Acquired(self.lease(inner, request, ttl.get()))
    }

    /// Whether a client with this bug treats the held lock as free.
    fn ignores(&self, info: &LockInfo, request: &Request) -> bool {
        let own = self.own.lock().unwrap();
        match self.flaw {
            Some(Flaw::RaceLost) => true,
            Some(Flaw::OwnLocksDoNotCount | Flaw::RetryTakesOwnLock) => {
                let is_repeated = self.has(Flaw::OwnLocksDoNotCount) || self.has_failed.load(Ordering::SeqCst);
                is_repeated && info.is_held() && info.holders.iter().all(|holder| own.contains(&holder.id))
            }
            Some(Flaw::RetryRevivesItsLease) => own.contains(&request.holder()),
            Some(Flaw::ReadersOvertake) => {
                request.mode() == Mode::Shared && info.holders.iter().all(|holder| holder.mode == Some(Mode::Shared))
            }
            _ => false,
        }
    }

    fn lease(&self, inner: Arc<dyn Lease>, request: &Request, ttl: Duration) -> Arc<dyn Lease> {
        self.own.lock().unwrap().insert(inner.holder());
        if self.has(Flaw::RenewsForever) {
            renew_in_a_thread(inner.clone());
        }
        let token = self.token(&inner, request);
        let shown = if self.has(Flaw::TtlRoundedDown) { ttl - Duration::from_millis(1) } else { ttl };
        Arc::new(Broken {
            flaw: self.flaw,
            backend: self.inner.clone(),
            store: self.store.clone(),
            request: self.request(request),
            token: AtomicU64::new(token),
            ttl: shown,
            deadline: match self.flaw {
                Some(Flaw::ValidFromTheStartOfTheWait) => {
                    Deadline::new(valid_until(*self.waiting_since.lock().unwrap(), ttl))
                }
                _ => lease::deadline(self.flaw, &inner, &self.shared_deadline, ttl),
            },
            released: AtomicBool::new(false),
            renewing: tokio::sync::Mutex::default(),
            inner,
        })
    }

    fn token(&self, inner: &Arc<dyn Lease>, request: &Request) -> u64 {
        let mut tokens = self.tokens.lock().unwrap();
        let name = match self.flaw {
            Some(Flaw::TokenOfEachMode) => format!("{} {}", request.key(), request.mode()),
            _ => request.key().to_string(),
        };
        let last = tokens.get(&name).cloned();
        let next = last.as_ref().map_or(1, |(token, _)| token + 1);
        let token = match (self.flaw, last) {
            (Some(Flaw::TokenConstant), _) => 1,
            (Some(Flaw::TokensInMilliseconds), _) => inner.token().0 / 1000,
            (Some(Flaw::TokenOfEachClient | Flaw::TokenOfEachCall), _) => {
                self.own_tokens.fetch_add(1, Ordering::SeqCst) + 1
            }
            (Some(Flaw::TokenResetByExpiry), Some((_, lease))) if lease.deadline().at() <= self.clock().now() => 1,
            (
                Some(
                    Flaw::TokenResetByExpiry
                    | Flaw::TokenResetByBreak
                    | Flaw::TokensOnlyCount
                    | Flaw::TokenOfEachMode
                    | Flaw::TokenInSecondTrip,
                ),
                _,
            ) => next,
            // The injected bug: concurrent holders of a shared lock or of permits get the same token.
            (Some(Flaw::TokenShared), Some((token, lease))) if lease.fence_floor() != Some(lease.token()) => token,
            _ => inner.token().0,
        };
        tokens.insert(name, (token, inner.clone()));
        token
    }

    /// Creates a fake lease that the store does not know about.
    async fn pretend(&self, request: &Request) -> Attempt {
        let Ok(Attempt::Acquired(inner)) = Memory::new().try_acquire(request).await else {
            unreachable!("no other client uses this store")
        };
        Attempt::Acquired(self.lease(inner, request, request.ttl().get()))
    }

    /// Tries to acquire the lock every three seconds, without a queue entry.
    async fn poll(&self, request: &Request) -> Result<Attempt> {
        let clock = self.clock();
        loop {
            let attempt = self.inner.try_acquire(&self.request(request)).await?;
            if matches!(attempt, Attempt::Acquired(_)) || request.cancel().is_fired() {
                return Ok(attempt);
            }
            tokio::select! {
                () = request.cancel().fired() => {}
                () = clock.sleep(Duration::from_secs(3)) => {}
            }
        }
    }

    /// Waits in a separate task that ignores cancellation.
    async fn wait_without_cancel(&self, request: &Request) -> Result<Attempt> {
        let inner = self.inner.clone();
        let deaf = self.request(request).without_cancel();
        let mut waiting = tokio::spawn(async move { inner.acquire(&deaf).await });
        tokio::select! {
            attempt = &mut waiting => attempt.unwrap(),
            () = request.cancel().fired() => {
                if self.has(Flaw::WaiterLeftBehind) {
                    waiting.abort();
                }
                Ok(Attempt::Held(LockInfo::free(request.key().clone())))
            }
        }
    }

    /// Waits for the lock, but keeps the waker from the first poll and ignores later ones.
    async fn wait_for_first_poller(&self, request: &Request) -> Result<Attempt> {
        let inner = self.inner.clone();
        let request = self.request(request);
        let mut waiting = tokio::spawn(async move { inner.acquire(&request).await });
        let mut first: Option<Waker> = None;
        let waited = poll_fn(move |context| {
            let first = first.get_or_insert_with(|| context.waker().clone());
            Pin::new(&mut waiting).poll(&mut Context::from_waker(first))
        });
        waited.await.unwrap()
    }

    async fn wait_at_most(&self, limit: Duration, request: &Request) -> Result<Attempt> {
        let timed_out = || Err(Error::new(ErrorKind::Unavailable, "the read timed out"));
        tokio::time::timeout(limit, self.inner.acquire(&self.request(request))).await.unwrap_or_else(|_| timed_out())
    }

    async fn wait(&self, request: &Request) -> Result<Attempt> {
        let sent = self.request(request);
        match self.flaw {
            Some(Flaw::NeverWoken) => self.poll(request).await,
            Some(Flaw::PermitWakeLost) if matches!(request.mode(), Mode::Permit { .. }) => self.poll(request).await,
            Some(Flaw::WaiterLeftBehind | Flaw::LockLeftWhenCancelled) => self.wait_without_cancel(request).await,
            Some(Flaw::WakesFirstPoller) => self.wait_for_first_poller(request).await,
            Some(Flaw::WaitEndsWithOpTimeout) => self.wait_at_most(request.op_timeout(), request).await,
            Some(Flaw::WaitEndsAfterTenSeconds) => self.wait_at_most(Duration::from_secs(10), request).await,
            Some(Flaw::BlocksTheThread) => {
                for _ in 0..1_200 {
                    let attempt = self.inner.try_acquire(&sent).await?;
                    if matches!(attempt, Attempt::Acquired(_)) {
                        return Ok(attempt);
                    }
                    std::thread::sleep(Duration::from_millis(10));
                }
                Err(Error::new(ErrorKind::Unavailable, "the lock is held"))
            }
            Some(Flaw::CancelClosesTheConnection) => {
                let mut closed = std::pin::pin!(self.connection_closed.notified());
                closed.as_mut().enable();
                tokio::select! {
                    biased;
                    () = request.cancel().fired() => {
                        self.connection_closed.notify_waiters();
                        self.inner.acquire(&sent).await
                    }
                    () = closed => Err(Error::new(ErrorKind::Unavailable, "the connection was closed")),
                    attempt = self.inner.acquire(&sent) => attempt,
                }
            }
            Some(Flaw::WaitsUseUpConnections) => {
                let _connection = self.connections.acquire().await;
                self.inner.acquire(&sent).await
            }
            Some(Flaw::AcquireHidesOutages) => loop {
                match self.inner.acquire(&sent).await {
                    Err(_) if !request.cancel().is_fired() => self.clock().sleep(Duration::from_millis(20)).await,
                    answer => return answer,
                }
            },
            Some(Flaw::RetryMovesToTheEnd) => {
                let answer = self.inner.acquire(&sent).await;
                if answer.is_err() {
                    RecordBackend::with_store(self.store.connect()).withdraw(&sent).await?;
                }
                answer
            }
            Some(Flaw::PermitNoticedLate) => {
                let answer = self.inner.acquire(&sent).await;
                self.clock().sleep(Duration::from_secs(3)).await;
                answer
            }
            Some(Flaw::SleepsAfterARestart) => {
                let answer = self.inner.acquire(&sent).await;
                if self.was_restarted() {
                    self.clock().sleep(Duration::from_secs(8)).await;
                }
                answer
            }
            Some(Flaw::OutageIsPermanent) => {
                let answer = self.inner.acquire(&sent).await;
                if answer.is_err() && self.has_failed.swap(true, Ordering::SeqCst) {
                    return Err(Error::new(ErrorKind::Unexpected, "the client could not connect again"));
                }
                answer
            }
            Some(Flaw::SleepsAfterAnOutage) => {
                if self.has_failed.load(Ordering::SeqCst) {
                    self.clock().sleep(Duration::from_secs(8)).await;
                }
                let answer = self.inner.acquire(&sent).await;
                self.has_failed.fetch_or(answer.is_err(), Ordering::SeqCst);
                answer
            }
            Some(Flaw::FailureEndsNotifications) if self.has_failed.load(Ordering::SeqCst) => {
                let answer = self.inner.acquire(&sent).await;
                self.clock().sleep(Duration::from_secs(3)).await;
                answer
            }
            Some(Flaw::CancelledWaitEndsNotifications) => {
                if self.has_failed.load(Ordering::SeqCst) {
                    return self.poll(request).await;
                }
                let answer = self.inner.acquire(&sent).await;
                self.has_failed.fetch_or(matches!(answer, Ok(Attempt::Held(_))), Ordering::SeqCst);
                answer
            }
            Some(Flaw::QueuedReportedOnce) => {
                let answer = if self.has_failed.load(Ordering::SeqCst) {
                    // Use a new `Request`, so that dlock-core never learns that the store has confirmed the queue entry.
                    let unknown = Request::new(sent.key().clone()).with_ttl(sent.ttl());
                    self.inner.acquire(&unknown.with_op_timeout(sent.op_timeout())).await
                } else {
                    self.inner.acquire(&sent).await
                };
                self.has_failed.fetch_or(answer.is_err(), Ordering::SeqCst);
                answer
            }
            Some(Flaw::SecondErrorHidesTheFirst) => {
                let answer = self.inner.acquire(&sent).await;
                if !answer.as_ref().is_err_and(Error::is_retryable) {
                    return answer;
                }
                self.clock().sleep(Duration::from_millis(20)).await;
                self.inner.acquire(&sent).await
            }
            Some(Flaw::LateGrantBelieved) => {
                self.push_grants(request);
                tokio::select! {
                    biased;
                    () = self.pushed.notified() => Ok(self.pretend(request).await),
                    attempt = self.inner.acquire(&sent) => attempt,
                }
            }
            _ => self.inner.acquire(&sent).await,
        }
    }

    /// Sends a notification through the proxy when the waiter has acquired the lock.
    fn push_grants(&self, request: &Request) {
        let direct = RecordBackend::with_store(self.store.connect());
        let key = request.key().clone();
        let holder = request.holder();
        if !self.own.lock().unwrap().insert(holder.clone()) {
            return;
        }
        let proxy = self.proxy.clone();
        let pushed = self.pushed.clone();
        let clock = self.clock();
        tokio::spawn(async move {
            while !direct.inspect(&key).await.unwrap().holders.iter().any(|other| other.id == holder) {
                clock.sleep(Duration::from_millis(5)).await;
            }
            let limit = Duration::from_secs(30);
            let message = async { proxy?.carry(b"message", limit, || async { Ok(()) }.boxed()).await.ok() };
            if message.await.is_some() {
                pushed.notify_one();
            }
        });
    }

    /// Whether the injected bug makes the client confuse this lock's data with another lock's.
    async fn finds_data_of_another_lock(&self, key: &LockKey) -> Result<bool> {
        let all: Vec<LockInfo> = self.inner.list("").try_collect().await?;
        let mut endings = all.iter().filter_map(|info| key.as_str().strip_prefix(info.key.as_str()));
        Ok(endings.any(|ending| match self.flaw {
            Some(Flaw::NestedKeys) => ending.starts_with('/'),
            _ => ending == ":queue",
        }))
    }

    /// If an earlier `inspect` call is still in flight, shares its reply instead of sending a new request.
    async fn join_earlier_read(&self, key: LockKey) -> Result<LockInfo> {
        let read = {
            let mut newest = self.newest_read.lock().unwrap();
            match newest.as_ref().filter(|read| read.peek().is_none()) {
                Some(read) => read.clone(),
                None => {
                    let inner = self.inner.clone();
                    newest.insert(async move { inner.inspect(&key).await }.boxed().shared()).clone()
                }
            }
        };
        read.await
    }

    fn shown(&self, mut info: LockInfo) -> LockInfo {
        let longest = info.holders.iter().filter_map(|holder| holder.remaining).max();
        for holder in &mut info.holders {
            match self.flaw {
                Some(Flaw::WrongHolderShown) => holder.id = HolderId::random(),
                Some(Flaw::WrongTokenShown) => holder.token = Some(FencingToken(1)),
                Some(Flaw::RemainingOfTheLastHolder) => holder.remaining = longest,
                Some(Flaw::RemainingFromTheGrant) => {
                    let since = holder.since.unwrap();
                    let held = SystemTime::now().duration_since(since).unwrap_or_default();
                    holder.remaining = Some(Duration::from_secs(60).saturating_sub(held));
                }
                _ => {}
            }
        }
        info
    }

    /// Returns the next unread reply on the connection. This reply may belong to an earlier call that was dropped.
    async fn next_answer(&self, answer: LockInfo) -> LockInfo {
        /// Saves the reply for the next call if this call is dropped.
        struct Unread(Arc<Mutex<Option<LockInfo>>>, Option<LockInfo>);
        impl Drop for Unread {
            fn drop(&mut self) {
                if let Some(answer) = self.1.take() {
                    *self.0.lock().unwrap() = Some(answer);
                }
            }
        }
        let earlier = self.late_answer.lock().unwrap().take();
        let mut unread = Unread(self.late_answer.clone(), Some(answer));
        self.clock().sleep(Duration::from_millis(3)).await;
        let answer = unread.1.take().unwrap();
        earlier.unwrap_or(answer)
    }
}

/// Keeps renewing a lease for a few seconds, even if its client is gone.
fn renew_in_a_thread(lease: Arc<dyn Lease>) {
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        for _ in 0..40 {
            std::thread::sleep(Duration::from_millis(100));
            let _ = runtime.block_on(lease.renew(Clock::system().now() + Duration::from_secs(1)));
        }
    });
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl LockBackend for Backend {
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
        if self.has(Flaw::TryHangs) {
            std::future::pending::<()>().await;
        }
        if self.has(Flaw::TryWaits) || self.has(Flaw::TryWaitsBriefly) {
            return self
                .wait_at_most(Duration::from_millis(if self.has(Flaw::TryWaits) { 4_000 } else { 300 }), request)
                .await
                .or(Ok(Attempt::Held(LockInfo::free(request.key().clone()))));
        }
        if self.has(Flaw::CallsBlockBriefly) {
            std::thread::sleep(Duration::from_millis(3));
        }
        let is_blocked = match self.flaw {
            Some(Flaw::NestedKeys | Flaw::QueueNamedLikeALock) => {
                self.finds_data_of_another_lock(request.key()).await?
            }
            Some(Flaw::WithdrawalDisturbsOthers) => self.is_withdrawing.load(Ordering::SeqCst),
            _ => false,
        };
        if is_blocked {
            return Ok(Attempt::Held(LockInfo::free(request.key().clone())));
        }
        if (self.has(Flaw::ExpiredHoldersDisagree) || self.has(Flaw::ExpiredWaitersDisagree))
            && let Some(other) =
                self.store.modes(request.key()).into_iter().find(|other| !request.mode().agrees_with(*other))
        {
            return Err(request.mode_conflict(other));
        }
        let _connection = match self.flaw {
            Some(Flaw::WaitsUseUpConnections) => self.connections.acquire().await.ok(),
            _ => None,
        };
        let is_cut_off = self.has(Flaw::DeadAfterRestart) && self.was_restarted();
        let answer = match self.inner.try_acquire(&self.request(request)).await {
            Err(error) if self.has(Flaw::DoubtNotReported) => Err(error.with_effect(Effect::NotApplied)),
            Err(error) if self.has(Flaw::FailedTryLeavesAWaiter) => {
                let direct = RecordBackend::with_store(self.store.connect());
                let waiter = request.clone();
                tokio::spawn(async move { direct.acquire(&waiter).await });
                self.clock().sleep(Duration::from_millis(50)).await;
                Err(error.with_effect(Effect::NotApplied))
            }
            Err(error) if self.has(Flaw::TtlInSecondRequest) => {
                // Leave behind a lock that practically never expires.
                self.store.remove(request.key());
                let endless = request.clone().with_ttl(Ttl::new(Ttl::MAX_DURATION).unwrap());
                let _ = RecordBackend::with_store(self.store.connect()).try_acquire(&endless).await;
                Err(error)
            }
            Err(_) if self.has(Flaw::RefusedIsHeld) => Ok(Attempt::Held(LockInfo::free(request.key().clone()))),
            Err(error)
                if [Flaw::DeadForGood, Flaw::RetryTakesOwnLock, Flaw::FailureEndsNotifications]
                    .into_iter()
                    .any(|flaw| self.has(flaw)) =>
            {
                self.has_failed.store(true, Ordering::SeqCst);
                Err(error)
            }
            Ok(Attempt::Held(info)) if self.has(Flaw::TryShortensTheLease) && request.ttl().get().as_secs() < 1 => {
                let store = self.store.clone();
                let key = request.key().clone();
                let clock = self.clock();
                tokio::spawn(async move {
                    clock.sleep(Duration::from_secs(5)).await;
                    store.remove(&key);
                });
                Ok(Attempt::Held(info))
            }
            Ok(_) if is_cut_off || (self.has(Flaw::DeadForGood) && self.has_failed.load(Ordering::SeqCst)) => {
                Err(Error::new(ErrorKind::Unavailable, "no connection is left"))
            }
            answer => answer,
        };
        if self.has(Flaw::BrokenConnectionNotInDoubt) {
            // The reply is on its way.
            self.clock().sleep(Duration::from_millis(5)).await;
            if self.was_restarted() {
                return Err(Error::new(ErrorKind::Unavailable, "the connection was reset"));
            }
        }
        Ok(self.attempt(answer?, request).await)
    }

    async fn acquire(&self, request: &Request) -> Result<Attempt> {
        *self.waiting_since.lock().unwrap() = self.clock().now();
        let attempt = self.wait(request).await?;
        Ok(self.attempt(attempt, request).await)
    }

    async fn withdraw(&self, request: &Request) -> Result<()> {
        if self.has(Flaw::WithdrawalBlocksBriefly) {
            std::thread::sleep(Duration::from_millis(3));
        }
        if self.has(Flaw::AcquireInDoubtLeft) {
            return Ok(());
        }
        if self.has(Flaw::WithdrawnTwiceFails) {
            let info = self.inner.inspect(&self.key(request.key())).await?;
            if !info.holders.iter().any(|holder| holder.id == request.holder()) {
                return Err(Error::new(ErrorKind::Unexpected, "there is no such acquisition"));
            }
        }
        if self.has(Flaw::WithdrawalDisturbsOthers) {
            self.is_withdrawing.store(true, Ordering::SeqCst);
            self.clock().sleep(Duration::from_millis(1)).await;
            self.is_withdrawing.store(false, Ordering::SeqCst);
        }
        match self.inner.withdraw(&self.request(request)).await {
            Err(_) if self.has(Flaw::LostUndoForgotten) => Ok(()),
            withdrawn => withdrawn,
        }
    }

    async fn inspect(&self, key: &LockKey) -> Result<LockInfo> {
        let info = match self.flaw {
            Some(Flaw::InspectJoinsEarlierRead) => self.join_earlier_read(key.clone()).await?,
            _ => self.inner.inspect(&self.key(key)).await?,
        };
        let mut info = self.shown(info);
        info.key = key.clone();
        Ok(if self.has(Flaw::DroppedInspectMixesReplies) { self.next_answer(info).await } else { info })
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        let ignores_renewals = self.has(Flaw::ListIgnoresRenewals);
        let shown = move |mut info: LockInfo| {
            for holder in info.holders.iter_mut().filter(|_| ignores_renewals) {
                let held = holder.since.and_then(|since| since.elapsed().ok()).unwrap_or_default();
                holder.remaining = holder.remaining.map(|remaining| remaining.saturating_sub(held));
            }
            info
        };
        self.inner.list(prefix).map_ok(shown).boxed()
    }

    async fn break_lock(&self, key: &LockKey, holder: &HolderId) -> Result<bool> {
        if self.has(Flaw::BreakComparesIdsByPrefix) {
            let holders = self.inner.inspect(key).await?.holders;
            let similar = holders.iter().find(|other| other.id.as_str().starts_with(holder.as_str()));
            return self.inner.break_lock(key, similar.map_or(holder, |other| &other.id)).await;
        }
        let key = self.key(key);
        if self.has(Flaw::BreakWaitsForever) {
            while self.inner.inspect(&key).await.is_err() {
                self.clock().sleep(Duration::from_millis(100)).await;
            }
        }
        let holders: Vec<_> = self.inner.inspect(&key).await?.holders.into_iter().map(|holder| holder.id).collect();
        match self.flaw {
            Some(Flaw::BreaksWhoeverHolds) if !holders.is_empty() => self.inner.break_lock(&key, &holders[0]).await,
            Some(Flaw::BreakRemovesAllHolders) => {
                for id in &holders {
                    self.inner.break_lock(&key, id).await?;
                }
                Ok(holders.contains(holder))
            }
            Some(Flaw::BreakIgnoresWaiters) if !holders.contains(holder) => Ok(false),
            Some(Flaw::BreakWakesNobody) => {
                self.store.be_quiet(true);
                let broken = self.inner.break_lock(&key, holder).await;
                self.store.be_quiet(false);
                broken
            }
            _ => {
                if self.has(Flaw::TokenResetByBreak) {
                    self.tokens.lock().unwrap().remove(key.as_str());
                }
                self.inner.break_lock(&key, holder).await
            }
        }
    }

    fn can_park(&self) -> bool {
        true
    }

    async fn adopt(&self, request: &Request, parked: &Parked) -> Result<Option<Arc<dyn Lease>>> {
        let mut parked = parked.clone();
        if self.has(Flaw::AdoptsAnyHolder) {
            parked.holder =
                self.inner.inspect(request.key()).await?.holders.pop().map_or(parked.holder, |holder| holder.id);
        }
        if self.has(Flaw::RepeatedAdoptionFails) {
            request.restart_with_new_id();
        }
        let is_certain = self.has(Flaw::AdoptionNeverInDoubt);
        let adopted = self.inner.adopt(request, &parked).await;
        let mut adopted =
            adopted.map_err(|error| if is_certain { error.with_effect(Effect::NotApplied) } else { error })?;
        if adopted.is_none()
            && self.has(Flaw::AdoptsAFreeLock)
            && let Attempt::Acquired(lease) = self.inner.try_acquire(request).await?
        {
            adopted = Some(lease);
        }
        if let Some(inner) = adopted.as_ref().filter(|_| self.has(Flaw::AdoptionValidFromReply)) {
            let now = self.clock().now();
            inner.deadline().extend(now, dlock_core::valid_until(now, inner.ttl()));
        }
        Ok(adopted.map(|inner| self.lease(inner, request, request.ttl().get())))
    }

    async fn prolong(&self, request: &Request, parked: &Parked) -> Result<bool> {
        let holders = async || self.inner.inspect(request.key()).await.map(|info| info.holders);
        if self.has(Flaw::ProlongChecksThenWrites) && holders().await?.iter().any(|holder| holder.id == parked.holder) {
            for other in holders().await?.into_iter().filter(|holder| holder.id != parked.holder) {
                self.inner.break_lock(request.key(), &other.id).await?;
            }
        }
        Ok(self.has(Flaw::ProlongNotStored)
            || self.inner.prolong(request, parked).await?
            || self.has(Flaw::ProlongAlwaysSucceeds))
    }

    async fn diagnose(&self) -> Result<dlock_core::Diagnosis> {
        Ok(dlock_core::Diagnosis::default())
    }

    async fn close(&self) -> Result<()> {
        if self.is_closed.swap(true, Ordering::SeqCst) && self.has(Flaw::CloseFailsTwice) {
            return Err(Error::new(ErrorKind::Closed, "there is no connection to close"));
        }
        self.inner.close().await
    }

    #[cfg(unix)]
    fn liveness_fd(&self) -> Option<std::os::fd::OwnedFd> {
        self.inner.liveness_fd()
    }
}
