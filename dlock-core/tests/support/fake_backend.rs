//! [`FakeBackend`]: a backend in memory whose calls, and those of its leases and notes, follow a test's script.
//!
//! A test adds rules, each for some [`Step`]s. A call runs the rules of a step in the order in which they were added,
//! and fails with the first error.

use super::{NAME, SECRET};
use async_trait::async_trait;
use dlock_core::backend::{
    Attempt, Capabilities, Deadline, Lease, Lifetime, LockBackend, Note, NoteStore, Parked, Release, Request,
};
use dlock_core::memory::Memory;
use dlock_core::{Clock, FencingToken, HolderId, LockInfo, LockKey, Moment, Result};
use futures_core::future::BoxFuture;
use futures_core::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, TryFutureExt, stream};
use std::fmt;
use std::future::ready;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The number of items in each page of a listing.
const PAGE: usize = 50;

/// The moment at which a rule runs. Most steps come just before the call of that name reaches the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Try,
    /// The store has carried out `try_acquire`, but the reply has not arrived yet.
    TryReply,
    Acquire,
    /// `acquire` is waiting in the store's queue. This rule runs beside the wait, and only its error ends the wait.
    Wait,
    Withdraw,
    Renew,
    Release,
    Park,
    Adopt,
    Prolong,
    Break,
    Inspect,
    /// A listing of locks or notes begins.
    List,
    /// A listing of locks needs its next page.
    Page,
    ReadNote,
    SwapNote,
    /// The store has carried out `swap_note`, but the reply has not arrived yet.
    SwapNoteReply,
}

impl Step {
    /// All steps of the calls that get a lock, or give up on it.
    pub(crate) const ACQUISITION: &[Self] = &[Self::Try, Self::TryReply, Self::Acquire, Self::Wait, Self::Withdraw];

    /// The first step of each call.
    pub(crate) const CALLS: &[Self] = &[
        Self::Try,
        Self::Acquire,
        Self::Withdraw,
        Self::Renew,
        Self::Release,
        Self::Park,
        Self::Adopt,
        Self::Prolong,
        Self::Break,
        Self::Inspect,
        Self::List,
        Self::ReadNote,
        Self::SwapNote,
    ];
}

/// What a rule knows about a call.
#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) step: Step,
    /// The lock's key, the note's name, or the listing's prefix.
    pub(crate) key: String,
    /// [`Moment::MAX`] if the client drops a late call instead.
    pub(crate) answer_by: Moment,
    pub(crate) clock: Clock,
    request: Option<Request>,
}

impl Call {
    pub(crate) fn request(&self) -> &Request {
        self.request.as_ref().expect("the call of this step has a request")
    }
}

type Rule = dyn Fn(Call) -> BoxFuture<'static, Result<()>> + Send + Sync;

#[derive(Clone)]
struct Script {
    clock: Clock,
    rules: Vec<(&'static [Step], Arc<Rule>)>,
}

impl Script {
    async fn run(&self, step: Step, key: &str, answer_by: Moment, request: Option<&Request>) -> Result<()> {
        for (steps, rule) in &self.rules {
            if steps.contains(&step) {
                let clock = self.clock.clone();
                rule(Call { step, key: key.to_owned(), answer_by, clock, request: request.cloned() }).await?;
            }
        }
        Ok(())
    }

    async fn for_request(&self, step: Step, request: &Request) -> Result<()> {
        self.run(step, request.key().as_str(), self.clock.now() + request.op_timeout(), Some(request)).await
    }

    async fn for_key(&self, step: Step, key: &str) -> Result<()> {
        self.run(step, key, Moment::MAX, None).await
    }
}

pub(crate) struct FakeBackend {
    pub(crate) memory: Memory,
    lifetime: Lifetime,
    script: Arc<Script>,
}

impl FakeBackend {
    /// The only client of an empty store, on the system's clock.
    pub(crate) fn new() -> Self {
        Self::over(&Memory::new())
    }

    /// The only client of an empty store.
    pub(crate) fn with_clock(clock: &Clock) -> Self {
        Self::over(&Memory::with_clock(clock.clone()))
    }

