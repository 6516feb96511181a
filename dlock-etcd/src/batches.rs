//! [`Batches`]: the additions of entries that gather share one transaction, and so do the deletions (rule Q3).
//!
//! A shared transaction has the conditions of all its changes. Nested transactions would fail one by one, but older
//! servers don't check the user's permissions for them.

use crate::error::{classify, from_etcd, is_lease_gone, is_too_many_operations};
use crate::requests::{Requests, revision};
use dlock_core::__private::{Batchable, Batcher};
use dlock_core::{Clock, ErrorKind, Moment, Result};
use etcd_client::{Compare, Error as EtcdError, Txn, TxnOp, TxnOpResponse};
use futures_util::FutureExt;
use futures_util::future::join_all;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// By default, a server allows 128 conditions in one transaction, and a change has up to four.
const MOST_CHANGES: usize = 32;

/// A try of a held lock makes its transaction fail, and that should not delay a release.
pub(crate) struct Batches {
    pub(crate) additions: Batcher<Transactions, EntryChange>,
    pub(crate) deletions: Batcher<Transactions, EntryChange>,
}

pub(crate) struct Transactions {
    requests: Requests,
    most_changes: AtomicUsize,
}

/// A transaction for one entry. Its conditions make it safe to send at any later time (rule R3).
pub(crate) struct EntryChange {
    /// The folder of the entry's lock.
    pub(crate) folder: String,
    pub(crate) conditions: Vec<Compare>,
    pub(crate) then: Vec<TxnOp>,
    pub(crate) otherwise: Vec<TxnOp>,
}

/// The server's responses to the operations of one change.
pub(crate) struct Applied {
    pub(crate) revision: i64,
    pub(crate) responses: Vec<TxnOpResponse>,
}

impl Batches {
    pub(crate) fn new(requests: Requests) -> Self {
        Self::with_clock(requests, &Clock::system())
    }

    pub(crate) fn with_clock(requests: Requests, clock: &Clock) -> Self {
        let transactions = Arc::new(Transactions { requests, most_changes: AtomicUsize::new(MOST_CHANGES) });
        let batcher = || Batcher::new(&transactions, clock.clone(), |all| all.most_changes.load(Ordering::Relaxed));
        Self { additions: batcher(), deletions: batcher() }
    }
}

impl EntryChange {
    pub(crate) async fn send_alone(self, requests: &Requests) -> Result<Applied, EtcdError> {
        let response =
            requests.txn(Txn::new().when(self.conditions).and_then(self.then).or_else(self.otherwise)).await?;
        Ok(Applied { revision: revision(response.header()), responses: response.op_responses() })
    }
}

impl Transactions {
    /// Returns the revision and all responses, or `None` if each change must be sent alone.
    async fn send_together(&self, txn: Txn, changes: usize) -> Result<Option<(i64, Arc<[TxnOpResponse]>)>> {
        match self.requests.txn(txn).await {
            Ok(response) if response.succeeded() => {
                Ok(Some((revision(response.header()), response.op_responses().into())))
            }
            Err(error) if is_too_many_operations(&error) => {
                self.most_changes.fetch_min(changes / 2, Ordering::Relaxed);
                Ok(None)
            }
            Err(error) if classify(&error).0 == ErrorKind::Unavailable && !is_lease_gone(&error) => {
                Err(from_etcd(error))
            }
            // One condition, one forbidden key or one ended session has stopped all changes.
            _ => Ok(None),
        }
    }
}

impl Batchable<Transactions> for EntryChange {
    /// The error concerns only this change.
    type Reply = Result<Applied, EtcdError>;

    /// A connection carries any number of transactions at once. Over a long line, a longer wait would only add to the
    /// round trip.
    const LONGEST_PATIENCE: Duration = Duration::from_millis(5);

    /// `dlock-core` drops a call that takes too long.
    fn answer_by(&self) -> Moment {
        Moment::MAX
    }

    async fn send(store: &Transactions, changes: Vec<Self>) -> Vec<Result<Self::Reply>> {
        let has_several_locks = changes.iter().any(|change| change.folder != changes[0].folder);
        let mut folders = HashSet::new();
        let mut conditions = Vec::new();
        let mut operations = Vec::new();
        // For each change, the place of its operations in the shared transaction.
        let mut places = Vec::new();
        for change in &changes {
            // Two entries of one lock would get the same revision, and so the same token.
            if has_several_locks && folders.insert(change.folder.clone()) {
                places.push(Some(operations.len()..operations.len() + change.then.len()));
                conditions.extend_from_slice(&change.conditions);
                operations.extend_from_slice(&change.then);
            } else {
                places.push(None);
            }
        }
        let shared =
            store.send_together(Txn::new().when(conditions).and_then(operations), folders.len()).boxed().shared();
        let mut replies = Vec::new();
        for (change, place) in changes.into_iter().zip(places) {
            let shared = shared.clone();
            replies.push(async move {
                if let Some(place) = place
                    && let Some((revision, responses)) = shared.await?
                {
                    return Ok(Ok(Applied { revision, responses: responses.get(place).unwrap_or_default().to_vec() }));
                }
                Ok(change.send_alone(&store.requests).await)
            });
        }
        join_all(replies).await
    }
}
