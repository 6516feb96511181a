//! [`Update`]: one call's change of a record, which starts over after each conflict.

use super::retry::{Basis, ChangeKind, Retries};
use super::round::{Outcome, Round, Swapped, Through, WriteOptions};
use super::updater::RecordUpdater;
use super::writer::{Apply, Member, Patience, Writer};
use super::{Entry, ExpiryView, Holder, Record, RecordStore, Snapshot};
use crate::flow::batcher::yield_once;
use crate::flow::throttling;
use crate::time::backoff::jitter;
use crate::{Cancel, Effect, Error, ErrorKind, HolderId, LockKey, Moment, Request, Result, backoff, locked};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;

#[derive(Debug)]
pub(super) struct Updated<T, V> {
    pub(super) answer: T,
    /// The record after the update.
    pub(super) snapshot: Arc<Snapshot<V>>,
    pub(super) view: ExpiryView,
    /// The local time from which the lease counts: just before the client computed the expiry time and sent the request.
    pub(super) sent: Moment,
    /// Whether an earlier write of this update may have succeeded.
    pub(super) is_repeated: bool,
}

/// Changes a record, and returns the caller's answer. The round of another task may call it.
pub(super) trait Transition<T>: Fn(&mut Record, &ExpiryView) -> T + Clone + Send + Sync + 'static {}

impl<T, F: Fn(&mut Record, &ExpiryView) -> T + Clone + Send + Sync + 'static> Transition<T> for F {}

pub(super) struct Update<'a, S: RecordStore> {
    updater: &'a Arc<RecordUpdater<S>>,
    writer: Arc<Writer<S::Version>>,
    purpose: ChangeKind,
    pub(super) terms: WriteOptions,
    pub(super) gate: Through<'a, S::Version>,
    /// The request on whose behalf the update asks for the lock. Its `cancel` ends the update, except while its write
    /// is in flight (rule T3).
    pub(super) acquisition: Option<&'a Request>,
    is_repeated: bool,
}

/// The outcome of a round, and the caller's answer in it. `None` if the update was cancelled first.
type Attempted<T, V> = Option<(Outcome<V>, T)>;

impl<'a, S: RecordStore> Update<'a, S> {
    pub(super) fn new(
        updater: &'a Arc<RecordUpdater<S>>,
        key: &LockKey,
        purpose: ChangeKind,
        answer_by: Moment,
    ) -> Self {
        let (writer, first_round) = updater.writers.of(key);
        match purpose {
            ChangeKind::Remove | ChangeKind::Withdraw => writer.set_gives_up(true),
            ChangeKind::Release { .. } => writer.set_gives_up(false),
            ChangeKind::Acquire(_) | ChangeKind::Renew(_) => {}
        }
        let terms = WriteOptions::new(purpose, first_round, answer_by);
        Self { updater, writer, purpose, terms, gate: None, acquisition: None, is_repeated: false }
    }

