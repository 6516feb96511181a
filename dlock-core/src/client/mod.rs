//! [`Client`]: the state that all locks of one client share.

mod acquirer;
pub(crate) mod call;
pub(crate) mod held_lease;
pub(crate) mod metrics;
pub(crate) mod queue;
pub(crate) mod renewal;
mod requests;

use crate::client::call::Call;
use crate::client::metrics::ClientMetrics;
use crate::client::queue::{Queue, QueueSettings};
use crate::client::renewal::Renewals;
use crate::client::requests::MAX_WITHDRAWALS;
use crate::time::clock::locked;
use crate::types::FastMap;
use crate::{Capabilities, Clock, Error, ErrorKind, LockBackend, LockInfo, LockKey, LostCause, Result};
use futures_core::stream::BoxStream;
use futures_util::StreamExt;
use futures_util::future::join_all;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

pub(crate) struct Client {
    pub(crate) backend: Arc<dyn LockBackend>,
    pub(crate) capabilities: Capabilities,
    pub(crate) clock: Clock,
    pub(crate) settings: Settings,
    pub(crate) metrics: ClientMetrics,
    /// The runtime that renews leases and finishes calls whose futures were dropped.
    pub(crate) runtime: Handle,
    pub(crate) renewals: Renewals,
    queues: Mutex<FastMap<QueueSettings, Weak<Queue>>>,
    /// The calls in flight, which `close` waits for.
    calls: TaskTracker,
    withdrawals: Semaphore,
    is_closed: AtomicBool,
    /// Whether the timer that moves acquirers to the client's runtime is running.
    will_detach_acquirers: AtomicBool,
}

/// How long a waiting task may run its own acquirer. Afterwards, the client's runtime runs the acquirer (rule T4).
const DETACH_AFTER: Duration = Duration::from_millis(500);

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) ttl: Duration,
    pub(crate) op_timeout: Duration,
    pub(crate) label: Arc<str>,
    pub(crate) prefix: String,
    pub(crate) outage: Option<Duration>,
    pub(crate) local_window: Duration,
}

impl Client {
    pub(crate) fn new(backend: Arc<dyn LockBackend>, runtime: Handle, settings: Settings) -> Self {
        let capabilities = backend.capabilities();
        let clock = backend.clock();
        Self {
            renewals: Renewals::start(&runtime, clock.clone(), capabilities.lifetime),
            metrics: ClientMetrics::new(backend.name()),
            backend,
            capabilities,
            clock,
            settings,
            runtime,
            queues: Mutex::default(),
            calls: TaskTracker::new(),
            withdrawals: Semaphore::new(MAX_WITHDRAWALS),
            is_closed: AtomicBool::new(false),
            will_detach_acquirers: AtomicBool::new(false),
        }
    }

    /// Converts the caller's key to the key in the store.
    pub(crate) fn key(&self, key: &str) -> Result<LockKey> {
        // Check the key without the prefix, because the prefix would make an empty key valid.
        let key = LockKey::new(key)?;
        if self.settings.prefix.is_empty() { Ok(key) } else { LockKey::new(format!("{}/{key}", self.settings.prefix)) }
    }

    /// Removes the client's prefix from the key.
    pub(crate) fn without_prefix(&self, mut info: LockInfo) -> LockInfo {
        let own = info.key.as_str().strip_prefix(&*self.settings.prefix).and_then(|key| key.strip_prefix('/'));
        if let Some(Ok(key)) = own.filter(|_| !self.settings.prefix.is_empty()).map(LockKey::new) {
            info.key = key;
        }
        info
    }

    pub(crate) fn in_context(&self, error: Error, operation: &'static str, key: &LockKey) -> Error {
        error.with_backend(self.backend.name()).during(operation, Some(key))
    }

    pub(crate) fn check_open(&self) -> Result<()> {
        if self.is_closed.load(Ordering::Acquire) {
            Err(closed())
        } else if self.renewals.have_stopped() {
            Err(runtime_is_gone())
        } else {
            Ok(())
        }
    }

    /// Creates a call that [`Client::close`] waits for, even if the caller drops it.
    pub(crate) fn call<T: Send + 'static>(
        self: &Arc<Self>,
        future: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Call<T> {
        Call::new(self.clone(), self.calls.clone(), Box::pin(future))
    }

