//! [`CaseContext`]: the harness, keys and helper functions of a case.

pub(crate) use crate::delay::{OrFail, eventually, in_time, within};

use crate::delay::{DELAY, failed, mark};
use crate::proxy::Requests;
use crate::stopwatch::Stopwatch;
use crate::{Fault, Harness, Proxy};
use dlock_core::{
    Attempt, Capabilities, Clock, HolderId, HolderInfo, Lease, Lifetime, LockBackend, LockInfo, LockKey, Locks, Moment,
    Release, Request, Result, Ttl, Wake,
};
use futures_util::TryStreamExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::task::{JoinError, JoinHandle};

/// A delay that users don't notice. The suite adds it to each time limit that the backend declares.
pub(crate) const NOTICED: Duration = Duration::from_millis(250);
/// A case fails if it has to wait for longer than this.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);
/// The operation timeout of clients that connect through a proxy.
pub(crate) const OP_TIMEOUT: Duration = Duration::from_secs(1);

/// The beginning of the message for a call or a case that never ends.
pub(crate) const HANGS: &str = "the backend hangs";

pub(crate) type Client = Arc<dyn LockBackend>;

/// The context of a case: a harness, and keys that no other case uses.
#[derive(Clone, Debug)]
pub(crate) struct CaseContext {
    pub(crate) harness: Arc<dyn Harness>,
    pub(crate) capabilities: Capabilities,
    prefix: Arc<str>,
    /// Whether a proxy that does not know the protocol finds the keys in the requests. All cases of a run share the answer.
    shows_keys: Arc<OnceCell<bool>>,
}

impl CaseContext {
    pub(crate) fn new(
        harness: Arc<dyn Harness>,
        capabilities: Capabilities,
        prefix: &str,
        shows_keys: Arc<OnceCell<bool>>,
    ) -> Self {
        Self { harness, capabilities, prefix: prefix.into(), shows_keys }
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
        answered("Harness::client", || self.harness.client()).or_fail("Harness::client").await
    }

    pub(crate) async fn clients<const N: usize>(&self) -> [Client; N] {
        let mut clients = Vec::with_capacity(N);
        for _ in 0..N {
            clients.push(self.client().await);
        }
        clients.try_into().expect("the requested number of clients")
    }