    /// Applies `transition` to the record. Returns `None` if the update has changed nothing, because it was cancelled or the writes of
    /// other clients have won every conflict.
    pub(super) async fn run<T: Send + 'static>(
        mut self,
        transition: impl Transition<T>,
    ) -> Result<Option<Updated<T, S::Version>>> {
        let clock = &self.updater.clock;
        if self.purpose == (ChangeKind::Release { is_still_wanted: true }) {
            if self.updater.may_have_waiters(&self.writer.key) {
                // Let the client's next request join the queue first. After the release, it would have to compete with the next holder.
                yield_once().await;
            } else {
                self.terms.leaves_gap = true;
            }
        }
        let answer_by = self.terms.answer_by;
        // A write that starts later would probably time out, and the store would seem to be down.
        let last_try = answer_by - self.acquisition.map_or(Duration::ZERO, |request| request.op_timeout() / 4);
        let mut now = clock.now();
        self.terms.slowest_reply = self.terms.slowest_reply.min(answer_by.since(now));
        let mut pause = Duration::ZERO;
        let mut retries = Retries::new(self.purpose, now, last_try, answer_by);
        let mut throttled_pauses = backoff();
        loop {
            let attempted = self.attempt(now, pause, &mut retries, &transition).await;
            let Some((Outcome { basis, view, swapped }, answer)) = attempted.map_err(|error| self.failed(error))?
            else {
                // A store may throttle a write that it has carried out.
                let is_in_doubt = self.is_repeated || retries.was_throttled;
                return if is_in_doubt { Err(unconfirmed().with_effect(Effect::Unknown)) } else { Ok(None) };
            };
            match swapped {
                Swapped::Done(snapshot, lag) => {
                    let sent = basis.sent - lag;
                    return Ok(Some(Updated { answer, snapshot, view, sent, is_repeated: self.is_repeated }));
                }
                Swapped::Throttled(error) => {
                    throttling::report();
                    now = clock.now();
                    // If the store has carried out a release, the release must not report a loss (rule R4).
                    self.is_repeated |= matches!(self.purpose, ChangeKind::Release { .. });
                    let throttled = retries.throttled(throttled_pauses.next().unwrap_or_default(), now);
                    let (time, is_current) = throttled.ok_or_else(|| self.failed(error))?;
                    pause = time;
                    self.terms.has_paused = !is_current;
                }
                Swapped::Conflict | Swapped::InDoubt => {
                    now = clock.now();
                    if matches!(swapped, Swapped::InDoubt) {
                        self.is_repeated = true;
                        // A round that was overtaken may still report the record from before this write (rule E4).
                        self.terms.first_round = self.updater.writers.of(&self.writer.key).1;
                    }
                    pause = retries.conflict(basis, now).map_or(Duration::ZERO, jitter);
                    self.terms.has_paused = !pause.is_zero();
                    self.terms.may_share = retries.may_share();
                    if retries.is_over(now + pause) {
                        return match retries.others_write {
                            true if !self.is_repeated => Ok(None),
                            true => Err(self.failed(crowded())),
                            false => Err(self.failed(unconfirmed())),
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

    /// Takes part in one round. The update begins none during its `pause`, but joins that of another update.
    async fn attempt<T: Send + 'static>(
        &self,
        now: Moment,
        pause: Duration,
        retries: &mut Retries<S::Version>,
        transition: &impl Transition<T>,
    ) -> Result<Attempted<T, S::Version>> {
        let Self { updater, terms, gate, .. } = *self;
        if self.is_cancelled() {
            return Ok(None);
        }
        let mut observe = |basis: &Basis<S::Version>| {
            retries.begin(basis);
            if retries.others_write
                && let Some(request) = self.acquisition
            {
                request.report_outrun();
            }
        };
        let patience = Patience {
            from: now + pause,
            answer_by: terms.answer_by,
            round_trip: updater.round_trip(),
            renews_after: terms.is_renewal.then(|| updater.batches.renewals.hangs_at(terms.batch_hangs_after)),
        };
        let turn = match self.writer.try_turn(patience, now) {
            Some(turn) => turn,
            // A write through a gate goes alone, because a withdrawal must not use the gate (rule G2).
            None if gate.is_some() => tokio::select! {
                biased;
                () = Box::pin(self.cancelled()) => return Ok(None),
                turn = Box::pin(self.writer.turn(patience)) => turn,
            },
            None => {
                let attempted = Box::pin(self.join(patience, transition.clone())).await?;
                return Ok(attempted.inspect(|(outcome, _)| observe(&outcome.basis)));
            }
        };
        let mut answer = None;
        let apply = |record: &mut Record, view: &ExpiryView, basis: &Basis<S::Version>| {
            observe(basis);
            answer = (!self.is_cancelled()).then(|| transition(record, view));
        };
        let outcome = Round { updater, turn, terms, gate }.run(apply).await?;
        Ok(answer.map(|answer| (outcome, answer)))
    }

    /// Waits for the next round, and shares it with all updates that wait then.
    async fn join<T: Send + 'static>(
        &self,
        patience: Patience,
        transition: impl Transition<T>,
    ) -> Result<Attempted<T, S::Version>> {
        let Self { updater, terms, .. } = *self;
        let answer = Arc::new(Mutex::new(None));
        let apply: Arc<Apply> = Arc::new({
            let answer = answer.clone();
            let clock = updater.clock.clone();
            let cancel = self.acquisition.map(|request| request.cancel().clone());
            // The round may outlast this update, whose change must not be sent after its time limit (rule P6).
            move |record: &mut Record, view: &ExpiryView| {
                let is_wanted = clock.now() < terms.answer_by && !cancel.as_ref().is_some_and(Cancel::is_fired);
                *locked(&answer) = is_wanted.then(|| transition(record, view));
            }
        });
        let own = Arc::downgrade(&apply);
        let (sender, mut receiver) = oneshot::channel();
        self.writer.add(Member { terms, apply: own.clone(), round: sender });
        let start = |turn, members| Round::share(updater.clone(), turn, terms, members);
        let round = tokio::select! {
            biased;
            round = &mut receiver => round.ok(),
            () = self.cancelled() => {
                self.writer.remove(&own);
                receiver.try_recv().ok()
            }
            () = self.writer.lead(&own, patience, start) => receiver.try_recv().ok(),
        };
        let Some(round) = round else { return Ok(None) };
        // The member with the most time stays to the end, because a write must not be dropped.
        let leaves_at = if terms.answer_by < round.answer_by { terms.answer_by } else { Moment::MAX };
        let outcome = updater.clock.reply_by(leaves_at, Effect::Unknown, round.outcome).await?;
        let answer = locked(&answer).take();
        match answer {
            Some(answer) => Ok(Some((outcome, answer))),
            None if self.is_cancelled() => Ok(None),
            None => Err(Error::no_answer(Effect::NotApplied)),
        }
    }

    fn is_cancelled(&self) -> bool {
        self.acquisition.is_some_and(|request| request.cancel().is_fired())
    }

    async fn cancelled(&self) {
        match self.acquisition {
            Some(request) => request.cancel().fired().await,
            None => std::future::pending().await,
        }
    }
}

impl<S: RecordStore> RecordUpdater<S> {
    /// Applies `transition` to the record of a key, and starts over after each conflict.
    pub(super) async fn update<T: Send + 'static>(
        self: &Arc<Self>,
        key: &LockKey,
        purpose: ChangeKind,
        answer_by: Moment,
        transition: impl Transition<T>,
    ) -> Result<Updated<T, S::Version>> {
        Update::new(self, key, purpose, answer_by).run(transition).await?.ok_or_else(crowded)
    }

    /// Gives an exclusive lock to `request`. Returns its entry and the time from which it counts, or `None` if `from` is no holder.
    pub(super) async fn transfer(
        self: &Arc<Self>,
        from: &HolderId,
        request: &Request,
        origin: Option<String>,
    ) -> Result<Option<(Holder, Moment)>> {
        let entry = Entry::of(request, origin);
        let purpose = ChangeKind::Acquire(entry.ttl());
        let answer_by = self.clock.now() + request.op_timeout();
        let Request { refuses_late_ticket, job_ends, .. } = *request;
        let from = from.clone();
        let clock = self.clock.clone();
        let transfer = move |record: &mut Record, view: &ExpiryView| {
            if refuses_late_ticket && record.is_late(&from, view) {
                return None;
            }
            // Nobody renews a finished job, so it needs no shortest TTL (rule P3).
            let left = job_ends.and_then(|end| u64::try_from(end.since(clock.now()).as_millis() + 1).ok());
            record.transfer(&from, Entry { ttl_ms: left.unwrap_or(entry.ttl_ms), ..entry.clone() }, view)
        };
        let updated = self.update(request.key(), purpose, answer_by, transfer).await?;
        Ok(updated.answer.map(|holder| (holder, updated.sent)))
    }
}

/// Removes a holder or a waiter. The answer is whether the record had it.
pub(super) fn removal(id: HolderId) -> impl Transition<bool> {
    move |record: &mut Record, view: &ExpiryView| record.remove(&id, view)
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
