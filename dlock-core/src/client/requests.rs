//! Runs the requests of a [`LocalQueue`] that get or renew a lease, and gives their results to its machine.

use super::acquisition::Acquisition;
use super::claim::Claim;
use super::hold::LeaseId;
use super::machine::{ExtraId, Grant, Machine, Progress, Renewal, Wanted};
use super::queue::{LocalQueue, QueueSettings, Terms};
use super::runtime::runtime_is_gone;
use super::store::Granted;
use crate::backend::{Lease, Parked, random_id};
use crate::{Attempt, Cancel, Error, ErrorKind, Lifetime, LockInfo, Moment, Request, Result};
use futures_util::FutureExt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio_util::task::task_tracker::TaskTrackerToken;

impl LocalQueue {
    pub(super) fn new_request(&self, label: Arc<str>) -> Request {
        let QueueSettings { key, mode, ttl, .. } = &self.settings;
        let request = Request::new(key.clone()).with_mode(*mode).with_ttl(*ttl).with_label(label);
        request.with_op_timeout(self.store.settings.op_timeout).with_limiter(self.store.limiter.clone())
    }

    pub(super) fn spawn_request(self: &Arc<Self>, request: crate::BoxFuture<()>) {
        let queue = self.clone();
        self.store.runtime().detach(async move {
            queue.handle(|machine, now| machine.progress(Progress::Running, now));
            request.await;
        });
    }

    /// Returns the future that gets one lease from the store.
    pub(super) fn run_request(self: &Arc<Self>, wanted: Wanted) -> crate::BoxFuture<()> {
        let mut pending = PendingEnd { queue: Some(self.clone()), _in_flight: self.store.calls.tracker.token() };
        Box::pin(async move {
            let Some(queue) = pending.queue.clone() else { return };
            let Wanted { tokens, label, cancel, was_waiting } = wanted;
            let request = queue.new_request(label.clone()).with_tokens(tokens).with_cancel(cancel);
            let acquired = AssertUnwindSafe(queue.acquire(&request, was_waiting)).catch_unwind().await;
            pending.queue.take();
            queue.handle(|machine, now| match acquired {
                Ok(granted) => {
                    let follows_wait = request.has_waited();
                    machine.request_ended(granted.map(|granted| Grant { follows_wait, ..grant(granted, label) }), now);
                }
                Err(_) => {
                    let error = Error::new(ErrorKind::Unexpected, "the backend panicked while it acquired the lock");
                    machine.request_aborted(&error, now);
                }
            });
        })
    }

    async fn acquire(self: &Arc<Self>, request: &Request, was_waiting: bool) -> Option<Granted> {
        let entry = tokio::select! {
            biased;
            entry = self.entries.enter(&self.store.clock) => entry?,
            () = request.cancel().fired() => return None,
        };
        if entry.has_waited {
            self.handle(|machine, now| self.hear_of_other_entries(machine, now));
        }
        let report = |progress| {
            entry.observe(&progress, self.settings.mode);
            self.was_queued.fetch_or(request.has_waited(), Ordering::Relaxed);
            self.handle(|machine, now| machine.progress(progress, now));
        };
        self.ask_store(request, was_waiting, report).await
    }

    /// If the request must wait or fails, its task falls back on the queue's own request, which reports the reason.
    pub(super) fn spawn_extra(self: &Arc<Self>, id: ExtraId, wanted: Wanted) {
        let mut pending = PendingEnd { queue: Some(self.clone()), _in_flight: self.store.calls.tracker.token() };
        // The machine forgets a cancelled extra request. It never waits in the store, so it counts from its start.
        let cleanup = self.store.cleanups.begin(&self.settings.key);
        self.store.runtime().spawn(async move {
            let _cleanup = cleanup;
            let Some(queue) = pending.queue.clone() else { return };
            let Wanted { label, cancel, was_waiting, .. } = wanted;
            let request = queue.new_request(label.clone()).with_cancel(cancel);
            let report = |progress| match progress {
                Progress::Admitted => queue.handle(|machine, _| machine.extra_is_admitted(id)),
                Progress::Running => {}
                Progress::LostRace => queue.handle(Machine::extra_lost_race),
                Progress::CrowdedOut => {
                    request.cancel().fire();
                    queue.handle(Machine::extra_lost_race);
                }
                Progress::Queued(_) => {
                    request.cancel().fire();
                    queue.handle(Machine::blocked_until);
                }
                Progress::Failing(_) | Progress::Outage(_) | Progress::Failed(_) => request.cancel().fire(),
            };
            let acquired = AssertUnwindSafe(queue.ask_store(&request, was_waiting, report)).catch_unwind().await;
            pending.queue.take();
            let follows_wait = request.has_waited();
            let grant = acquired.ok().flatten().map(|granted| Grant { follows_wait, ..grant(granted, label) });
            queue.handle(|machine, now| machine.extra_ended(id, grant, now));
        });
    }