    /// Does nothing if the client's runtime has shut down.
    pub(crate) fn in_background<T: Send + 'static>(
        self: &Arc<Self>,
        future: impl Future<Output = Result<T>> + Send + 'static,
    ) {
        drop(self.call(future).begin());
    }

    /// Returns the queue for all tasks that want the same lock with the same settings.
    pub(crate) fn queue(self: &Arc<Self>, settings: QueueSettings) -> Arc<Queue> {
        let mut queues = locked(&self.queues);
        if let Some(queue) = queues.get(&settings).and_then(Weak::upgrade) {
            return queue;
        }
        let queue = Arc::new(Queue::new(self.clone(), settings.clone()));
        queues.insert(settings, Arc::downgrade(&queue));
        queue
    }

    fn all_queues(&self) -> Vec<Arc<Queue>> {
        locked(&self.queues).values().filter_map(Weak::upgrade).collect()
    }

    /// Starts the timer that moves all acquirers to the client's runtime. Does nothing if the timer is already running.
    ///
    /// A program may stop polling a waiting task's future without dropping it. In a store with sessions, the task's queue entry would
    /// then block all other clients for as long as the session lives.
    fn detach_acquirers_soon(self: &Arc<Self>) {
        if self.will_detach_acquirers.swap(true, Ordering::SeqCst) {
            return;
        }
        let client = Arc::downgrade(self);
        self.runtime.spawn(async move {
            tokio::time::sleep(DETACH_AFTER).await;
            let Some(client) = client.upgrade() else { return };
            client.will_detach_acquirers.store(false, Ordering::SeqCst);
            client.all_queues().iter().for_each(|queue| queue.detach_acquirer());
        });
    }

    fn remove_queue(&self, settings: &QueueSettings) {
        let mut queues = locked(&self.queues);
        if let Some(queue) = queues.remove(settings).filter(|queue| queue.strong_count() > 0) {
            // Another task has already created a new queue for the same lock.
            queues.insert(settings.clone(), queue);
        }
    }

    pub(crate) fn list(self: &Arc<Self>, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        let prefix = match &*self.settings.prefix {
            "" => prefix.to_owned(),
            own => format!("{own}/{prefix}"),
        };
        let start = (self.clone(), Some(self.backend.list(&prefix)));
        let locks = futures_util::stream::unfold(start, |(client, locks)| async move {
            let this = client.clone();
            let mut locks = locks?;
            let next = client.call(async move {
                this.check_open()?;
                let next = this.read("list", None, async { locks.next().await.transpose() }).await;
                Ok((next.transpose(), locks))
            });
            match next.await {
                Ok((next, locks)) => {
                    let next = next?;
                    // If the error concerns only this lock, continue with the other locks.
                    let is_one = |error: &Error| matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Unsupported);
                    let goes_on = next.as_ref().err().is_none_or(is_one);
                    Some((next.map(|info| client.without_prefix(info)), (client, goes_on.then_some(locks))))
                }
                Err(closed) => Some((Err(closed), (client, None))),
            }
        });
        locks.boxed()
    }

    pub(crate) async fn close(self: Arc<Self>) -> Result<()> {
        self.is_closed.store(true, Ordering::Release);
        self.all_queues().iter().for_each(|queue| queue.close());
        let releases = self.renewals.all().into_iter().map(|lease| {
            let client = self.clone();
            lease.holds().iter().for_each(|hold| _ = hold.end(LostCause::Released));
            lease.retire();
            async move {
                let released = client.release(&lease).await;
                released.map_err(|error| client.in_context(error, "release", lease.key()))
            }
        });
        let failed = join_all(releases).await.into_iter().find_map(Result::err);
        if self.renewals.have_stopped() {
            return failed.map_or(Ok(()), Err);
        }
        // If a call is still running after `op_timeout`, leave its entry in the store to expire.
        self.calls.close();
        self.clock.timeout_at(self.clock.now() + self.settings.op_timeout, self.calls.wait()).await;
        let closed = self.backend.close().await;
        failed.map_or(closed.map_err(|error| error.with_backend(self.backend.name()).during("close", None)), Err)
    }
}

pub(crate) fn closed() -> Error {
    Error::new(ErrorKind::Closed, "the client was closed")
}

/// A client whose runtime has shut down can't renew leases, so it must not acquire new ones (rule V4).
pub(crate) fn runtime_is_gone() -> Error {
    Error::new(ErrorKind::Closed, "the tokio runtime of this client has shut down; create a new client")
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("backend", &self.backend)
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}
