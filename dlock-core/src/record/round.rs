//! [`Round`]: one compare-and-swap of a record, for one update or for several.

use super::batches::Write;
use super::gate::{Gate, Then};
use super::retry::{Basis, ChangeKind, MAX_PAUSE};
use super::updater::RecordUpdater;
use super::writer::{End, JointRound, Member, Turn};
use super::{Change, ExpiryView, Record, RecordStore, Snapshot, SwapOutcome, UpdatePlan, plan_update};
use crate::flow::batcher::{Batcher, Batching};
use crate::flow::urgency::with_urgency;
use crate::{Error, FencingToken, Moment, Result};
use futures_util::FutureExt;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The write of a record with more holders and waiters than this goes alone. Large records would make a batch slow, or too large for the
/// server.
const MAX_ENTRIES_IN_BATCH: usize = 16;

/// The gate that an update writes through, and what follows the write.
pub(super) type Through<'a, V> = Option<(&'a dyn Gate<V>, Then)>;

/// What an update needs from its round.
#[derive(Clone, Copy)]
pub(super) struct WriteOptions {
    pub(super) answer_by: Moment,
    /// The time limit of each single request.
    pub(super) slowest_reply: Duration,
    /// How old the batch in flight may get before a write overtakes it.
    pub(super) batch_hangs_after: Duration,
    /// The shortest TTL that the round writes.
    ttl: Option<Duration>,
    pub(super) is_renewal: bool,
    is_withdrawal: bool,
    /// Whether the update is for one of many locks.
    pub(super) is_bulk: bool,
    /// Whether the requests may share a batch with those for other records.
    pub(super) may_share: bool,
    /// Whether other clients get time to join the queue afterwards.
    pub(super) leaves_gap: bool,
    /// The first round that has begun after the update. What an earlier round has read may have been outdated by then (rule E4).
    pub(super) first_round: u64,
    /// Whether the update has paused for so long that the record has probably changed.
    pub(super) has_paused: bool,
}

impl WriteOptions {
    pub(super) fn new(purpose: ChangeKind, first_round: u64, answer_by: Moment) -> Self {
        Self {
            answer_by,
            slowest_reply: Duration::MAX,
            batch_hangs_after: Duration::ZERO,
            ttl: purpose.ttl(),
            is_renewal: matches!(purpose, ChangeKind::Renew(_)),
            is_withdrawal: purpose == ChangeKind::Withdraw,
            is_bulk: false,
            may_share: true,
            leaves_gap: false,
            first_round,
            has_paused: false,
        }
    }

    fn with(self, other: Self) -> Self {
        Self {
            answer_by: self.answer_by.max(other.answer_by),
            slowest_reply: self.slowest_reply.max(other.slowest_reply),
            batch_hangs_after: self.batch_hangs_after.min(other.batch_hangs_after),
            ttl: self.ttl.into_iter().chain(other.ttl).min(),
            is_renewal: self.is_renewal || other.is_renewal,
            is_withdrawal: self.is_withdrawal || other.is_withdrawal,
            is_bulk: self.is_bulk && other.is_bulk,
            may_share: self.may_share && other.may_share,
            leaves_gap: self.leaves_gap || other.leaves_gap,
            first_round: self.first_round.max(other.first_round),
            has_paused: self.has_paused && other.has_paused,
        }
    }

    fn reply_by(&self, sent: Moment) -> Moment {
        self.answer_by.min(sent + self.slowest_reply)
    }

    fn batching(&self) -> Batching {
        if !self.may_share {
            Batching::Unwanted
        } else if self.is_bulk || self.is_renewal {
            Batching::Expected
        } else {
            Batching::Welcome
        }
    }
}

/// A record that a round can begin with.
pub(super) struct Known<V> {
    snapshot: Snapshot<V>,
    /// The round to which the store has reported the record. `None` if it is cached or guessed.
    read_in: Option<u64>,
}

/// The same for every member of a round (rule E10).
#[derive(Clone)]
pub(super) struct Outcome<V> {
    pub(super) basis: Basis<V>,
    pub(super) view: ExpiryView,
    pub(super) swapped: Swapped<V>,
}

#[derive(Clone)]
pub(super) enum Swapped<V> {
    /// The record is as the updates want it. The values are that record, and by how much the clock reading behind its
    /// expiry times lagged (rule C3).
    Done(Arc<Snapshot<V>>, Duration),
    Conflict,
    /// The write may have succeeded, and another client may have written since.
    InDoubt,
    Throttled(Error),
}

