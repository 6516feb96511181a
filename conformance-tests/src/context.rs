//! [`CaseContext`]: the harness, keys and helper functions of a case.

pub(crate) use crate::delay::{Must, OrFail, PATIENCE, STALL, STEADY, check_time, eventually, in_time, retry, within};
pub(crate) use crate::waiter::{Granted, Waiting, wait_for, wait_through_faults};

use crate::delay::{failed, failed_in, late};
use crate::failure::Failure;
use crate::pauses::{PAUSED_TTL, try_after_pause};
use crate::proxy::Requests;
use crate::step::Step;
use crate::unchecked::{does_not_apply, not_checked};
use crate::{Harness, Proxy};
use dlock_core::backend::{Attempt, Capabilities, Lease, Lifetime, LockBackend, Release, Request, TtlRange, Wake};
use dlock_core::{
    Clock, Error, HolderId, HolderInfo, LockInfo, LockKey, Locks, LocksBuilder, LostCause, Moment, Result, Ttl,
};
use futures_util::TryStreamExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::task::JoinError;

/// A delay that users don't notice. The suite adds it to each time limit that the backend declares.
pub(crate) const NOTICED: Duration = Duration::from_millis(250);
/// The time limit of a call that has to time out. A healthy call may exceed it too, so a case must [`retry`] such a
/// call.
pub(crate) const OP_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) type Client = Arc<dyn LockBackend>;

/// The context of a case: a harness, and keys that no other case uses.
#[derive(Clone, Debug)]
pub(crate) struct CaseContext {
    pub(crate) harness: Arc<dyn Harness>,
    pub(crate) capabilities: Capabilities,
    prefix: Arc<str>,
    /// Whether a proxy that does not know the protocol finds the keys in the requests. All cases of a run share the
    /// answer.
    shows_keys: Arc<OnceCell<bool>>,
    depth: Depth,
}

/// How much a case with very many locks may ask of a slow store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Depth {
    /// The case stays short, because the run is quick, or because the store is in use.
    Brief,
    Full,
}

impl CaseContext {
    pub(crate) fn new(
        harness: Arc<dyn Harness>,
        capabilities: Capabilities,
        prefix: &str,
        shows_keys: Arc<OnceCell<bool>>,
        depth: Depth,
    ) -> Self {
        Self { harness, capabilities, prefix: prefix.into(), shows_keys, depth }
    }

    pub(crate) fn with_capabilities(&self, capabilities: Capabilities) -> Self {
        Self { capabilities, ..self.clone() }
    }

