//! [`Batcher`]: combines the reads and the writes for many locks into a few requests.

use super::urgency::with_urgency;
use super::{Change, RecordStore, Snapshot, SwapOutcome};
use crate::types::mutex::locked;
use crate::{Clock, Effect, Error, LockKey, Moment, Result};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;

/// The renewal of a record with more holders and waiters than this goes alone.
const MAX_ENTRIES: usize = 16;

/// How long a request waits for others to join its batch.
const GATHER: Duration = Duration::from_millis(1);

/// `None` if the change may have been written, and must be computed again from the present record (rule E10).
type Outcome<V> = Result<Option<SwapOutcome<V>>>;
type Reply<V> = oneshot::Sender<Outcome<V>>;

type Write<V> = (Change<V>, Reply<V>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Batch {
    /// Renewals that are due at the same time. A batch never waits for an earlier one, whose connection may hang (rule K1).
    Renewals,
    /// The requests for many locks. One batch is in flight at a time, and the next one carries all that has arrived in the meantime.
    Bulk,
}

#[derive(Debug)]
pub(super) struct Batcher<S: RecordStore>(Arc<Inner<S>>);

#[derive(Debug)]
struct Inner<S: RecordStore> {
    batch: Batch,
    store: Arc<S>,
    clock: Clock,
    waiting: Mutex<Waiting<S::Version>>,
}

#[derive(Debug)]
struct Waiting<V> {
    reads: Vec<Read<V>>,
    writes: Vec<Write<V>>,
    has_sender: bool,
}

#[derive(Debug)]
struct Read<V> {
    key: LockKey,
    answer_by: Moment,
    reply: oneshot::Sender<Result<Snapshot<V>>>,
}

impl<S: RecordStore> Batcher<S> {
    pub(super) fn new(batch: Batch, store: Arc<S>, clock: Clock) -> Self {
        let waiting = Mutex::new(Waiting { reads: Vec::new(), writes: Vec::new(), has_sender: false });
        Self(Arc::new(Inner { batch, store, clock, waiting }))
    }

    /// A batch notifies no waiters. Large records would make the renewals slow, or too large for the server.
    pub(super) fn accepts(&self, change: &Change<S::Version>) -> bool {
        let is_small_update = change.expected.is_some() && change.next.entries().count() <= MAX_ENTRIES;
        change.granted.is_empty() && self.0.size() > 1 && (self.0.batch == Batch::Bulk || is_small_update)
    }

    pub(super) async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<S::Version>> {
        let (reply, snapshot) = oneshot::channel();
        self.add(|waiting| waiting.reads.push(Read { key: key.clone(), answer_by, reply }));
        self.reply_by(answer_by, snapshot).await.map_err(|error| error.with_effect(Effect::NotApplied))
    }

    /// Returns no later than [`Change::answer_by`], even if the batch takes longer.
    pub(super) async fn swap(&self, change: Change<S::Version>) -> Outcome<S::Version> {
        let answer_by = change.answer_by;
        let (reply, outcome) = oneshot::channel();
        self.add(|waiting| waiting.writes.push((change, reply)));
        self.reply_by(answer_by, outcome).await
    }

    fn add(&self, add: impl FnOnce(&mut Waiting<S::Version>)) {
        let mut waiting = locked(&self.0.waiting);
        add(&mut waiting);
        if !std::mem::replace(&mut waiting.has_sender, true) {
            drop(waiting);
            // A separate task sends the batch, because each caller may be dropped.
            tokio::spawn(Sender(Some(self.0.clone())).run());
        }
    }

    async fn reply_by<T>(&self, answer_by: Moment, reply: oneshot::Receiver<Result<T>>) -> Result<T> {
        let reply = self.0.clock.timeout_at(answer_by, reply).await.and_then(Result::ok);
        reply.unwrap_or_else(|| Err(Error::no_answer(Effect::Unknown)))
    }
}

/// Sends requests until none waits. If its runtime drops it before that, the next request starts another sender.
struct Sender<S: RecordStore>(Option<Arc<Inner<S>>>);

impl<S: RecordStore> Sender<S> {
    async fn run(mut self) {
        let Some(inner) = self.0.clone() else { return };
        let size = inner.size().max(1);
        let mut is_full = false;
        loop {
            if !is_full {
                inner.clock.sleep(GATHER).await;
            }
            let (reads, writes) = {
                let mut waiting = locked(&inner.waiting);
                // A caller that has given up may already have withdrawn its request.
                waiting.reads.retain(|read| !read.reply.is_closed());
                waiting.writes.retain(|(_, reply)| !reply.is_closed());
                if waiting.reads.is_empty() && waiting.writes.is_empty() {
                    waiting.has_sender = false;
                    self.0 = None;
                    return;
                }
                is_full = inner.batch == Batch::Renewals && waiting.writes.len() > size;
                (take_first(&mut waiting.reads, size), take_first(&mut waiting.writes, size))
            };
            let batch = inner.clone().send(reads, writes);
            match inner.batch {
                Batch::Renewals => drop(tokio::spawn(with_urgency(true, batch))),
                Batch::Bulk => batch.await,
            }
        }
    }
}

impl<S: RecordStore> Drop for Sender<S> {
    fn drop(&mut self) {
        if let Some(inner) = &self.0 {
            locked(&inner.waiting).has_sender = false;
        }
    }
}

impl<S: RecordStore> Inner<S> {
    fn size(&self) -> usize {
        match self.batch {
            Batch::Renewals => self.store.max_batch_size(),
            Batch::Bulk => self.store.max_bulk_size(),
        }
    }

    async fn send(self: Arc<Self>, reads: Vec<Read<S::Version>>, writes: Vec<Write<S::Version>>) {
        if !writes.is_empty() {
            let (changes, replies) = writes.into_iter().unzip();
            write(&*self.store, changes, replies).await;
        }
        let Some(answer_by) = reads.iter().map(|read| read.answer_by).max() else { return };
        let keys: Vec<_> = reads.iter().map(|read| read.key.clone()).collect();
        let Some(found) = self.clock.timeout_at(answer_by, self.store.read_many(&keys, answer_by)).await else {
            return;
        };
        let found = found.unwrap_or_else(|error| keys.iter().map(|_| Err(error.clone())).collect());
        for (read, snapshot) in reads.into_iter().zip(found) {
            let _ = read.reply.send(snapshot);
        }
    }
}

fn take_first<T>(all: &mut Vec<T>, most: usize) -> Vec<T> {
    all.drain(..most.min(all.len())).collect()
}

async fn write<S: RecordStore>(store: &S, changes: Vec<Change<S::Version>>, replies: Vec<Reply<S::Version>>) {
    let known = |outcome| Some(outcome).filter(|outcome| !matches!(outcome, SwapOutcome::Conflict(None)));
    let outcomes = match &*changes {
        [change] => store.swap(change).await.map(|outcome| vec![Some(outcome)]),
        changes => store.swap_many(changes).await.map(|outcomes| outcomes.into_iter().map(known).collect()),
    };
    let outcomes = match outcomes {
        Ok(outcomes) => outcomes.into_iter().map(Ok).collect(),
        // One change can make the whole batch fail. The callers then retry their changes in separate requests.
        Err(error) if changes.len() > 1 && !error.is_retryable() => {
            tracing::debug!(error = %error.chain(), "a batch of writes failed; sending each one alone");
            changes
                .iter()
                .map(|_| Ok((error.effect() == Effect::NotApplied).then_some(SwapOutcome::Conflict(None))))
                .collect()
        }
        Err(error) => changes.iter().map(|_| Err(error.clone())).collect::<Vec<_>>(),
    };
    for (reply, outcome) in replies.into_iter().zip(outcomes) {
        // The caller may have given up.
        let _ = reply.send(outcome);
    }
}