    /// Another client of this store.
    pub(crate) fn over(memory: &Memory) -> Self {
        let script = Arc::new(Script { clock: memory.clock(), rules: Vec::new() });
        Self { memory: memory.another_client(), lifetime: Lifetime::Lease, script }
    }

    /// Claims that a session keeps the leases, so that the client renews none. They still end after their TTL.
    pub(crate) fn with_session(self) -> Self {
        Self { lifetime: Lifetime::Session, ..self }
    }

    /// Gives the client a clock that differs from the store's.
    pub(crate) fn client_clock(mut self, clock: &Clock) -> Self {
        Arc::make_mut(&mut self.script).clock = clock.clone();
        self
    }

    /// Adds a rule that may wait, and may fail the call.
    pub(crate) fn on<F>(mut self, steps: &'static [Step], rule: impl Fn(Call) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        Arc::make_mut(&mut self.script).rules.push((steps, Arc::new(move |call| rule(call).boxed())));
        self
    }

    /// Adds a rule that decides at once.
    pub(crate) fn check(
        self,
        steps: &'static [Step],
        rule: impl Fn(Call) -> Result<()> + Send + Sync + 'static,
    ) -> Self {
        self.on(steps, move |call| ready(rule(call)))
    }

    /// Lets each of these steps take this long on the client's clock.
    pub(crate) fn delay(self, steps: &'static [Step], time: Duration) -> Self {
        self.on(steps, move |call| async move { call.clock.sleep(time).map(Ok).await })
    }

    /// Lets other tasks run at each of these steps.
    pub(crate) fn yield_at(self, steps: &'static [Step]) -> Self {
        self.on(steps, |_| tokio::task::yield_now().map(Ok))
    }

    /// Adds one to `counter` at each of these steps.
    pub(crate) fn count(self, steps: &'static [Step], counter: &Arc<AtomicUsize>) -> Self {
        let counter = counter.clone();
        self.check(steps, move |_| {
            counter.fetch_add(1, Ordering::SeqCst);
            Ok(())
        })
    }

    /// Calls `act` when the store has written the first note. The reply is lost if `act` switches the store off.
    pub(crate) fn after_first_note(self, act: impl FnOnce() + Send + 'static) -> Self {
        let act = Mutex::new(Some(act));
        let store = self.memory.store().clone();
        self.on(&[Step::SwapNoteReply], move |call| {
            let first = act.lock().unwrap().take();
            if let Some(act) = first {
                act();
            }
            let store = store.clone();
            async move { store.read_note(&LockKey::new(call.key)?).await.map(drop) }
        })
    }

    fn lease(&self, request: &Request, lease: Arc<dyn Lease>) -> Arc<dyn Lease> {
        Arc::new(FakeLease { key: request.key().clone(), lease, script: self.script.clone() })
    }

    fn attempt(&self, request: &Request, attempt: Attempt) -> Attempt {
        match attempt {
            Attempt::Acquired(lease) => Attempt::Acquired(self.lease(request, lease)),
            held @ Attempt::Held(_) => held,
        }
    }

    /// Returns the items after the rules of `step`.
    fn after<T: Send + 'static>(
        script: Arc<Script>,
        step: Step,
        prefix: String,
        items: BoxStream<'static, Result<T>>,
    ) -> BoxStream<'static, Result<T>> {
        async move { script.for_key(step, &prefix).await.map(|()| items) }.try_flatten_stream().boxed()
    }
}

impl fmt::Debug for FakeBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(SECRET)
    }
}