    /// Returns a context whose keys differ from those of a context with another suffix.
    pub(crate) fn with_suffix(&self, suffix: &str) -> Self {
        Self { prefix: self.name(suffix).into(), ..self.clone() }
    }

    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// The full name of a key in the store.
    pub(crate) fn name(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    pub(crate) fn key(&self, key: &str) -> LockKey {
        LockKey::new(self.name(key)).expect("a valid key")
    }

    pub(crate) async fn client(&self) -> Client {
        let client = answered("Harness::client", || self.harness.client()).await;
        client.unwrap_or_else(|error| failed_in(Step::Connect, "Harness::client", &error))
    }

    pub(crate) async fn clients<const N: usize>(&self) -> [Client; N] {
        let mut clients = Vec::with_capacity(N);
        for _ in 0..N {
            clients.push(self.client().await);
        }
        clients.try_into().expect("the requested number of clients")
    }

    pub(crate) async fn locks(&self) -> Locks {
        self.builder(self.client().await).build().expect("a client")
    }

    /// Returns a client as a user gets it: it has its own thread, and reads whether its locks have moved. That read
    /// would disturb a case that counts requests, or injects a fault into one.
    pub(crate) async fn users_locks(&self) -> Locks {
        self.patient(Locks::builder(self.client().await).own_thread(true)).build().expect("a client")
    }

    /// Returns the settings of a client that sends only the requests of its case.
    pub(crate) fn builder(&self, client: Client) -> LocksBuilder {
        self.patient(dlock_core::__private::without_move_check(Locks::builder(client)))
    }

    /// Adds settings with which no request times out and no lock expires during a case.
    fn patient(&self, builder: LocksBuilder) -> LocksBuilder {
        builder.ttl(self.ttl(60_000)).op_timeout(PATIENCE).label("suite")
    }

    pub(crate) async fn proxy(&self) -> Proxy {
        let mut proxy = self.harness.proxy().await.expect("the harness starts a proxy");
        if proxy.has_unknown_protocol() {
            proxy.misses_keys = !*self.shows_keys.get_or_init(|| self.finds_keys()).await;
        }
        proxy
    }

    async fn finds_keys(&self) -> bool {
        let proxy = self.harness.proxy().await.expect("the harness starts a proxy");
        let with_key = proxy.count(Requests::with(&self.name("seen")));
        let all = proxy.count(Requests::all());
        let client = self.client_through(&proxy).await;
        release(&acquire_now(&client, &self.request("seen")).await).await;
        assert!(
            all.seen() > 0,
            "no request came through the proxy; let Harness::proxied_client connect to Proxy::address"
        );
        with_key.seen() > 0
    }

    /// Connects a client whose requests don't time out.
    pub(crate) async fn client_through(&self, proxy: &Proxy) -> Client {
        let client = self.harness.proxied_client(proxy, PATIENCE).await;
        client.unwrap_or_else(|error| failed_in(Step::Connect, "Harness::proxied_client", &error))
    }

    /// Connects a client that gives up a silent connection after [`OP_TIMEOUT`].
    pub(crate) async fn impatient_client(&self, proxy: &Proxy) -> Client {
        self.client_with_timeout(proxy, OP_TIMEOUT).await
    }

    /// Connects a client with a short time limit. The limit also applies to connecting, so that is repeated like its
    /// other calls.
    pub(crate) async fn client_with_timeout(&self, proxy: &Proxy, op_timeout: Duration) -> Client {
        retry("Harness::proxied_client", async || self.harness.proxied_client(proxy, op_timeout).await).await
    }

    /// A [`Locks`] client behind the proxy, whose calls end after [`OP_TIMEOUT`]. Its locks don't expire during a test
    /// case.
    pub(crate) async fn locks_through(&self, proxy: &Proxy) -> Locks {
        let builder = self.builder(self.impatient_client(proxy).await).op_timeout(OP_TIMEOUT);
        builder.label("behind a faulty proxy").build().expect("a client")
    }

    /// Like [`locks_through`](Self::locks_through), with a time limit of [`STEADY`]. Use it for calls that need many
    /// requests.
    pub(crate) async fn steady_locks_through(&self, proxy: &Proxy) -> Locks {
        self.builder(self.client_with_timeout(proxy, STEADY).await).op_timeout(STEADY).build().expect("a client")
    }

    /// The shortest supported TTL of at least `millis` milliseconds, or else the store's longest TTL. A session gets at
    /// least [`STEADY`], because its end fails calls.
    pub(crate) fn ttl(&self, millis: u64) -> Duration {
        let has_session = self.capabilities.lifetime == Lifetime::Session;
        self.supported_ttl(Duration::from_millis(millis).max(if has_session { STEADY } else { Duration::ZERO }))
    }

    pub(crate) fn supported_ttl(&self, least: Duration) -> Duration {
        supported_ttl(self.capabilities.ttl, least)
    }

    /// Ends the case as not applicable unless the store can keep a lock for `time` without a renewal.
    pub(crate) fn needs_ttl(&self, time: Duration) {
        if self.capabilities.ttl.max < time {
            does_not_apply(&format!("the case needs a TTL of {time:.0?}, which is longer than the store allows"));
        }
    }

    /// The TTL of a lease that must stay valid while it is renewed, and that a case then lets expire.
    pub(crate) fn steady_ttl(&self) -> Duration {
        self.supported_ttl(STEADY)
    }

    /// The TTL of a lease that only has to expire. It may do so before the case's next step.
    pub(crate) fn short_ttl(&self) -> Duration {
        self.ttl(400)
    }

    /// Returns a request whose TTL is long enough to outlast the case, if the store allows that.
    pub(crate) fn request(&self, key: &str) -> Request {
        // The server might refuse a longer TTL for a session.
        let has_session = self.capabilities.lifetime == Lifetime::Session;
        self.request_for(key, self.ttl(if has_session { 60_000 } else { 300_000 }))
    }

    /// Returns a request that times out after [`OP_TIMEOUT`].
    pub(crate) fn impatient_request(&self, key: &str) -> Request {
        self.request(key).with_op_timeout(OP_TIMEOUT)
    }

    pub(crate) fn short_request(&self, key: &str) -> Request {
        self.request_for(key, self.short_ttl())
    }

    pub(crate) fn request_for(&self, key: &str, ttl: Duration) -> Request {
        let ttl = Ttl::new(ttl).expect("a valid TTL");
        Request::new(self.key(key)).with_label("suite").with_ttl(ttl).with_op_timeout(PATIENCE)
    }

    /// Acquires and releases an unrelated lock. For its first lock, a client may send extra requests, for example to
    /// load a script.
    pub(crate) async fn warm_up(&self, client: &Client) {
        let lease = acquire_again(client, &self.request("once")).await;
        retry("release", async || lease.release(now() + PATIENCE).await).await;
    }

    /// How long a case may keep acquiring leases. Afterwards, it must have the time to check and release them before
    /// the first one expires.
    pub(crate) fn time_for_many_leases(&self) -> Duration {
        match self.depth {
            Depth::Brief => Duration::from_millis(1_200),
            Depth::Full => crate::execution::limit().min(self.ttl(300_000)) / 4,
        }
    }

    pub(crate) fn hand_over_limit(&self) -> Duration {
        match self.capabilities.wake {
            Wake::Event => NOTICED,
            Wake::Poll(interval) => interval + NOTICED,
        }
    }

    /// How soon another client must get the lock after a dead holder's last renewal.
    pub(crate) fn expiry_limit(&self, ttl: Duration) -> Duration {
        self.capabilities.expires_within(ttl) + self.hand_over_limit()
    }

    /// Whether waiters get the lock in the order that `inspect` shows.
    pub(crate) fn shows_order(&self) -> bool {
        self.capabilities.fifo && can_check_the_queue(&self.capabilities)
    }

    /// Like [`queued`](Self::queued), for a case that relies on the order of the queue. If the store can't list its
    /// waiters, this method waits until the backend reports the newest waiter's `request` as queued.
    pub(crate) async fn queued_last(&self, client: &Client, request: &Request, count: usize) {
        if self.capabilities.shows.waiters {
            return self.queued(client, &request.key().as_str()[self.prefix.len()..], count).await;
        }
        let what = format!("a waiter for {} calls Request::report_queued", request.key());
        Step::ReportWait.run(eventually(PATIENCE, &what, async || request.was_queued())).await;
    }

    /// Waits until this many waiters are in the queue. If the store can't list its waiters, this method waits for a
    /// fixed time instead.
    pub(crate) async fn queued(&self, client: &Client, key: &str, count: usize) {
        if !self.capabilities.shows.waiters {
            return sleep(self.hand_over_limit()).await;
        }
        let what = format!("inspect shows {count} waiting acquisitions");
        let is_shown = async || waiters(client, &self.key(key)).await.len() == count;
        Step::ShowWaiters.run(eventually(PATIENCE + self.expiry_limit(self.short_ttl()), &what, is_shown)).await;
    }
}

pub(crate) fn supported_ttl(ttl: TtlRange, least: Duration) -> Duration {
    Ttl::new(least.max(ttl.min)).expect("a valid TTL").rounded_up_to(ttl.step).get().min(ttl.max)
}

pub(crate) fn now() -> Moment {
    Clock::system().now()
}

pub(crate) async fn sleep(duration: Duration) {
    Clock::system().sleep(duration).await;
}

/// Makes a call that must not wait for a lock. Fails the test case if the call does not return.
pub(crate) async fn answered<T, F: Future<Output = Result<T>>>(name: &str, call: impl FnOnce() -> F) -> Result<T> {
    let limit = crate::execution::limit() / 3;
    let answer = tokio::time::timeout(limit, call()).await;
    answer.unwrap_or_else(|_| Failure::Hangs(format!("{name} did not return within {limit:.0?}")).raise())
}

/// How long a request is repeated if it fails as `Unavailable`. Only a short time limit or a short TTL, which limits a
/// session's keep-alives, allows such a failure.
pub(crate) fn repeat_time(request: &Request) -> Duration {
    if request.op_timeout().min(request.ttl().get()) < PATIENCE { PATIENCE } else { Duration::ZERO }
}

/// Acquires a lock, and panics if it is not free.
pub(crate) async fn acquire_now(client: &Client, request: &Request) -> Arc<dyn Lease> {
    acquire_free(client, request, now() + repeat_time(request)).await
}

/// Like [`acquire_now`], for a client that has a short time limit, or whose connection may be broken.
pub(crate) async fn acquire_again(client: &Client, request: &Request) -> Arc<dyn Lease> {
    acquire_free(client, request, now() + PATIENCE).await
}

async fn acquire_free(client: &Client, request: &Request, repeat_until: Moment) -> Arc<dyn Lease> {
    let key = request.key().as_str();
    loop {
        match try_after_pause(client, request, PAUSED_TTL).await {
            Ok(Attempt::Acquired(lease)) => return lease,
            Ok(Attempt::Held(info)) => {
                Step::TakeFree.wrong(format!("{key:?} is free, but try_acquire answered that it is held: {info:?}"))
            }
            Err(error) if error.is_retryable() && now() < repeat_until => sleep(Duration::from_millis(20)).await,
            Err(error) => failed(&format!("try_acquire of the free lock {key:?}"), &error),
        }
    }
}

/// Checks that a lock is held, and returns its [`LockInfo`].
pub(crate) async fn expect_held(client: &Client, request: &Request) -> LockInfo {
    let key = request.key().as_str();
    // The holder's lease must outlast a pause, so that wait is as short as possible.
    let attempt = try_after_pause(client, request, Duration::ZERO);
    match attempt.or_fail(format!("try_acquire of the held lock {key:?}")).await {
        Attempt::Held(info) => info,
        Attempt::Acquired(_) => {
            Step::RefuseHeld.wrong(format!("{key:?} is held, but try_acquire granted it a second time"))
        }
    }
}

pub(crate) async fn inspect(client: &Client, key: &LockKey) -> LockInfo {
    answered("inspect", || client.inspect(key)).or_fail(format!("inspect of {key}")).await
}

/// Lists the locks whose keys begin with `prefix`.
pub(crate) async fn list(client: &Client, prefix: &str) -> Vec<LockInfo> {
    answered("list", || client.list(prefix).try_collect()).or_fail(format!("list of {prefix:?}")).await
}

/// Whether `inspect` shows the waiters. If the backend has a queue that it does not show, the run reports that.
pub(crate) fn can_check_the_queue(capabilities: &Capabilities) -> bool {
    if capabilities.fifo && !capabilities.shows.waiters {
        not_checked("the entries of the queue; show the waiters in inspect");
    }
    capabilities.shows.waiters
}

pub(crate) async fn waiters(client: &Client, key: &LockKey) -> Vec<HolderId> {
    can_check_the_queue(&client.capabilities());
    let waiters = inspect(client, key).await.waiters.unwrap_or_default();
    waiters.into_iter().map(|waiter| waiter.id).collect()
}

/// Returns the lock's holder. Panics unless there is exactly one holder.
pub(crate) async fn only_holder(client: &Client, key: &LockKey) -> HolderInfo {
    let mut holders = inspect(client, key).await.holders;
    if holders.len() != 1 {
        Step::ShowHolders.wrong(format!("one client holds {key}, but inspect shows these holders: {holders:?}"));
    }
    holders.remove(0)
}

/// Checks that exactly these leases hold the lock.
pub(crate) async fn expect_holders(client: &Client, key: &LockKey, leases: &[&Arc<dyn Lease>]) {
    let seen = inspect(client, key).await.holders;
    let mut seen: Vec<_> = seen.into_iter().map(|holder| holder.id).collect();
    let mut expected: Vec<_> = leases.iter().map(|lease| lease.holder()).collect();
    seen.sort();
    expected.sort();
    // A lease from a hand-over may last only a few seconds (rule E6), and the case does not renew it. A session is
    // kept alive, so its end is the loss of a lock.
    let may_expire = client.capabilities().lifetime == Lifetime::Lease;
    let is_explained = |lease: &&Arc<dyn Lease>| seen.contains(&lease.holder()) || may_expire && has_expired(lease);
    if seen.len() < expected.len() && seen.iter().all(|id| expected.contains(id)) && leases.iter().all(is_explained) {
        late(format!("a holder of {key} is missing, because its lease has expired during the case"));
    }
    if seen != expected {
        Step::ShowHolders.wrong(format!("the holders of {key} are {expected:?}, but another client sees {seen:?}"));
    }
}

fn has_expired(lease: &Arc<dyn Lease>) -> bool {
    let deadline = lease.deadline();
    deadline.at() <= now() && matches!(deadline.cause(), None | Some(LostCause::Expired))
}

/// Whether the lock has no holders and no waiters.
pub(crate) async fn is_unused(client: &Client, key: &LockKey) -> bool {
    can_check_the_queue(&client.capabilities());
    let info = inspect(client, key).await;
    !info.is_held() && info.waiters.is_none_or(|waiters| waiters.is_empty())
}

/// Returns the output of a task, or panics if the task panicked.
pub(crate) fn joined<T>(output: std::result::Result<T, JoinError>) -> T {
    match output {
        Ok(output) => output,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(error) => panic!("a task of this case was cancelled: {error}"),
    }
}

pub(crate) async fn release(lease: &Arc<dyn Lease>) -> Release {
    answered("release", || lease.release(now() + PATIENCE)).or_fail("release").await
}

pub(crate) async fn renew(lease: &Arc<dyn Lease>) -> Result<()> {
    answered("renew", || lease.renew(now() + PATIENCE)).await
}

/// Renews a lease that must still be valid, although its TTL is short.
pub(crate) async fn renew_in_time(lease: &Arc<dyn Lease>) {
    if let Err(error) = renew(lease).await {
        renewal_failed("a renewal", lease, &error);
    }
}

/// Fails the case with the error of a renewal that the case itself has made. If the lease has expired, the case may
/// have called too late.
pub(crate) fn renewal_failed(what: &str, lease: &Arc<dyn Lease>, error: &Error) -> ! {
    if error.lost_cause() == Some(LostCause::Expired) && has_expired(lease) {
        late(format!("{what} ended after the lease's deadline: {}", error.chain()));
    }
    failed(what, error)
}

/// Renews a lease with a short TTL. The renewal may fail only if the lease has expired by then.
pub(crate) async fn renew_unless_expired(lease: &Arc<dyn Lease>) {
    let deadline = lease.deadline().at();
    match renew(lease).await {
        Err(error) if now() < deadline => failed("a renewal before the deadline", &error),
        _ => {}
    }
}
