//! A backend with an injected bug.

mod calls;
mod connections;
mod notes;
mod waiting;

pub(super) use connections::Connections;

use super::lease::{self, Broken};
use super::{Flaw, Store};
use dlock_conformance::Proxy;
use dlock_core::backend::{Attempt, Deadline, Lease, LockBackend, Note, Request, valid_until};
use dlock_core::memory::Memory;
use dlock_core::{Clock, FencingToken, HolderId, LockInfo, LockKey, Mode, Moment, Result, Ttl};
use futures_util::future::{BoxFuture, Shared};
use futures_util::{FutureExt, TryStreamExt};
use std::collections::{HashMap, HashSet};
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::sync::Notify;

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
    /// The note whose read was dropped before its reply.
    unread_note: Mutex<Option<LockKey>>,
    /// For the bugs of a client that caches notes.
    cached_notes: Mutex<HashMap<LockKey, Option<Note>>>,
    connection_closed: Notify,
    connections: Connections,
    renewal_connections: Connections,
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
            unread_note: Mutex::default(),
            cached_notes: Mutex::default(),
            connection_closed: Notify::new(),
            connections: Connections::new(flaw),
            renewal_connections: Connections::for_renewals(flaw),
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
            (Some(Flaw::LimitsIgnored), Mode::Permit { .. }) => Mode::Permit { limit: NonZeroU32::new(9).unwrap() },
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
            connections: self.connections.clone(),
            renewal_connections: self.renewal_connections.clone(),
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
                Some(flaw) if flaw.hides_remaining() => holder.remaining = None,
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
