//! [`Ending`]: releases or parks a lease whose hold is over, and decides what the holder is told (rules K4 and P3).

use super::cleanups::Cleanup;
use super::destructors::with_thread_locals;
use super::store::{Granted, Store};
use crate::backend::Parked;
use crate::flow::limiter::Class;
use crate::flow::retry::Stake;
use crate::{Effect, Error, ErrorKind, FencingToken, LockKey, LostCause, Moment, Release, Request, Result};
use std::convert::identity;
use std::sync::Arc;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// A lease that no task uses any more.
pub(crate) struct Ending {
    key: LockKey,
    granted: Granted,
    /// The lease's deadline when its hold ended.
    deadline: Moment,
    /// Without this, the lease is released.
    parking: Option<Box<Parking>>,
    /// `None` if the lease is parked, because the lock then stays busy.
    cleanup: Option<Cleanup>,
    /// `close` waits for the ending.
    _in_flight: TaskTrackerToken,
}

pub(super) enum Parking {
    Job(FinishedJob),
    Ticket(Request),
}

/// A lock that must stay until the end of its `at_least`. If this value is dropped before that is settled, it logs a
/// warning. So the warning also appears if the runtime shuts down first.
pub(super) struct FinishedJob {
    request: Request,
    token: FencingToken,
    until: Moment,
    failure: Option<Error>,
    /// `close` waits for the parking.
    _in_flight: TaskTrackerToken,
}

impl Drop for FinishedJob {
    fn drop(&mut self) {
        if let Some(error) = self.failure.take() {
            let key = self.request.key().clone();
            let token = self.token;
            with_thread_locals(move || {
                tracing::warn!(%key, %token, error = %error.chain(), "the lock was not kept for at_least");
            });
        }
    }
}

impl Parking {
    pub(super) fn job(store: &Store, mut request: Request, token: FencingToken, until: Moment) -> Self {
        request.job_ends = Some(until);
        let message = "the tokio runtime has ended first; await `release` or `close` before the program exits";
        let failure = Some(Error::new(ErrorKind::Closed, message));
        Self::Job(FinishedJob { request, token, until, failure, _in_flight: store.finished_jobs.token() })
    }
}

impl Ending {
    pub(super) fn new(store: &Store, key: LockKey, granted: Granted, parking: Option<Parking>) -> Self {
        Self {
            cleanup: parking.is_none().then(|| store.begin_release(&key, &granted)),
            key,
            deadline: granted.lease.deadline().at(),
            granted,
            parking: parking.map(Box::new),
            _in_flight: store.calls.tracker.token(),
        }
    }

    pub(super) fn key(&self) -> &LockKey {
        &self.key
    }

    pub(crate) fn is_parking(&self) -> bool {
        self.parking.is_some()
    }

    /// Returns the name of the parked lock if the hold has become a ticket.
    pub(crate) async fn carry_out(mut self, store: Arc<Store>) -> Result<Option<Parked>> {
        match self.parking.take().map(|parking| *parking) {
            None => {
                let released = store.release(&self.key, &self.granted).await?;
                self.cleanup.iter().for_each(Cleanup::settle);
                match released {
                    Release::Released => Ok(None),
                    Release::AlreadyLost => self.loss(&store).map_or(Ok(None), Err),
                }
            }
            // Boxed to keep the future of a plain release small.
            Some(Parking::Job(job)) => Box::pin(self.keep_for_job(store, job)).await.map(|()| None),
            Some(Parking::Ticket(request)) => Box::pin(self.keep_for_ticket(&store, request)).await.map(Some),
        }
    }

    /// The store no longer has the lease. Returns an error if the lease may have ended during the hold. After the
    /// deadline, an expiry explains it, and the hold was over by then (rule K4).
    fn loss(&self, store: &Store) -> Option<Error> {
        let deadline = self.granted.lease.deadline();
        let now = store.clock.now();
        deadline.mark_gone(now);
        let is_explained = match deadline.cause() {
            Some(LostCause::Expired) => true,
            // The client itself ends its sessions: in `close`, and if it can't clean one up (rule R5).
            Some(LostCause::SessionEnded) if deadline.was_given_up() => true,
            _ => now >= self.deadline,
        };
        (!is_explained).then(|| deadline.error())
    }

