//! Sends a writer's request to the store: in a batch, through a gate, or alone.

use super::batches::Write;
use super::gate::{Gate, Then};
use super::updater::RecordUpdater;
use super::writer::{SendOptions, StoreCall, StoreReply, Swap};
use super::{Change, RecordStore, Snapshot, SwapOutcome};
use crate::flow::batcher::Batching;
use crate::flow::urgency::with_urgency;
use crate::{Effect, Error, ErrorKind, FencingToken, LockKey, Moment, Result, locked};
use std::sync::Arc;
use std::time::Duration;

/// A record with more holders and waiters goes alone. It would make a batch slow, or too large for the server.
const MAX_ENTRIES_IN_BATCH: usize = 16;

/// After a refusal, the client posts again this much later, so that a new permission needs no restart.
const POST_AFTER_REFUSAL: Duration = Duration::from_secs(300);

/// The gate that a write passes, and what follows the write.
pub(super) type Through<V> = Option<(Arc<dyn Gate<V>>, Then)>;

impl<S: RecordStore> RecordUpdater<S> {
    /// Whether a write may assume that the lock has no record. Where reads are combined, a wrong guess can fail or
    /// delay the writes of other locks too, so a guess goes alone. Under load, a read costs less than that.
    pub(super) fn may_guess(&self, options: SendOptions) -> bool {
        !(self.batches.reads.is_usable() && (options.is_bulk || self.batches.inserts.is_busy()))
    }

    /// A sender can't know how far the clock of the client that applies its post has lagged (rule C3).
    pub(super) fn may_post(&self, now: Moment) -> bool {
        self.store.inboxes().is_some()
            && !self.store.read_times_may_lag()
            && locked(&self.post_refused).is_none_or(|refused| now.since(refused) >= POST_AFTER_REFUSAL)
    }

    pub(super) async fn send(
        &self,
        key: &LockKey,
        call: &StoreCall<S::Version>,
        gate: Through<S::Version>,
    ) -> StoreReply<S::Version, Error> {
        let StoreCall { options, sent, .. } = *call;
        let batching = match options.is_bulk || options.is_renewal {
            _ if !call.may_share => Batching::Unwanted,
            true => Batching::Expected,
            false => Batching::Welcome,
        };
        // The writer may keep a record for long, and an old reading of the clock would look like a jump.
        let without_time = |snapshot: Snapshot<S::Version>| {
            self.observe(snapshot.reading.as_ref());
            Snapshot { reading: None, ..snapshot }
        };
        let exchange = async {
            if let Some(text) = &call.post {
                return Ok(match Box::pin(self.post(key, text, options.reply_by(sent))).await {
                    StoreReply::Posted(present) => StoreReply::Posted(present.map(without_time)),
                    other => other,
                });
            }
            let Some(swap) = &call.swap else {
                return Ok(StoreReply::Read(without_time(self.read_in(batching, key, options.reply_by(sent)).await?)));
            };
            Ok(match self.write(swap, options, batching, gate).await? {
                Some(SwapOutcome::Written { version, reading }) => {
                    self.observe_write(reading.as_ref());
                    self.record_round_trip(sent);
                    let lag = match reading {
                        Some(exact) if self.store.read_times_may_lag() => exact.at.since(swap.view.now.latest),
                        _ => Duration::ZERO,
                    };
                    StoreReply::Written { version, lag }
                }
                Some(SwapOutcome::Conflict(present)) => {
                    self.record_round_trip(sent);
                    StoreReply::Conflict(present.map(without_time))
                }
                Some(SwapOutcome::Throttled(error)) => StoreReply::Throttled(error),
                None => StoreReply::ConflictOrWritten,
            })
        };
        with_urgency(options.is_renewal, exchange).await.unwrap_or_else(StoreReply::Failed)
    }

    async fn post(&self, key: &LockKey, text: &str, answer_by: Moment) -> StoreReply<S::Version, Error> {
        let Some(inboxes) = self.store.inboxes() else { return StoreReply::PostRefused };
        match self.clock.reply_by(answer_by, Effect::Unknown, inboxes.post(key, text, answer_by)).await {
            Ok(present) => StoreReply::Posted(present),
            Err(error) if error.kind() == ErrorKind::Unauthorized => {
                if locked(&self.post_refused).replace(self.clock.now()).is_none() {
                    tracing::warn!(%key, error = %error.chain(), "this client keeps losing races for a busy lock");
                }
                StoreReply::PostRefused
            }
            Err(error) if error.is_retryable() => StoreReply::Failed(error.with_effect(Effect::Unknown)),
            // If the cause also concerns other requests, the next one reports it.
            Err(_) => StoreReply::Posted(None),
        }
    }

    /// Also notifies the waiters to which the write grants the lock. Returns `None` if a batch can't tell the outcome.
    async fn write(
        &self,
        Swap { change, kept, basis, .. }: &Swap<S::Version>,
        options: SendOptions,
        batching: Batching,
        gate: Through<S::Version>,
    ) -> Result<Option<SwapOutcome<S::Version>>> {
        if !change.next.holders.is_empty() {
            FencingToken(change.next.last_token).check_range()?;
        }
        let batcher = match change.expected {
            None => &self.batches.inserts,
            Some(_) if options.is_renewal => &self.batches.renewals,
            Some(_) => &self.batches.updates,
        };
        // A batch passes no gate, keeps no receipts, and notifies no waiters.
        let is_plain = gate.is_none() && kept.is_none() && change.granted.is_empty() && batching != Batching::Unwanted;
        if is_plain && batcher.is_usable() && change.next.entries().count() <= MAX_ENTRIES_IN_BATCH {
            let goes_alone = basis.is_guess() && self.batches.reads.is_usable();
            let batching = if goes_alone { Batching::Unwanted } else { batching };
            let SendOptions { answer_by, batch_hangs_after, slowest_reply, .. } = options;
            let change = Change { answer_by: answer_by.min(change.answer_by + batch_hangs_after), ..change.clone() };
            return Box::pin(batcher.send(Write { change, batch_hangs_after, slowest_reply }, batching)).await;
        }
        let outcome = self.swap_alone(change, kept.as_deref(), gate).await;
        // Notify the waiters even after an error, because the record may have been written.
        if matches!(outcome, Ok(SwapOutcome::Written { .. }) | Err(_)) {
            change.granted.iter().for_each(|waiter| self.notifier.notify(waiter));
        }
        outcome.map(Some)
    }

    async fn swap_alone(
        &self,
        change: &Change<S::Version>,
        kept: Option<&str>,
        gate: Through<S::Version>,
    ) -> Result<SwapOutcome<S::Version>> {
        if let Some((gate, then)) = gate {
            // A grant must survive a crash of the store (rule G4).
            let then = if then == Then::OpenUnflushed && !change.next.is_idle() { Then::Open } else { then };
            if let Some(outcome) = gate.swap(change, kept, then).await {
                return outcome;
            }
        }
        match self.store.inboxes().zip(kept) {
            Some((inboxes, text)) => inboxes.swap_and_keep(change, text).await,
            None => self.store.swap(change).await,
        }
    }
}
