//! [`ShardWork`]: calls the user's work for each term of a shard, and remembers which shards keep failing.

use crate::api::guard::without_loan;
use crate::{Held, LostCause, Moment, locked};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;

/// The shortest time between two calls in one term, so that work which returns immediately does not spin.
const RESTART: Duration = Duration::from_millis(500);

/// After this many failures in a row, a replica leaves the shard to the others.
const TRIES: u32 = 3;

/// How long it leaves the shard to them. The time doubles with each further failure.
const FIRST_ABSENCE: Duration = Duration::from_secs(30);
const LONGEST_ABSENCE: Duration = Duration::from_secs(300);

/// The locks of the shards whose terms are running. A lock may have been lost.
pub(super) type Terms = BTreeMap<usize, Held>;

pub(super) struct ShardWork<F> {
    call: Mutex<F>,
    max_hold: Option<Duration>,
    terms: watch::Sender<Terms>,
    failures: Mutex<BTreeMap<usize, Failures>>,
}

/// The failures in a row of one shard on this replica.
struct Failures {
    count: u32,
    last: Moment,
}

impl Failures {
    fn is_left_to_others(&self, now: Moment) -> bool {
        let Some(further) = self.count.checked_sub(TRIES) else { return false };
        now.since(self.last) < FIRST_ABSENCE.saturating_mul(2_u32.saturating_pow(further)).min(LONGEST_ABSENCE)
    }
}

impl<F> ShardWork<F> {
    pub(super) fn new(call: F, max_hold: Option<Duration>) -> (Arc<Self>, watch::Receiver<Terms>) {
        let (terms, receiver) = watch::channel(Terms::new());
        (Arc::new(Self { call: Mutex::new(call), max_hold, terms, failures: Mutex::default() }), receiver)
    }

    /// The shards that this replica leaves to the others.
    pub(super) fn failed_shards(&self, now: Moment) -> BTreeSet<usize> {
        let failures = locked(&self.failures);
        failures.iter().filter(|(_, failures)| failures.is_left_to_others(now)).map(|(&shard, _)| shard).collect()
    }

    /// Calls the work until it fails, or until the term must end.
    pub(super) async fn run<Fut, E>(self: Arc<Self>, shard: usize, held: Held) -> Result<(), E>
    where
        F: FnMut(usize, Held) -> Fut + Send,
        Fut: Future<Output = Result<(), E>> + Send,
    {
        let mut term = Term::begin(&self, shard, &held);
        while held.is_valid() && !held.is_resigning() {
            term.called = held.clock().now();
            let running = (*locked(&self.call))(shard, held.clone());
            running.await.inspect_err(|_| term.has_failed = true)?;
            if !held.is_valid() {
                break;
            }
            locked(&self.failures).remove(&shard);
            if let Some(limit) = self.max_hold {
                // The loop's condition finds a lost lock.
                let _ = held.extend_max_hold(limit.saturating_add(RESTART));
            }
            // Work that never waits must not keep the runtime's other tasks from running.
            tokio::task::yield_now().await;
            held.clock().timeout_at(term.called + RESTART, held.resigning()).await;
        }
        Ok(())
    }
}

/// Shows the shard as owned, and counts a failure when it is dropped.
struct Term<'a, F> {
    work: &'a ShardWork<F>,
    shard: usize,
    held: &'a Held,
    /// When the work was last called.
    called: Moment,
    has_failed: bool,
}

impl<'a, F> Term<'a, F> {
    fn begin(work: &'a ShardWork<F>, shard: usize, held: &'a Held) -> Self {
        work.terms.send_modify(|terms| drop(terms.insert(shard, without_loan(held.clone()))));
        Self { work, shard, held, called: held.clock().now(), has_failed: false }
    }

    fn count_failure(&self) {
        let now = self.held.clock().now();
        let mut failures = locked(&self.work.failures);
        let is_in_a_row = now.since(self.called) < LONGEST_ABSENCE || self.is_stuck();
        let earlier = if is_in_a_row { failures.get(&self.shard).map_or(0, |failures| failures.count) } else { 0 };
        let count = earlier.saturating_add(1);
        failures.insert(self.shard, Failures { count, last: now });
        drop(failures);
        if count == TRIES {
            tracing::warn!(key = %self.held.key(), "the shard's work keeps failing, so other replicas may try it");
        }
    }

    fn is_stuck(&self) -> bool {
        self.held.peek_lost_cause() == Some(LostCause::MaxHold)
    }
}

impl<F> Drop for Term<'_, F> {
    fn drop(&mut self) {
        // A forked child may have inherited a locked mutex.
        if !self.held.runtime().is_in_this_process() {
            return;
        }
        self.work.terms.send_modify(|terms| {
            // If the shard has moved away and back, its next term may already have begun.
            if terms.get(&self.shard).is_some_and(|held| held.token() == self.held.token()) {
                terms.remove(&self.shard);
            }
        });
        // Work that fails because its lock is lost says nothing about this replica.
        let has_failed = (self.has_failed || std::thread::panicking()) && self.held.peek_lost_cause().is_none();
        if has_failed || self.is_stuck() {
            self.count_failure();
        }
    }
}