    async fn ask_store(
        &self,
        request: &Request,
        was_waiting: bool,
        report: impl Fn(Progress) + Send + Sync,
    ) -> Option<Granted> {
        Acquisition {
            store: &self.store,
            request,
            metrics: self.metrics(),
            margin: self.settings.margin,
            was_waiting,
            is_for_adopter: self.settings.is_for_adopter,
            report,
        }
        .run()
        .await
    }

    /// Asks the store once, without waiting in a queue. If others hold the lock, returns what the store knows of them.
    pub(crate) async fn try_acquire(
        self: &Arc<Self>,
        terms: &Terms,
        cancel: Cancel,
        ends_by: Moment,
    ) -> Result<Result<Claim, LockInfo>> {
        let mut request = self.new_request(terms.label.clone()).with_cancel(cancel);
        request.is_bulk = terms.is_bulk;
        let lease = match self.store.try_acquire(&request, ends_by).await? {
            Attempt::Acquired(lease) => lease,
            Attempt::Held(info) => return Ok(Err(self.store.without_prefix(info))),
        };
        self.claim(Granted::new(lease, &request), terms).map(Ok)
    }

    /// Takes over a parked lock. `None` if it has ended or was adopted.
    pub(crate) async fn adopt(
        self: &Arc<Self>,
        parked: &Parked,
        terms: &Terms,
        latest: Moment,
    ) -> Result<Option<Claim>> {
        let request = self.new_request(terms.label.clone());
        let lease = self.store.adopt(&request, parked, latest).await?;
        lease.map(|lease| self.claim(Granted::new(lease, &request), terms)).transpose()
    }

    /// Puts a lease into a queue of its own, which renews it even in a store with sessions, and passes it to no other
    /// task.
    pub(crate) fn claim_apart(&self, lease: Arc<dyn Lease>, terms: &Terms) -> Result<Claim> {
        let settings = QueueSettings { owner: random_id().max(1), ..self.settings.clone() };
        self.queues.get(&self.store, settings, Lifetime::Lease).claim(Granted { lease, in_doubt: None }, terms)
    }

    /// Gives a lease to the task that has requested it without waiting in this queue.
    fn claim(self: &Arc<Self>, granted: Granted, terms: &Terms) -> Result<Claim> {
        let offer = self.handle(|machine, now| machine.taken(grant(granted, terms.label.clone()), now));
        let (hold, granted) =
            offer.ok_or_else(|| Error::new(ErrorKind::Unexpected, "the lease has no fencing token"))?;
        Ok(Claim::new(self, hold, granted))
    }

    pub(super) async fn renew(self: Arc<Self>, id: LeaseId, granted: Granted, answer_by: Moment) {
        let renewal = self.store.crowding.watch(&self.settings.key, granted.lease.renew(answer_by));
        let renewed = AssertUnwindSafe(renewal).catch_unwind().await;
        let outcome = match renewed.unwrap_or_else(|_| Err(Error::new(ErrorKind::Unexpected, "the backend panicked"))) {
            Ok(()) => {
                self.store.answered(None);
                Renewal::Extended
            }
            Err(error) if error.kind() == ErrorKind::LeaseLost => Renewal::Gone,
            Err(_) if self.store.is_disconnecting() => Renewal::Failed,
            Err(error) => {
                let error = self.store.explain(error, &self.settings.key);
                if self.store.count_failure("renewal", &error) {
                    tracing::warn!(
                        key = %self.settings.key,
                        error = %error.chain(),
                        "could not renew the lock; trying again"
                    );
                }
                self.metrics().renewal_failed();
                Renewal::Failed
            }
        };
        self.handle(|machine, now| machine.renewed(id, outcome, now));
    }
}

fn grant(granted: Granted, label: Arc<str>) -> Grant<Granted> {
    let lease = &granted.lease;
    let tokens = lease.token().0..=lease.last_token().0.max(lease.token().0);
    let deadline = lease.deadline().clone();
    let is_in_doubt = granted.in_doubt.is_some();
    Grant {
        holder: lease.holder(),
        label,
        tokens,
        deadline,
        ttl: lease.ttl(),
        follows_wait: false,
        is_in_doubt,
        lease: granted,
    }
}

/// Tells the machine if the runtime drops a request before its end.
struct PendingEnd {
    queue: Option<Arc<LocalQueue>>,
    /// `close` waits for the request.
    _in_flight: TaskTrackerToken,
}

impl Drop for PendingEnd {
    fn drop(&mut self) {
        if let Some(queue) = self.queue.take() {
            queue.store.cleanups.exit_warning().cleanup_has_ended(&queue.settings.key);
            queue.handle(|machine, now| machine.request_aborted(&runtime_is_gone(), now));
        }
    }
}
