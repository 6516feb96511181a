//! [`Half`]: a lease in one of the two stores.

use super::pair::Side;
use crate::backend::Parked;
use crate::flow::renewal::RenewalSchedule;
use crate::{Cancel, ErrorKind, Lease, Lifetime, LockKey, Moment, Release, Request, Result, backoff};
use futures_util::FutureExt;
use futures_util::future::{join_all, select};
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

#[derive(Clone)]
pub(super) struct Half {
    pub(super) side: Side,
    pub(super) lease: Arc<dyn Lease>,
}

impl fmt::Debug for Half {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Half").field("side", &self.side).field("token", &self.lease.token()).finish_non_exhaustive()
    }
}

impl Half {
    pub(super) fn has_own_ttl(&self) -> bool {
        self.side.backend.capabilities().lifetime == Lifetime::Lease
    }

    pub(super) async fn renew(&self, answer_by: Moment) -> Result<()> {
        self.side.call(self.lease.renew(answer_by)).await
    }

    pub(super) async fn release(&self, answer_by: Moment) -> Result<Release> {
        self.side.call(self.lease.release(answer_by)).await
    }

    /// Releases the lease. If the store does not reply, the release continues in the background for one TTL.
    pub(super) async fn let_go(&self, answer_by: Moment, op_timeout: Duration) {
        if self.release(answer_by).await.is_err() {
            let half = self.clone();
            let release = move |now| {
                let half = half.clone();
                async move { half.release(now + op_timeout).await }
            };
            self.retry_in_background(self.lease.ttl(), release);
        }
    }

    /// Frees this lease after `request` has parked it. If the store does not reply, this continues in the background.
    pub(super) async fn unpark(&self, request: &Request, parked: Parked) {
        let backend = self.side.backend.clone();
        let key = request.key().clone();
        let free = move |_| {
            let (backend, key, holder) = (backend.clone(), key.clone(), parked.holder.clone());
            async move { backend.break_lock(&key, &holder).await }
        };
        if free(Moment::MIN).await.is_err() {
            self.retry_in_background(request.ttl().get(), free);
        }
    }

    /// `request` gets the present time.
    fn retry_in_background<T, F: Future<Output = Result<T>> + Send>(
        &self,
        time: Duration,
        request: impl Fn(Moment) -> F + Send + 'static,
    ) {
        let clock = self.side.backend.clock();
        let last = clock.now() + time;
        tokio::spawn(async move {
            for pause in backoff() {
                clock.sleep(pause).await;
                if clock.now() >= last
                    || !request(clock.now()).await.is_err_and(|error| error.kind() != ErrorKind::Closed)
                {
                    return;
                }
            }
        });
    }

    /// Whether the lease needs a renewal now, as it does after a wait (rule E6).
    pub(super) fn is_due(&self, now: Moment) -> bool {
        self.has_own_ttl() && self.schedule(Duration::MAX).is_due(self.lease.deadline().at(), now)
    }

    fn schedule(&self, op_timeout: Duration) -> RenewalSchedule {
        RenewalSchedule { validity: self.lease.ttl(), op_timeout }
    }

    /// Keeps the lease alive until `stop` resolves or the lease is lost. A renewal in flight is never dropped.
    pub(super) async fn keep(&self, key: &LockKey, op_timeout: Duration, stop: impl Future<Output = ()>) {
        let clock = self.side.backend.clock();
        let deadline = self.lease.deadline();
        let schedule = self.schedule(op_timeout);
        let mut stop = pin!(stop);
        let mut due = if self.has_own_ttl() { schedule.next(deadline.at(), clock.now()) } else { Moment::MAX };
        while clock.now() < deadline.at() {
            tokio::select! {
                biased;
                () = &mut stop => return,
                _ = deadline.ended() => return,
                () = clock.sleep_until(due.min(deadline.at())) => {}
            }
            if clock.now() < due {
                continue;
            }
            due = match self.renew(schedule.answer_by(deadline.at(), clock.now())).await {
                Ok(()) => {
                    self.side.outage_log.count_success();
                    schedule.next(deadline.at(), clock.now())
                }
                Err(error) if error.kind() == ErrorKind::LeaseLost => return deadline.mark_gone(clock.now()),
                // Nobody needs the lease any more, and `close` may have cut the request off.
                Err(_) if (&mut stop).now_or_never().is_some() => return,
                Err(error) => {
                    if self.side.outage_log.count_failure("renewal", &error, clock.now()) {
                        tracing::warn!(key = %key, error = %error.chain(), "could not renew the lock; trying again");
                    }
                    schedule.retry_at(deadline.at(), clock.now())
                }
            };
        }
    }
}

/// Keeps leases alive until this value is dropped or stopped. If either store has sessions, the client renews no lease.
#[derive(Debug)]
pub(super) struct Keeper(Cancel);

impl Keeper {
    /// If one lease is lost, the keeper releases the other, which its session would keep for ever.
    pub(super) fn start(halves: Vec<Half>, request: &Request) -> Self {
        let key = request.key().clone();
        let op_timeout = request.op_timeout();
        let stop = Cancel::new();
        let keeper = Self(stop.clone());
        tokio::spawn(async move {
            let is_lost = Cancel::new();
            let (key, stop, is_lost) = (&key, &stop, &is_lost);
            let keep = |half: Half| async move {
                half.keep(key, op_timeout, select(pin!(stop.fired()), pin!(is_lost.fired())).map(drop)).await;
                is_lost.fire();
                let now = half.side.backend.clock().now();
                if !stop.is_fired() && now < half.lease.deadline().at() {
                    // If this fails, the client's own release tries again.
                    let _ = half.release(now + op_timeout).await;
                }
            };
            join_all(halves.into_iter().map(keep)).await;
        });
        keeper
    }

    pub(super) fn stop(&self) {
        self.0.fire();
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.stop();
    }
}