    /// Tries for as long as the store may still have the lease. After refusals, the caller gets its error earlier.
    async fn keep_for_job(self, store: Arc<Store>, mut job: FinishedJob) -> Result<()> {
        store.runtime().check()?;
        let last = self.deadline.min(job.until);
        match self.park_job(&store, &job, |answer_by| self.deadline.max(answer_by).min(job.until)).await {
            Err(error) if error.has_lasted() && store.clock.now() < last => {
                let failure = not_kept(Some(error.clone()));
                job.failure = Some(failure.clone());
                store.clone().try_later(&self.key.clone(), async move {
                    let park = || self.park_job(&store, &job, |_| Moment::MIN);
                    let parked = store.retry(Stake::Background, last).resume(error, park).await;
                    let _warned = self.settle_job(&store, job, parked);
                });
                Err(failure)
            }
            parked => self.settle_job(&store, job, parked),
        }
    }

    /// `until` is as for [`Store::send`].
    async fn park_job(
        &self,
        store: &Store,
        job: &FinishedJob,
        until: impl FnOnce(Moment) -> Moment,
    ) -> Result<Option<Parked>> {
        let park = |attempt: Request| async move {
            let time = store.parking_time(job.until.since(store.clock.now()));
            let parked = self.granted.lease.park(&attempt.with_ttl(time)).await;
            parked.inspect_err(|error| job.request.record_effect(error))
        };
        store.send(Class::Holder, Stake::Hold, &job.request, until, park).await
    }

    /// Releases a lease that was not parked, and decides whether that is a failure.
    fn settle_job(&self, store: &Arc<Store>, mut job: FinishedJob, parked: Result<Option<Parked>>) -> Result<()> {
        if matches!(parked, Ok(Some(_))) {
            job.failure = None;
            return Ok(());
        }
        // If an earlier attempt has parked the lock, it may have ended at its time.
        let loss = if matches!(parked, Ok(None)) && !job.request.is_in_doubt() { self.loss(store) } else { None };
        store.release_in_background(self.key.clone(), self.granted.clone());
        let was_kept =
            store.clock.now() >= job.until && self.deadline.max(self.granted.lease.deadline().at()) >= job.until;
        job.failure = loss.or_else(|| (!was_kept).then(|| not_kept(parked.err())));
        job.failure.clone().map_or(Ok(()), Err)
    }

    async fn keep_for_ticket(&self, store: &Arc<Store>, request: Request) -> Result<Parked> {
        store.runtime().check()?;
        let lease = &self.granted.lease;
        let park = |attempt: Request| async move { lease.park(&attempt).await };
        match store.send(Class::Holder, Stake::Hold, &request, identity, park).await {
            Ok(Some(parked)) => Ok(parked),
            Err(error) if error.effect() == Effect::Unknown => {
                store.undo_parking(self.granted.clone(), request);
                Err(error)
            }
            refused => {
                if refused.is_ok() {
                    lease.deadline().mark_gone(store.clock.now());
                }
                let error = refused.err().unwrap_or_else(|| lease.deadline().error());
                if error.may_pass() {
                    // During an outage, waiting for the release would only delay the error.
                    store.release_in_background(self.key.clone(), self.granted.clone());
                } else {
                    let _ = store.release(&self.key, &self.granted).await;
                }
                Err(error)
            }
        }
    }
}

fn not_kept(cause: Option<Error>) -> Error {
    let message = "the job may run again, because the store has not kept its lock";
    match cause {
        Some(cause) => Error::new(cause.kind(), message).with_effect(cause.effect()).with_source(cause),
        None => Error::new(ErrorKind::Unavailable, message),
    }
}
