//! [`Batches`]: the kinds of requests that a client combines, and how one bad key among them fails alone.

use super::gate::{Entered, Take, Visit};
use super::{Change, RecordStore, Snapshot, SwapOutcome};
use crate::flow::batcher::{Batchable, Batcher};
use crate::{Effect, Error, ErrorKind, LockKey, Moment, Result};
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;

/// Each kind has a batcher of its own, so a batch that hangs delays no other kind. That matters most to renewals (rule
/// K5).
#[derive(Debug)]
pub(super) struct Batches<S: RecordStore> {
    pub(super) reads: Batcher<S, Read>,
    pub(super) inserts: Batcher<S, Write<S::Version>>,
    pub(super) updates: Batcher<S, Write<S::Version>>,
    pub(super) takes: Batcher<S, (Take, Visit)>,
    pub(super) renewals: Batcher<S, Write<S::Version>>,
    pub(super) reads_of_renewals: Batcher<S, Read>,
    /// The reads of `inspect`, which have only the store's own time limit.
    pub(super) unlimited_reads: Batcher<S, Read>,
}

impl<S: RecordStore> Batches<S> {
    pub(super) fn new(store: &Arc<S>) -> Self {
        let reads = |store: &S| if store.can_combine_reads() { store.max_bulk_size() } else { 1 };
        Self {
            reads: Batcher::new(store, store.clock(), reads),
            inserts: Batcher::new(store, store.clock(), S::max_bulk_size),
            updates: Batcher::new(store, store.clock(), S::max_bulk_size),
            takes: Batcher::new(store, store.clock(), |store| store.gates().map_or(1, |gates| gates.max_takes())),
            // A second batch would need a second connection, which a slow store may not open in time (rule K1).
            renewals: Batcher::with_slots(store, store.clock(), S::max_batch_size, 1),
            reads_of_renewals: Batcher::new(store, store.clock(), reads),
            unlimited_reads: Batcher::new(store, store.clock(), reads),
        }
    }
}

pub(super) struct Read {
    pub(super) key: LockKey,
    pub(super) answer_by: Moment,
}

impl<S: RecordStore> Batchable<S> for Read {
    type Reply = Snapshot<S::Version>;

    fn answer_by(&self) -> Moment {
        self.answer_by
    }

    async fn send(store: &S, reads: Vec<Self>) -> Vec<Result<Self::Reply>> {
        let clock = store.clock();
        if reads.len() > 1
            && let Some(answer_by) = reads.iter().map(|read| read.answer_by).max()
        {
            let keys: Vec<_> = reads.iter().map(|read| read.key.clone()).collect();
            match clock.reply_by(answer_by, Effect::NotApplied, store.read_many(&keys, answer_by)).await {
                Ok(found) => return found,
                Err(error) if error.is_retryable() => return for_each(&reads, &error),
                Err(error) => {
                    tracing::debug!(error = %error.chain(), "a batch of reads failed; sending each one alone")
                }
            }
        }
        let mut alone = Vec::new();
        for Self { key, answer_by } in &reads {
            alone.push(clock.reply_by(*answer_by, Effect::NotApplied, store.read(key, *answer_by)));
        }
        join_all(alone).await
    }
}

pub(super) struct Write<V> {
    pub(super) change: Change<V>,
    /// See [`Batchable::batch_hangs_after`].
    pub(super) batch_hangs_after: Duration,
    /// A time limit that begins only with the batch.
    pub(super) slowest_reply: Duration,
}

impl<S: RecordStore> Batchable<S> for Write<S::Version> {
    /// `None` if the change may have been written, and must be computed again from the present record (rule E10).
    type Reply = Option<SwapOutcome<S::Version>>;

    fn answer_by(&self) -> Moment {
        self.change.answer_by
    }

    fn batch_hangs_after(&self) -> Duration {
        self.batch_hangs_after
    }

    async fn send(store: &S, writes: Vec<Self>) -> Vec<Result<Self::Reply>> {
        let now = store.clock().now();
        let limit = |Self { change, slowest_reply, .. }| Change {
            answer_by: change.answer_by.min(now + slowest_reply),
            ..change
        };
        let changes: Vec<_> = writes.into_iter().map(limit).collect();
        if let [change] = &*changes {
            return vec![store.swap(change).await.map(Some)];
        }
        let known = |outcome| Some(outcome).filter(|outcome| !matches!(outcome, SwapOutcome::Conflict(None)));
        match store.swap_many(&changes).await {
            Ok(outcomes) => outcomes.into_iter().map(known).map(Ok).collect(),
            Err(error) if error.is_retryable() => for_each(&changes, &error),
            // One change can make the whole batch fail. After two such conflicts, each caller sends its change alone.
            Err(error) => {
                tracing::debug!(error = %error.chain(), "a batch of writes failed; sending them again");
                let is_certain = error.effect() == Effect::NotApplied;
                changes.iter().map(|_| Ok(is_certain.then_some(SwapOutcome::Conflict(None)))).collect()
            }
        }
    }
}

impl<S: RecordStore> Batchable<S> for (Take, Visit) {
    type Reply = Option<Entered<S::Version>>;

    fn answer_by(&self) -> Moment {
        self.1.answer_by
    }

    async fn send(store: &S, takes: Vec<Self>) -> Vec<Result<Self::Reply>> {
        let Some(gates) = store.gates() else { return takes.iter().map(|_| Ok(None)).collect() };
        match gates.take_where_open(&takes).await {
            Ok(replies) => replies,
            Err(error) if error.is_retryable() || takes.len() == 1 => for_each(&takes, &error),
            // A request that is in doubt goes on by compare-and-swap, where only the bad key fails.
            Err(error) => {
                let failed = Error::new(ErrorKind::Unavailable, "a request for several locks has failed; try again");
                for_each(&takes, &failed.with_effect(Effect::Unknown).with_source(error))
            }
        }
    }
}

fn for_each<R, T>(requests: &[R], error: &Error) -> Vec<Result<T>> {
    requests.iter().map(|_| Err(error.clone())).collect()
}
