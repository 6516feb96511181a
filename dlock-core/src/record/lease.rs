//! [`RecordLease`]: a held lock.

use super::commit::crowded;
use super::entrance::PassedGate;
use super::gate::Then;
use super::updater::RecordUpdater;
use super::writer::Submission;
use super::{AcquireOutcome, Edit, Entry, Holder, RecordStore};
use crate::backend::Parked;
use crate::backend::lease::queue_ttl;
use crate::backend::lease::{renew_by, slowest_reply};
use crate::flow::batcher::yield_once;
use crate::types::mutex::locked;
use crate::types::op_timeout::OP_TIMEOUT;
use crate::{Deadline, FencingToken, HolderId, Lease, LockKey, Moment, Release, ReleaseState, Request, Result};
use async_trait::async_trait;
use std::fmt;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// If a waiter has changed the record, a renewal needs a refused write, a read and another write. The waiter may come
/// between those two once more, before it sees that the renewal is late (rule E7).
const REQUESTS_PER_RENEWAL: u32 = 5;

pub(super) struct RecordLease<S: RecordStore> {
    pub(super) updater: Arc<RecordUpdater<S>>,
    pub(super) key: LockKey,
    /// The holder's entry in the record when the lock was granted.
    pub(super) holder: Holder,
    /// Whether several tasks wanted the lock when the client requested the lease.
    pub(super) is_for_several_tasks: bool,
    /// Whether the lease was requested together with many others, and so will probably be released with them.
    pub(super) is_bulk: bool,
    pub(super) deadline: Deadline,
    pub(super) op_timeout: Duration,
    pub(super) state: Arc<ReleaseState>,
    /// The [count](super::Failovers::count) of failovers at the grant, or at the last early renewal.
    pub(super) failovers: AtomicU64,
    pub(super) is_parking: AtomicBool,
    /// `None` once the release has begun.
    pub(super) hold: Mutex<Option<UnreleasedLease<S>>>,
}

/// What the first attempt to release a lease needs.
pub(super) struct UnreleasedLease<S: RecordStore> {
    pub(super) gate: Option<PassedGate<S>>,
    pub(super) _counted: Arc<()>,
}

impl<S: RecordStore> RecordLease<S> {
    /// Whether the lease is valid, and neither its release nor its parking has begun.
    pub(super) fn is_held(&self) -> bool {
        let is_ending = !self.state.is_held() || self.is_parking.load(Ordering::Relaxed);
        !is_ending && self.updater.clock.now() < self.deadline.at()
    }

    /// May go on after `answer_by`, but not beyond the deadline.
    fn renewal(&self, answer_by: Moment) -> impl Future<Output = Result<()>> + Send + use<S> {
        let updater = self.updater.clone();
        let key = self.key.clone();
        let deadline = self.deadline.clone();
        let state = self.state.clone();
        let ttl = self.ttl();
        let before = deadline.at();
        let now = updater.clock.now();
        let slowest_reply = slowest_reply(ttl, self.op_timeout).max(answer_by.since(now));
        // A batch counts as hanging when a first attempt would end (rule K1).
        let hangs_after = (ttl / 9 * 2).min(self.op_timeout).min(OP_TIMEOUT).min(before.since(now) / 2);
        let renew = Edit::Renew { id: self.holder(), ttl };
        async move {
            let last = before.min(updater.clock.now() + slowest_reply.saturating_mul(REQUESTS_PER_RENEWAL));
            let mut renew = Submission::new(renew, answer_by.max(last));
            renew.options.slowest_reply = slowest_reply;
            renew.options.batch_hangs_after = hangs_after;
            renew.overtakes_after = updater.batches.renewals.hangs_at(hangs_after);
            let is_renewed_by_another_attempt = async {
                deadline.moved(before).await;
                deadline.at() > before.max(updater.clock.now())
            };
            let renewed = tokio::select! {
                biased;
                // On a slow store, a further request would only be in the way of the next renewal.
                true = is_renewed_by_another_attempt => return Ok(()),
                renewed = updater.commit(&key, renew, None, None) => renewed?.ok_or_else(crowded)?,
            };
            let now = updater.clock.now();
            let is_extended = match renewed.answer {
                AcquireOutcome::Granted(holder) => {
                    deadline.extend(now, updater.valid_until(&holder, renewed.sent, ttl))
                }
                _ => {
                    // Once the holder has started releasing the lock, a missing entry does not count as a lost lock
                    // (rule R4).
                    if state.is_held() {
                        deadline.mark_gone(now);
                    }
                    false
                }
            };
            if is_extended { Ok(()) } else { Err(deadline.error()) }
        }
    }

