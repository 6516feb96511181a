//! [`RenewalBatcher`]: sends the renewals that are due at the same time in one request.

use super::{Change, RecordStore, SwapOutcome};
use crate::types::mutex::locked;
use crate::{Clock, Effect, Error, Moment, Result};
use futures_util::future::join_all;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;

/// Records with more holders and waiters than this are not sent in a batch.
const MAX_ENTRIES: usize = 16;

/// How long a renewal waits for other renewals to join the batch.
pub(super) const GATHER: Duration = Duration::from_millis(1);

/// `None` if the change may have been written, and must be computed again from the present record (rule E10).
pub(super) type Outcome<V> = Result<Option<SwapOutcome<V>>>;
pub(super) type Reply<V> = oneshot::Sender<Outcome<V>>;
type Waiting<V> = Arc<Mutex<Vec<(Change<V>, Reply<V>)>>>;

#[derive(Debug)]
pub(super) struct RenewalBatcher<S: RecordStore> {
    store: Arc<S>,
    clock: Clock,
    waiting: Waiting<S::Version>,
}

impl<S: RecordStore> RenewalBatcher<S> {
    pub(super) fn new(store: Arc<S>, clock: Clock) -> Self {
        Self { store, clock, waiting: Arc::default() }
    }

    /// Whether a change may be sent in a batch. Large records would make the request slow, or too large for the server.
    pub(super) fn accepts(&self, change: &Change<S::Version>) -> bool {
        let is_small = change.next.entries().count() <= MAX_ENTRIES;
        is_small && change.expected.is_some() && change.granted.is_empty() && self.store.max_batch_size() > 1
    }

    /// Sends a renewal as part of a batch. Returns no later than [`Change::answer_by`], even if the batch takes longer. After a
    /// [`SwapOutcome::Conflict`], the caller retries its change in a separate request.
    pub(super) async fn swap(&self, change: Change<S::Version>) -> Outcome<S::Version> {
        let answer_by = change.answer_by;
        let (reply, outcome) = oneshot::channel();
        let needs_sender = {
            let mut waiting = locked(&self.waiting);
            // If the first caller has given up, its runtime may have shut down before sending the batch. So start another sender.
            let needs_sender = waiting.first().is_none_or(|(_, reply)| reply.is_closed());
            if needs_sender {
                waiting.retain(|(_, reply)| !reply.is_closed());
            }
            waiting.push((change, reply));
            needs_sender
        };
        if needs_sender {
            // A separate task sends the whole batch, because the caller's future may be dropped early.
            tokio::spawn(send_waiting(self.store.clone(), self.clock.clone(), self.waiting.clone()));
        }
        reply_by(&self.clock, answer_by, outcome).await
    }
}

/// Waits for the reply that another task forwards.
pub(super) async fn reply_by<T>(clock: &Clock, answer_by: Moment, reply: oneshot::Receiver<Result<T>>) -> Result<T> {
    clock
        .timeout_at(answer_by, reply)
        .await
        .and_then(Result::ok)
        .unwrap_or_else(|| Err(Error::no_answer(Effect::Unknown)))
}

async fn send_waiting<S: RecordStore>(store: Arc<S>, clock: Clock, waiting: Waiting<S::Version>) {
    clock.sleep(GATHER).await;
    let mut waiting = std::mem::take(&mut *locked(&waiting));
    let mut batches = Vec::new();
    while !waiting.is_empty() {
        let size = waiting.len().min(store.max_batch_size().max(1));
        let (changes, replies) = waiting.drain(..size).unzip();
        batches.push(send(&*store, changes, replies));
    }
    join_all(batches).await;
}

pub(super) async fn send<S: RecordStore>(store: &S, changes: Vec<Change<S::Version>>, replies: Vec<Reply<S::Version>>) {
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
