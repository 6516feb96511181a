//! The futures [`Acquire`] and [`TryAcquire`].

use crate::api::guard::LockGuard;
use crate::api::lock::Lock;
use crate::client::call::public_call;
use crate::client::queue::Queue;
use crate::client::{Client, runtime_is_gone};
use crate::{Attempt, BoxFuture, Error, ErrorKind, LockInfo, LostCause, Result};
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

/// The future of [`Lock::acquire`].
#[must_use = "await it for its result"]
pub struct Acquire {
    future: BoxFuture<Result<LockGuard>>,
    client: Arc<Client>,
    queue: Option<Arc<Queue>>,
}

public_call! {
    /// The future of [`Lock::try_acquire`].
    TryAcquire -> Option<LockGuard>
}

impl Acquire {
    /// The lock's state as last reported by the store, including the holders.
    pub fn last_seen(&self) -> Option<LockInfo> {
        self.queue.as_ref()?.last_seen()
    }
}

impl Future for Acquire {
    type Output = Result<LockGuard>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        if this.client.renewals.have_stopped() {
            // The future may contain timers, which panic after their runtime has shut down.
            return Poll::Ready(Err(runtime_is_gone()));
        }
        let _runtime = this.client.runtime.enter();
        this.future.as_mut().poll(context)
    }
}

impl fmt::Debug for Acquire {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acquire")
            .field("settings", &self.queue.as_ref().map(|queue| &queue.settings))
            .finish_non_exhaustive()
    }
}

const MAX_EXPIRED: usize = 3;

fn expired_too_often() -> Error {
    let message =
        format!("the lease expired {MAX_EXPIRED} times before the caller received the lock; use a longer TTL");
    Error::new(ErrorKind::Unavailable, message)
}

pub(crate) fn acquire(lock: &Lock) -> Acquire {
    let max_hold = lock.max_hold;
    let wait_at_most = lock.wait_at_most;
    let queue = lock.queue_settings().map(|settings| lock.client.queue(settings));
    let queue_if_valid = queue.as_ref().ok().cloned();
    let future = async move {
        let queue = queue?;
        let acquired = wait(&queue, wait_at_most, max_hold).await;
        acquired.map_err(|error| queue.client.in_context(error, "acquire", &queue.settings.key))
    };
    Acquire { future: Box::pin(future), client: lock.client.clone(), queue: queue_if_valid }
}

async fn wait(queue: &Arc<Queue>, wait_at_most: Option<Duration>, max_hold: Option<Duration>) -> Result<LockGuard> {
    let client = &queue.client;
    let _waiting = client.metrics.waiting();
    let asked = client.clock.now();
    let mut expired_leases = 0;
    loop {
        let mut waiting = queue.enter(wait_at_most.is_some())?;
        let guard = match wait_at_most {
            None => waiting.await?,
            Some(limit) => match client.clock.timeout_at(asked + limit, &mut waiting).await {
                Some(guard) => guard?,
                None => waiting.give_up().await?,
            },
        };
        if guard.0.start(asked, max_hold) {
            return Ok(guard);
        }
        // The lock was lost before the task received its guard, so try again.
        if guard.lost_cause() == Some(LostCause::Released) && client.check_open().is_ok() {
            tracing::warn!(key = %guard.key(), "the lock was released, because its acquire future was not polled for a second");
        }
        expired_leases += usize::from(guard.lost_cause() == Some(LostCause::Expired));
        if expired_leases == MAX_EXPIRED {
            return Err(expired_too_often());
        }
    }
}

pub(crate) fn try_acquire(lock: &Lock) -> TryAcquire {
    let client = lock.client.clone();
    let settings = lock.queue_settings();
    let max_hold = lock.max_hold;
    TryAcquire(lock.client.call(async move {
        let queue = client.queue(settings?);
        let acquired = try_once(&queue, max_hold).await;
        acquired.map_err(|error| client.in_context(error, "acquire", &queue.settings.key))
    }))
}

async fn try_once(queue: &Arc<Queue>, max_hold: Option<Duration>) -> Result<Option<LockGuard>> {
    let client = &queue.client;
    let asked = client.clock.now();
    for _ in 0..MAX_EXPIRED {
        client.check_open()?;
        let request = queue.new_request();
        let Attempt::Acquired(lease) = client.try_acquire(&request).await? else {
            client.metrics.contended();
            return Ok(None);
        };
        if let Some(guard) = queue.grant_at_once(lease, &request).filter(|guard| guard.0.start(asked, max_hold)) {
            // If the client was closed in the meantime, dropping the guard releases the lock.
            return client.check_open().map(|()| Some(guard));
        }
    }
    Err(expired_too_often())
}