    pub(crate) async fn locks(&self) -> Locks {
        Locks::builder(self.client().await).ttl(self.ttl(10_000)).label("suite").build().expect("a client")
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

    pub(crate) async fn client_through(&self, proxy: &Proxy) -> Client {
        self.client_with_timeout(proxy, OP_TIMEOUT).await
    }

    pub(crate) async fn client_with_timeout(&self, proxy: &Proxy, op_timeout: Duration) -> Client {
        let connect = || with_retries(|| self.harness.proxied_client(proxy, op_timeout));
        // The short limit is for the faults that follow. A server that is busy with other cases may need longer for a new client.
        for _ in 0..2 {
            let began = now();
            match connect().await {
                Ok(client) => return client,
                Err(error) if mark(&error, began) == DELAY => {}
                Err(error) => failed("Harness::proxied_client", &error, began),
            }
        }
        connect().or_fail("Harness::proxied_client").await
    }

    /// A [`Locks`] client behind the proxy. Its locks don't expire during a test case.
    pub(crate) async fn locks_through(&self, proxy: &Proxy) -> Locks {
        let builder = Locks::builder(self.client_through(proxy).await).ttl(self.ttl(60_000)).op_timeout(OP_TIMEOUT);
        builder.label("behind a faulty proxy").build().expect("a client")
    }

    /// The shortest supported TTL of at least `millis` milliseconds.
    pub(crate) fn ttl(&self, millis: u64) -> Duration {
        let range = self.capabilities.ttl;
        let ttl = Ttl::new(Duration::from_millis(millis).max(range.min)).expect("a valid TTL");
        ttl.rounded_up_to(range.step).get()
    }

    /// The TTL for cases that wait until a lease expires.
    pub(crate) fn short_ttl(&self) -> Duration {
        self.ttl(400)
    }

    /// Returns a request whose TTL is long enough to outlast the case.
    pub(crate) fn request(&self, key: &str) -> Request {
        // The server might refuse a longer TTL for a session.
        let has_session = self.capabilities.lifetime == Lifetime::Session;
        self.request_for(key, self.ttl(if has_session { 60_000 } else { 300_000 }))
    }

    pub(crate) fn short_request(&self, key: &str) -> Request {
        self.request_for(key, self.short_ttl())
    }

    pub(crate) fn request_for(&self, key: &str, ttl: Duration) -> Request {
        Request::new(self.key(key)).with_label("suite").with_ttl(Ttl::new(ttl).expect("a valid TTL"))
    }

    /// Acquires and releases an unrelated lock. For its first lock, a client may send extra requests, for example to load a
    /// script.
    pub(crate) async fn warm_up(&self, client: &Client) {
        release(&acquire_now(client, &self.request("once")).await).await;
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

    pub(crate) fn can(&self, fault: Fault) -> bool {
        fault.is_offered_by(self.harness.faults())
    }

    /// Waits until this many waiters are in the queue. If the store can't list its waiters, this method waits for a fixed time
    /// instead.
    pub(crate) async fn queued(&self, client: &Client, key: &str, count: usize) {
        if !self.capabilities.shows.waiters {
            return sleep(self.hand_over_limit()).await;
        }
        let what = format!("inspect shows {count} waiting acquisitions");
        eventually(PATIENCE + self.expiry_limit(self.short_ttl()), &what, async || {
            waiters(client, &self.key(key)).await.len() == count
        })
        .await;
    }
}

pub(crate) fn now() -> Moment {
    Clock::system().now()
}

pub(crate) async fn sleep(duration: Duration) {
    Clock::system().sleep(duration).await;
}

/// Retries a call that failed only because this machine was too busy.
pub(crate) async fn with_retries<T, F: Future<Output = Result<T>>>(mut call: impl FnMut() -> F) -> Result<T> {
    let end = now() + PATIENCE;
    loop {
        let stopwatch = Stopwatch::start();
        match call().await {
            Err(error) if error.is_retryable() && stopwatch.excuses_a_failure() && now() < end => {}
            answer => return answer,
        }
    }
}

/// Like [`with_retries`], for a call that must not wait for a lock. Fails the test case if the call does not return.
pub(crate) async fn answered<T, F: Future<Output = Result<T>>>(name: &str, call: impl FnMut() -> F) -> Result<T> {
    let limit = crate::execution::limit() / 3;
    let answer = tokio::time::timeout(limit, with_retries(call)).await;
    answer.unwrap_or_else(|_| panic!("{HANGS}: {name} did not return within {limit:.0?}"))
}

/// Acquires a lock, and panics if it is not free.
pub(crate) async fn acquire_now(client: &Client, request: &Request) -> Arc<dyn Lease> {
    let key = request.key().as_str();
    match answered("try_acquire", || client.try_acquire(request))
        .or_fail(format!("try_acquire of the free lock {key:?}"))
        .await
    {
        Attempt::Acquired(lease) => lease,
        Attempt::Held(info) => panic!("{key:?} is free, but try_acquire answered that it is held: {info:?}"),
    }
}

/// Checks that a lock is held, and returns its [`LockInfo`].
pub(crate) async fn expect_held(client: &Client, request: &Request) -> LockInfo {
    let key = request.key().as_str();
    match answered("try_acquire", || client.try_acquire(request))
        .or_fail(format!("try_acquire of the held lock {key:?}"))
        .await
    {
        Attempt::Held(info) => info,
        Attempt::Acquired(_) => panic!("{key:?} is held, but try_acquire granted it a second time"),
    }
}

pub(crate) async fn inspect(client: &Client, key: &LockKey) -> LockInfo {
    answered("inspect", || client.inspect(key)).or_fail(format!("inspect of {key}")).await
}

/// Lists the locks whose keys begin with `prefix`.
pub(crate) async fn list(client: &Client, prefix: &str) -> Vec<LockInfo> {
    answered("list", || client.list(prefix).try_collect()).or_fail(format!("list of {prefix:?}")).await
}

pub(crate) async fn waiters(client: &Client, key: &LockKey) -> Vec<HolderId> {
    let waiters = inspect(client, key).await.waiters.unwrap_or_default();
    waiters.into_iter().map(|waiter| waiter.id).collect()
}

/// Returns the lock's holder. Panics unless there is exactly one holder.
pub(crate) async fn only_holder(client: &Client, key: &LockKey) -> HolderInfo {
    let mut holders = inspect(client, key).await.holders;
    assert_eq!(holders.len(), 1, "one client holds {key}, but inspect shows these holders: {holders:?}");
    holders.remove(0)
}

/// Checks that exactly these leases hold the lock.
pub(crate) async fn expect_holders(client: &Client, key: &LockKey, leases: &[&Arc<dyn Lease>]) {
    let seen = inspect(client, key).await.holders;
    let mut seen: Vec<_> = seen.into_iter().map(|holder| holder.id).collect();
    let mut expected: Vec<_> = leases.iter().map(|lease| lease.holder()).collect();
    seen.sort();
    expected.sort();
    assert_eq!(seen, expected, "another client sees the wrong holders of {key} (left: seen, right: expected)");
}

/// Whether the lock has no holders and no waiters.
pub(crate) async fn is_unused(client: &Client, key: &LockKey) -> bool {
    let info = inspect(client, key).await;
    !info.is_held() && info.waiters.is_none_or(|waiters| waiters.is_empty())
}

/// An `acquire` call that waits in the background.
#[derive(Debug)]
pub(crate) struct Waiting {
    call: JoinHandle<Granted>,
    /// Longer than [`PATIENCE`] if the store's shortest lease lasts long.
    patience: Duration,
}

/// A granted lease and the time at which the waiter received it.
#[derive(Debug)]
pub(crate) struct Granted {
    pub(crate) lease: Arc<dyn Lease>,
    pub(crate) at: Moment,
}

/// Waits for a lock in the background.
pub(crate) fn wait_for(client: &Client, request: &Request) -> Waiting {
    let client = client.clone();
    let request = request.clone();
    Waiting::start(client.capabilities(), async move {
        match with_retries(|| client.acquire(&request)).or_fail("a waiting acquire").await {
            Attempt::Acquired(lease) => Granted { lease, at: now() },
            Attempt::Held(info) => panic!("acquire stopped waiting, although nobody cancelled the wait: {info:?}"),
        }
    })
}

/// Waits for a lock in the background, and retries failed calls the way dlock-core does.
pub(crate) fn wait_through_faults(client: &Client, request: &Request) -> Waiting {
    let client = client.clone();
    let request = request.clone();
    Waiting::start(client.capabilities(), async move {
        loop {
            match client.acquire(&request).await {
                Ok(Attempt::Acquired(lease)) => return Granted { lease, at: now() },
                Ok(Attempt::Held(info)) => {
                    panic!("acquire stopped waiting, although its cancel has not fired: {info:?}")
                }
                Err(error) if error.is_retryable() => sleep(Duration::from_millis(20)).await,
                Err(error) => failed("a waiting acquire", &error, now()),
            }
        }
    })
}

impl Waiting {
    fn start(capabilities: Capabilities, call: impl Future<Output = Granted> + Send + 'static) -> Self {
        Self { call: tokio::spawn(call), patience: PATIENCE.max(4 * capabilities.expires_within(capabilities.ttl.min)) }
    }

    /// Returns the granted lease, or fails the test case if it takes very long.
    pub(crate) async fn granted(self, what: &str) -> Granted {
        let limit = self.patience;
        self.granted_within(limit, what).await
    }

    pub(crate) async fn granted_within(self, limit: Duration, what: &str) -> Granted {
        joined(within(limit, what, self.call).await)
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.call.is_finished()
    }

    /// Waits until the store has confirmed the request's queue entry, or the call has returned.
    pub(crate) async fn queued(&self, request: &Request) {
        let what = format!("a waiter for {} joins the queue and calls Request::report_queued", request.key());
        eventually(PATIENCE, &what, async || request.was_queued() || self.is_finished()).await;
    }

    pub(crate) async fn finished(&self) {
        while !self.is_finished() {
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// Stops polling the `acquire` call, as if its task had died.
    pub(crate) async fn abort(self) {
        self.call.abort();
        let _ = self.call.await;
    }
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
    answered("release", || lease.release(now() + PATIENCE / 2)).or_fail("release").await
}

pub(crate) async fn renew(lease: &Arc<dyn Lease>) -> Result<()> {
    answered("renew", || lease.renew(now() + PATIENCE / 2)).await
}
