//! [`Update`]: changes one record by compare-and-swap, and starts over after each conflict.

use super::batcher::{Batcher, Company};
use super::gate::{Gate, Then};
use super::retry::{Purpose, Retries};
use super::updater::RecordUpdater;
use super::urgency::with_urgency;
use super::{Change, Entry, ExpiryView, Holder, Record, RecordStore, Snapshot, SwapOutcome, UpdatePlan, plan_update};
use crate::time::backoff::jitter;
use crate::{Effect, Error, ErrorKind, FencingToken, HolderId, LockKey, Moment, Request, Result, backoff};
use std::sync::Arc;
use std::time::Duration;

/// The write of a record with more holders and waiters than this goes alone. Large records would make a batch slow, or too large for the
/// server.
const MAX_ENTRIES_IN_BATCH: usize = 16;

#[derive(Debug)]
pub(super) struct Updated<T, V> {
    pub(super) answer: T,
    /// The record after the update.
    pub(super) snapshot: Snapshot<V>,
    pub(super) view: ExpiryView,
    /// The local time from which the lease counts: just before the client computed the expiry time and sent the request.
    pub(super) sent: Moment,
    /// Whether an earlier write of this update may have succeeded.
    pub(super) is_repeated: bool,
}

/// The gate that an update writes through, and what follows the write.
pub(super) type Through<'a, V> = Option<(&'a dyn Gate<V>, Then)>;

pub(super) struct Update<'a, S: RecordStore> {
    updater: &'a Arc<RecordUpdater<S>>,
    key: &'a LockKey,
    retries: Retries<S::Version>,
    gate: Through<'a, S::Version>,
    /// Whether the first write may assume, without a read, that the lock has no record.
    may_guess: bool,
    is_repeated: bool,
}

/// What the store has done with one write.
enum Swapped<V> {
    /// The record is as the update wants it. The values are that record, and by how much the clock reading behind its
    /// expiry time lagged (rule C3).
    Done(Snapshot<V>, Duration),
    Conflict(Option<Snapshot<V>>),
    Throttled(Error),
}