    /// Returns the gate that the release opens.
    fn end_hold(&self) -> Option<(PassedGate<S>, Then)> {
        let gate = locked(&self.hold).take()?.gate?;
        let ends_soon = self.deadline.at().since(self.updater.clock.now()) <= queue_ttl(Duration::MAX);
        Some((gate, if ends_soon { Then::OpenUnflushed } else { Then::Open }))
    }
}

impl<S: RecordStore> Drop for RecordLease<S> {
    fn drop(&mut self) {
        self.updater.notifier.remove_holder(&self.holder.entry.id);
    }
}

impl<S: RecordStore> fmt::Debug for RecordLease<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, holder, deadline, .. } = self;
        let mut debug = f.debug_struct("RecordLease");
        debug.field("key", key).field("holder", holder).field("deadline", deadline).finish_non_exhaustive()
    }
}

#[async_trait]
impl<S: RecordStore> Lease for RecordLease<S> {
    fn holder(&self) -> HolderId {
        self.holder.entry.id.clone()
    }

    fn token(&self) -> FencingToken {
        FencingToken(self.holder.token)
    }

    fn last_token(&self) -> FencingToken {
        FencingToken(self.holder.last_token())
    }

    fn fence_floor(&self) -> Option<FencingToken> {
        Some(FencingToken(self.holder.floor))
    }

    fn ttl(&self) -> Duration {
        self.holder.entry.ttl()
    }

    fn deadline(&self) -> &Deadline {
        &self.deadline
    }

    async fn renew(&self, answer_by: Moment) -> Result<()> {
        renew_by(&self.updater.clock, answer_by, Box::pin(self.renewal(answer_by))).await
    }

    async fn release(&self, answer_by: Moment) -> Result<Release> {
        let updater = &self.updater;
        let remove = pin!(async {
            let gate = self.end_hold();
            if self.is_for_several_tasks && !self.is_bulk && updater.record(&self.key).may_have_waiters() {
                // Let the client's next request join the queue first, or it would compete with the next holder.
                yield_once().await;
            }
            let mut release = Submission::new(Edit::Release(self.holder()), answer_by);
            release.options.is_bulk = self.is_bulk;
            let released = updater.commit(&self.key, release, gate, None).await?.ok_or_else(crowded)?;
            // An earlier write of this call may have removed the lease (rule R4).
            let was_removed = released.is_repeated && updater.clock.now() < self.deadline.at();
            Ok(released.answer != AcquireOutcome::NotFound || was_removed)
        });
        self.state.release(&self.deadline, &updater.clock, remove).await
    }

    async fn park(&self, request: &Request) -> Result<Option<Parked>> {
        self.is_parking.store(true, Ordering::Relaxed);
        let parked =
            transfer(&self.updater, &self.holder.entry.id, request, self.updater.store.parked_origin()).await?;
        Ok(parked.map(|(holder, _)| Parked::new(holder.entry.id, FencingToken(holder.token))))
    }
}

/// Gives an exclusive lock to `request`. Returns its entry and the time from which it counts, or `None` if `from` is no
/// holder.
pub(super) async fn transfer<S: RecordStore>(
    updater: &Arc<RecordUpdater<S>>,
    from: &HolderId,
    request: &Request,
    origin: Option<String>,
) -> Result<Option<(Holder, Moment)>> {
    let Request { refuses_late_ticket: refuses_late, job_ends: ends, .. } = *request;
    let edit = Edit::Transfer { from: from.clone(), to: Entry::of(request, origin), ends, refuses_late };
    let transferred = updater.edit(request.key(), edit, request.op_timeout()).await?;
    let AcquireOutcome::Granted(holder) = transferred.answer else { return Ok(None) };
    Ok(Some((holder, transferred.sent)))
}