pub(super) struct Round<'a, S: RecordStore> {
    pub(super) updater: &'a Arc<RecordUpdater<S>>,
    pub(super) turn: Turn<S::Version>,
    pub(super) terms: WriteOptions,
    pub(super) gate: Through<'a, S::Version>,
}

impl<S: RecordStore> Round<'_, S> {
    /// Sends each member the round that applies the changes of all.
    pub(super) fn share(
        updater: Arc<RecordUpdater<S>>,
        turn: Turn<S::Version>,
        own: WriteOptions,
        mut members: Vec<Member<S::Version>>,
    ) {
        let terms = members.iter().map(|member| member.terms).fold(own, WriteOptions::with);
        // Removals go first, so that the requests of the same round find their room.
        members.sort_by_key(|member| member.terms.ttl.is_some());
        let changes: Vec<_> = members.iter().map(|member| member.apply.clone()).collect();
        // A caller that has left may have withdrawn its request before this round read the record (rule R3).
        let apply_all = move |record: &mut Record, view: &ExpiryView, _: &Basis<S::Version>| {
            changes.iter().filter_map(Weak::upgrade).for_each(|apply| apply(record, view));
        };
        let round = async move { Round { updater: &updater, turn, terms, gate: None }.run(apply_all).await };
        let outcome = round.boxed().shared();
        for member in members {
            // The caller may just have been dropped.
            let _ = member.round.send(JointRound { outcome: outcome.clone(), answer_by: terms.answer_by });
        }
    }

    /// The last call of `apply` is the one that counts.
    pub(super) async fn run(
        mut self,
        mut apply: impl FnMut(&mut Record, &ExpiryView, &Basis<S::Version>) + Send,
    ) -> Result<Outcome<S::Version>> {
        let Self { updater, terms, .. } = self;
        let mut unread = self.without_a_read();
        loop {
            let key = &self.turn.writer.key;
            let known = match unread.take() {
                Some(known) => known,
                None => {
                    let snapshot = with_urgency(
                        terms.is_renewal,
                        updater.read_in(terms.batching(), key, terms.reply_by(updater.clock.now())),
                    )
                    .await?;
                    Known { snapshot, read_in: Some(self.turn.number) }
                }
            };
            let Snapshot { record, version, .. } = &known.snapshot;
            // Read the local clock before computing the lease's expiry time, because the process may be paused between the two
            // steps (rule E3).
            let sent = updater.clock.now();
            let view = updater.view(key, &known.snapshot)?;
            let basis = Basis {
                version: version.clone(),
                last_exclusive: record.last_exclusive,
                was_read: known.read_in.is_some(),
                sent,
            };
            let plan = plan_update(record, self.is_current(&known), terms.is_withdrawal, |record| {
                apply(record, &view, &basis)
            });
            let swapped = match plan {
                UpdatePlan::Read => continue,
                UpdatePlan::Answer(()) => {
                    self.turn.end = End::Read;
                    self.done(known.snapshot, Duration::ZERO)
                }
                UpdatePlan::Write { next, granted, .. } => {
                    let change = Change {
                        key: key.clone(),
                        expected: version.clone(),
                        next,
                        granted,
                        answer_by: terms.reply_by(sent),
                    };
                    let is_guess = version.is_none() && known.read_in.is_none();
                    let outcome = with_urgency(terms.is_renewal, self.write(&change, is_guess)).await?;
                    self.settle(outcome, change.next, known, &view, sent)
                }
            };
            return Ok(Outcome { basis, view, swapped });
        }
    }

    /// Whether the store has reported the record after all members had begun.
    fn is_current(&self, known: &Known<S::Version>) -> bool {
        known.read_in.is_some_and(|round| round >= self.terms.first_round)
    }

    /// The record as the client knows or guesses it. If that is wrong, the write fails, and the reply often contains the record.
    fn without_a_read(&mut self) -> Option<Known<S::Version>> {
        let cached = self.updater.take_cached(&self.turn.writer.key);
        let known = match (self.turn.known.take(), cached) {
            _ if self.terms.has_paused => return None,
            (Some(known), _) if self.is_current(&known) => return Some(known),
            (Some(known), _) => known,
            (None, Some(snapshot)) => Known { snapshot, read_in: None },
            (None, None) if self.may_guess() => Known { snapshot: Snapshot::new(None, None), read_in: None },
            (None, None) => return None,
        };
        self.updater.knows_time(self.terms.ttl.unwrap_or(Duration::MAX)).then_some(known)
    }

    /// Whether the round may assume that the lock has no record. Where reads are combined, a wrong guess can fail or delay the writes of
    /// other locks too, so a guess goes alone. Under load, a read costs less than that.
    fn may_guess(&self) -> bool {
        let batches = &self.updater.batches;
        self.turn.number == 1 && !(batches.reads.is_usable() && (self.terms.is_bulk || batches.inserts.is_busy()))
    }

    /// Returns `None` if the change needs a request of its own. A batch passes no gate, and notifies no waiters.
    fn batcher(&self, change: &Change<S::Version>) -> Option<&Batcher<S, Write<S::Version>>> {
        let batches = &self.updater.batches;
        let batcher = match change.expected {
            None => &batches.inserts,
            Some(_) if self.terms.is_renewal => &batches.renewals,
            Some(_) => &batches.updates,
        };
        let is_plain = self.gate.is_none() && change.granted.is_empty() && self.terms.may_share;
        (is_plain && batcher.is_usable() && change.next.entries().count() <= MAX_ENTRIES_IN_BATCH).then_some(batcher)
    }

    /// Sends a change, and notifies the waiters to which it grants the lock. Returns `None` if a batch can't tell the outcome.
    async fn write(&self, change: &Change<S::Version>, is_guess: bool) -> Result<Option<SwapOutcome<S::Version>>> {
        if !change.next.holders.is_empty() {
            FencingToken(change.next.last_token).check_range()?;
        }
        if let Some(batcher) = self.batcher(change) {
            let goes_alone = is_guess && self.updater.batches.reads.is_usable();
            let batching = if goes_alone { Batching::Unwanted } else { self.terms.batching() };
            let WriteOptions { answer_by, batch_hangs_after, slowest_reply, .. } = self.terms;
            let change = Change { answer_by: answer_by.min(change.answer_by + batch_hangs_after), ..change.clone() };
            return Box::pin(batcher.send(Write { change, batch_hangs_after, slowest_reply }, batching)).await;
        }
        let outcome = self.swap_alone(change).await;
        // Notify the waiters even after an error, because the record may have been written.
        if matches!(outcome, Ok(SwapOutcome::Written { .. }) | Err(_)) {
            change.granted.iter().for_each(|waiter| self.updater.notifier.notify(waiter));
        }
        outcome.map(Some)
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

    /// Keeps what the store's reply to the write of `record` means for later rounds.
    fn settle(
        &mut self,
        outcome: Option<SwapOutcome<S::Version>>,
        record: Record,
        before: Known<S::Version>,
        view: &ExpiryView,
        sent: Moment,
    ) -> Swapped<S::Version> {
        let updater = self.updater;
        self.turn.end = End::Refused;
        match outcome {
            Some(SwapOutcome::Written { version, reading }) => {
                updater.observe_write(reading.as_ref());
                let took = updater.record_round_trip(sent);
                // The process may have been paused during the write.
                let took = took.min(MAX_PAUSE.max(updater.round_trip() * 2));
                self.turn.end = End::Written { took, leaves_gap: self.terms.leaves_gap };
                let lag = match reading {
                    Some(exact) if updater.store.read_times_may_lag() => exact.at.since(view.now.latest),
                    _ => Duration::ZERO,
                };
                self.done(Snapshot { record, version, reading: None, ..before.snapshot }, lag)
            }
            Some(SwapOutcome::Conflict(present)) => {
                self.turn.known = present.map(|snapshot| Known { snapshot, read_in: Some(self.turn.number) });
                Swapped::Conflict
            }
            Some(SwapOutcome::Throttled(error)) => {
                self.turn.known = Some(before);
                Swapped::Throttled(error)
            }
            None => Swapped::InDoubt,
        }
    }

    fn done(&self, snapshot: Snapshot<S::Version>, lag: Duration) -> Swapped<S::Version> {
        self.updater.cache(&self.turn.writer.key, snapshot.clone());
        Swapped::Done(Arc::new(snapshot), lag)
    }
}