impl<S: RecordStore> Update<'_, S> {
    /// Applies `transition` to the record. Returns `None` if the writes of other clients have won every conflict. `acquisition` is the
    /// request on whose behalf the update asks for the lock.
    pub(super) async fn run<T>(
        updater: &Arc<RecordUpdater<S>>,
        key: &LockKey,
        purpose: Purpose,
        gate: Through<'_, S::Version>,
        acquisition: Option<&Request>,
        answer_by: Moment,
        mut transition: impl FnMut(&mut Record, &ExpiryView) -> T + Send,
    ) -> Result<Option<Updated<T, S::Version>>> {
        let clock = &updater.clock;
        let mut turn = updater.begin_write(key, purpose, answer_by).await;
        // A write that starts later would probably time out, and the store would seem to be down.
        let last_try = answer_by - acquisition.map_or(Duration::ZERO, |request| request.op_timeout() / 4);
        let retries = Retries::new(purpose, clock.now(), last_try, answer_by);
        // Where reads are combined, a wrong guess can fail or delay the writes of other locks too, so a guess goes alone. Under load, a
        // read costs less than that.
        let batches = &updater.batches;
        let may_guess = !(batches.reads.is_usable() && (purpose.is_bulk() || batches.inserts.is_busy()));
        let mut update = Update { updater, key, retries, gate, may_guess, is_repeated: false };
        let mut throttled_pauses = backoff();
        let cached = updater.cached(key, purpose).filter(|snapshot| may_guess || snapshot.version.is_some());
        // The record for the next attempt, and whether the store has reported it.
        let mut known = cached.map(|snapshot| (snapshot, false));
        loop {
            let (snapshot, was_read) = match known.take() {
                Some(known) => known,
                None => (update.read().await.map_err(|error| update.failed(error))?, true),
            };
            // Read the local clock before computing the lease's expiry time, because the process may be paused between the two
            // steps (rule E3).
            let sent = clock.now();
            update.retries.begin(&snapshot, was_read, sent);
            acquisition.filter(|_| update.retries.others_write).into_iter().for_each(Request::report_outrun);
            let view = updater.view(key, &snapshot)?;
            let plan = plan_update(&snapshot.record, was_read, purpose == Purpose::Withdraw, |record| {
                transition(record, &view)
            });
            let (swapped, answer) = match plan {
                UpdatePlan::Read => continue,
                UpdatePlan::Answer(answer) => (Swapped::Done(snapshot.clone(), Duration::ZERO), answer),
                UpdatePlan::Write { next, granted, answer } => {
                    let change =
                        Change { key: key.clone(), expected: snapshot.version.clone(), next, granted, answer_by };
                    (update.write(change, &snapshot, &view, sent).await.map_err(|error| update.failed(error))?, answer)
                }
            };
            match swapped {
                Swapped::Done(snapshot, lag) => {
                    updater.cache(key, snapshot.clone());
                    return Ok(Some(Updated {
                        answer,
                        snapshot,
                        view,
                        sent: sent - lag,
                        is_repeated: update.is_repeated,
                    }));
                }
                Swapped::Throttled(error) => {
                    // A store may throttle a write that it has carried out. The release must then not report a loss (rule R4).
                    update.is_repeated |= matches!(purpose, Purpose::Release { .. } | Purpose::BulkRelease);
                    let pause = update.retries.throttled(throttled_pauses.next().unwrap_or_default(), clock.now());
                    let (pause, is_current) = pause.ok_or_else(|| update.failed(error))?;
                    drop(turn.take());
                    clock.sleep(pause).await;
                    known = is_current.then_some((snapshot, was_read));
                }
                Swapped::Conflict(present) => {
                    if let Some(pause) = update.retries.conflict(snapshot.version, was_read, sent, clock.now()) {
                        // This client's release must not wait for the end of the pause.
                        drop(turn.take());
                        clock.sleep(jitter(pause)).await;
                    } else {
                        known = present.map(|present| (present, true));
                    }
                    if update.retries.is_over(clock.now()) {
                        return match update.retries.others_write {
                            true if !update.is_repeated => Ok(None),
                            true => Err(update.failed(crowded())),
                            false => Err(update.failed(unconfirmed())),
                        };
                    }
                }
            }
        }
    }

    /// After a write that may have succeeded, no error may say that the store is unchanged (rule E10).
    fn failed(&self, error: Error) -> Error {
        if self.is_repeated { error.with_effect(Effect::Unknown) } else { error }
    }

    fn company(&self) -> Company {
        match self.retries.purpose {
            _ if !self.retries.may_share() => Company::Unwanted,
            Purpose::BulkAcquire(_) | Purpose::BulkRelease | Purpose::Renew(_) => Company::Expected,
            Purpose::Acquire(_) | Purpose::Release { .. } | Purpose::Remove | Purpose::Withdraw => Company::Welcome,
        }
    }

    /// Returns `None` if the change needs a request of its own. A batch passes no gate, and notifies no waiters.
    fn batcher(&self, change: &Change<S::Version>) -> Option<&Batcher<S, Change<S::Version>>> {
        let batches = &self.updater.batches;
        let batcher = match self.retries.purpose {
            _ if change.expected.is_none() => &batches.inserts,
            Purpose::Renew(_) => &batches.renewals,
            _ => &batches.updates,
        };
        let is_plain = self.gate.is_none() && change.granted.is_empty() && self.retries.may_share();
        (is_plain && batcher.is_usable() && change.next.entries().count() <= MAX_ENTRIES_IN_BATCH).then_some(batcher)
    }

    async fn read(&self) -> Result<Snapshot<S::Version>> {
        self.updater.read_in(self.company(), self.key, self.retries.answer_by).await
    }

    /// Sends a change of the record `before`, and tells the waiters to which it grants the lock.
    async fn write(
        &mut self,
        change: Change<S::Version>,
        before: &Snapshot<S::Version>,
        view: &ExpiryView,
        sent: Moment,
    ) -> Result<Swapped<S::Version>> {
        let updater = self.updater;
        if !change.next.holders.is_empty() {
            FencingToken(change.next.last_token).check_range()?;
        }
        let granted = change.granted.clone();
        let swapped = self.swap(change, before, view, sent).await;
        // Notify the waiters even after an error, because the record may have been written.
        if matches!(swapped, Ok(Swapped::Done(..)) | Err(_)) {
            granted.iter().for_each(|waiter| updater.notifier.notify(waiter));
        }
        swapped
    }

    async fn swap_alone(&self, change: &Change<S::Version>) -> Result<SwapOutcome<S::Version>> {
        if let Some((gate, then)) = self.gate {
            // A grant must survive a crash of the store (rule G4).
            let then = if then == Then::OpenUnflushed && !change.next.is_idle() { Then::Open } else { then };
            if let Some(outcome) = gate.swap(change, then).await {
                return outcome;
            }
        }
        self.updater.store.swap(change).await
    }

    async fn swap(
        &mut self,
        change: Change<S::Version>,
        before: &Snapshot<S::Version>,
        view: &ExpiryView,
        sent: Moment,
    ) -> Result<Swapped<S::Version>> {
        let updater = self.updater;
        let is_guess = change.expected.is_none() && self.may_guess && self.retries.is_first_write();
        let company = if is_guess && updater.batches.reads.is_usable() { Company::Unwanted } else { self.company() };
        let outcome = match self.batcher(&change) {
            Some(batcher) => Box::pin(batcher.send(change.clone(), company)).await?,
            None => Some(self.swap_alone(&change).await?),
        };
        self.is_repeated |= outcome.is_none();
        Ok(match outcome.unwrap_or(SwapOutcome::Conflict(None)) {
            SwapOutcome::Written { version, reading } => {
                updater.observe_write(reading.as_ref());
                updater.record_round_trip(sent);
                let exact = reading.filter(|_| updater.store.read_times_may_lag());
                let lag = exact.map_or(Duration::ZERO, |exact| exact.at.since(view.now.latest));
                let (dead, other_clock) = (before.dead.clone(), before.other_clock.clone());
                Swapped::Done(Snapshot { record: change.next, version, reading: None, dead, other_clock }, lag)
            }
            SwapOutcome::Conflict(present) => Swapped::Conflict(present),
            SwapOutcome::Throttled(error) => Swapped::Throttled(error),
        })
    }
}