#[async_trait]
impl LockBackend for FakeBackend {
    fn name(&self) -> &'static str {
        NAME
    }

    fn capabilities(&self) -> Capabilities {
        // This backend stands for a server, which keeps the locks of a process that has ended.
        Capabilities { death_seen_within: None, lifetime: self.lifetime, ..self.memory.capabilities() }
    }

    fn clock(&self) -> Clock {
        self.script.clock.clone()
    }

    async fn try_acquire(&self, request: &Request) -> Result<Attempt> {
        self.script.for_request(Step::Try, request).await?;
        let attempt = self.memory.try_acquire(request).await?;
        self.script.for_request(Step::TryReply, request).await?;
        Ok(self.attempt(request, attempt))
    }

    async fn acquire(&self, request: &Request) -> Result<Attempt> {
        if request.cancel().is_fired() {
            // A backend sends no request if the acquisition was already cancelled.
            return Ok(Attempt::Held(LockInfo::free(request.key().clone())));
        }
        self.script.for_request(Step::Acquire, request).await?;
        tokio::select! {
            biased;
            Err(error) = self.script.for_request(Step::Wait, request) => Err(error),
            attempt = self.memory.acquire(request) => Ok(self.attempt(request, attempt?)),
        }
    }

    async fn withdraw(&self, request: &Request) -> Result<()> {
        self.script.for_request(Step::Withdraw, request).await?;
        self.memory.withdraw(request).await
    }

    async fn inspect(&self, key: &LockKey) -> Result<LockInfo> {
        self.script.for_key(Step::Inspect, key.as_str()).await?;
        self.memory.inspect(key).await
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        let script = self.script.clone();
        let name = prefix.to_owned();
        let fetch = move |page| Self::after(script.clone(), Step::Page, name.clone(), stream::iter(page).boxed());
        let pages = self.memory.list(prefix).chunks(PAGE).flat_map(fetch);
        Self::after(self.script.clone(), Step::List, prefix.to_owned(), pages.boxed())
    }

    async fn break_lock(&self, key: &LockKey, holder: &HolderId) -> Result<bool> {
        self.script.for_key(Step::Break, key.as_str()).await?;
        self.memory.break_lock(key, holder).await
    }

    fn can_park(&self) -> bool {
        self.memory.can_park()
    }

    async fn adopt(&self, request: &Request, parked: &Parked) -> Result<Option<Arc<dyn Lease>>> {
        self.script.for_request(Step::Adopt, request).await?;
        Ok(self.memory.adopt(request, parked).await?.map(|lease| self.lease(request, lease)))
    }

    async fn prolong(&self, request: &Request, parked: &Parked) -> Result<bool> {
        self.script.for_request(Step::Prolong, request).await?;
        self.memory.prolong(request, parked).await
    }

    async fn prolong_at_least(&self, request: &Request, parked: &Parked) -> Result<bool> {
        self.script.for_request(Step::Prolong, request).await?;
        self.memory.prolong_at_least(request, parked).await
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(self)
    }

    async fn close(&self) -> Result<()> {
        self.memory.close().await
    }
}

#[async_trait]
impl NoteStore for FakeBackend {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        self.script.for_key(Step::ReadNote, name.as_str()).await?;
        self.memory.store().read_note(name).await
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        self.script.for_key(Step::SwapNote, name.as_str()).await?;
        let is_written = self.memory.store().swap_note(name, expected, text).await?;
        self.script.for_key(Step::SwapNoteReply, name.as_str()).await?;
        Ok(is_written)
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        Self::after(self.script.clone(), Step::List, prefix.to_owned(), self.memory.store().list_notes(prefix))
    }
}

struct FakeLease {
    key: LockKey,
    lease: Arc<dyn Lease>,
    script: Arc<Script>,
}

impl fmt::Debug for FakeLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(SECRET)
    }
}

#[async_trait]
impl Lease for FakeLease {
    fn holder(&self) -> HolderId {
        self.lease.holder()
    }

    fn token(&self) -> FencingToken {
        self.lease.token()
    }

    fn last_token(&self) -> FencingToken {
        self.lease.last_token()
    }

    fn fence_floor(&self) -> Option<FencingToken> {
        self.lease.fence_floor()
    }

    fn ttl(&self) -> Duration {
        self.lease.ttl()
    }

    fn deadline(&self) -> &Deadline {
        self.lease.deadline()
    }

    async fn renew(&self, answer_by: Moment) -> Result<()> {
        self.script.run(Step::Renew, self.key.as_str(), answer_by, None).await?;
        self.lease.renew(answer_by).await
    }

    async fn release(&self, answer_by: Moment) -> Result<Release> {
        self.script.run(Step::Release, self.key.as_str(), answer_by, None).await?;
        self.lease.release(answer_by).await
    }

    async fn park(&self, request: &Request) -> Result<Option<Parked>> {
        self.script.for_request(Step::Park, request).await?;
        self.lease.park(request).await
    }
}