impl<S: RecordStore> RecordUpdater<S> {
    /// Applies `transition` to the record of a key, and starts over after each conflict.
    pub(super) async fn update<T>(
        self: &Arc<Self>,
        key: &LockKey,
        purpose: Purpose,
        answer_by: Moment,
        transition: impl FnMut(&mut Record, &ExpiryView) -> T + Send,
    ) -> Result<Updated<T, S::Version>> {
        let is_urgent = matches!(purpose, Purpose::Renew(_));
        let updated = with_urgency(is_urgent, Update::run(self, key, purpose, None, None, answer_by, transition));
        updated.await?.ok_or_else(crowded)
    }

    /// Renews a lease. Returns its entry and the time from which it counts, or `None` if the record has no such holder.
    pub(super) async fn renew(
        self: &Arc<Self>,
        key: &LockKey,
        lease: &Holder,
        answer_by: Moment,
    ) -> Result<Option<(Holder, Moment)>> {
        let id = &lease.entry.id;
        let purpose = Purpose::Renew(lease.entry.ttl());
        if lease.entry.mode == crate::Mode::Exclusive {
            let renewed = self.update(key, purpose, answer_by, |record, view| record.renew(id, view)).await?;
            return Ok(renewed.answer.map(|holder| (holder, renewed.sent)));
        }
        let write = |ids: Vec<HolderId>| async move {
            // Otherwise, a client that keeps adding leases would win every conflict with its own renewals.
            let _write = self.wait_for_turn(key, answer_by).await;
            let renewed = self.update(key, purpose, answer_by, |record, view| record.renew_all(&ids, view)).await?;
            Ok((Arc::new(renewed.snapshot.record), renewed.sent))
        };
        let (record, sent) = Box::pin(self.joint.renew(key, id, &self.clock, answer_by, write)).await?;
        Ok(record.holder(id).map(|holder| (holder.clone(), sent)))
    }

    /// Gives an exclusive lock to `request`. Returns the same as [`renew`](Self::renew).
    pub(super) async fn transfer(
        self: &Arc<Self>,
        from: &HolderId,
        request: &Request,
        origin: Option<String>,
    ) -> Result<Option<(Holder, Moment)>> {
        let entry = Entry::of(request, origin);
        let answer_by = self.clock.now() + request.op_timeout();
        let transfer = |record: &mut Record, view: &ExpiryView| {
            if request.refuses_late_ticket && record.is_late(from, view) {
                return None;
            }
            // Nobody renews a finished job, so it needs no shortest TTL (rule P3).
            let left = request.job_ends.and_then(|end| u64::try_from(end.since(self.clock.now()).as_millis() + 1).ok());
            record.transfer(from, Entry { ttl_ms: left.unwrap_or(entry.ttl_ms), ..entry.clone() }, view)
        };
        let updated = self.update(request.key(), Purpose::Acquire(entry.ttl()), answer_by, transfer).await?;
        Ok(updated.answer.map(|holder| (holder, updated.sent)))
    }
}

pub(super) fn crowded() -> Error {
    Error::new(ErrorKind::Unavailable, "too many clients change this lock at the same time")
}

fn unconfirmed() -> Error {
    Error::new(
        ErrorKind::Unavailable,
        "the store confirmed no write to this lock in time; check its load, or raise op_timeout",
    )
}
