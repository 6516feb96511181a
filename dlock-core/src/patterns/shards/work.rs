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

/// A call has clearly outlasted the last failed one when it has run twice as long, and this much longer.
const RECOVERY: Duration = Duration::from_secs(3);

/// This long after one shard has recovered, the replica tries the others again, because they probably had the same
/// cause. The other replicas have then backed off and recovered too. Earlier, this one would get all their shards.
const FULL_RECOVERY: Duration = Duration::from_secs(35);

/// The locks of the shards whose terms are running. A lock may have been lost.
pub(super) type Terms = BTreeMap<usize, Held>;

pub(super) struct ShardWork<F> {
    call: Mutex<F>,
    max_hold: Option<Duration>,
    terms: watch::Sender<Terms>,
    failures: Mutex<BTreeMap<usize, Failures>>,
    /// Since when a shard works that kept failing, until the [`FULL_RECOVERY`].
    recovered: Mutex<Option<Moment>>,
}

/// The failures in a row of one shard on this replica.
struct Failures {
    count: u32,
    /// How long the last failed call has run.
    took: Duration,
    /// When the last call has failed. `None` once the replica has recovered from that failure.
    last: Option<Moment>,
    /// When the call after that failure began.
    retried: Option<Moment>,
}

impl Failures {
    fn is_left_to_others(&self, now: Moment) -> bool {
        let (Some(further), Some(last)) = (self.count.checked_sub(TRIES), self.last) else { return false };
        now.since(last) < FIRST_ABSENCE.saturating_mul(2_u32.saturating_pow(further)).min(LONGEST_ABSENCE)
    }

    fn keeps_failing(&self) -> bool {
        self.count >= TRIES && self.last.is_some()
    }

    /// Returns when a call began that has clearly outlasted the failed one. Work in a loop has no other way to succeed.
    fn works_since(&self, now: Moment) -> Option<Moment> {
        self.retried.filter(|retried| self.keeps_failing() && now.since(*retried) > self.took * 2 + RECOVERY)
    }
}

impl<F> ShardWork<F> {
    pub(super) fn new(call: F, max_hold: Option<Duration>) -> (Arc<Self>, watch::Receiver<Terms>) {
        let (terms, receiver) = watch::channel(Terms::new());
        let work =
            Self { call: Mutex::new(call), max_hold, terms, failures: Mutex::default(), recovered: Mutex::default() };
        (Arc::new(work), receiver)
    }

    /// The shards that this replica leaves to the others.
    pub(super) fn failed_shards(&self, now: Moment) -> BTreeSet<usize> {
        let running: Vec<_> = self.terms.borrow().iter().map(|(&shard, held)| (shard, held.clone())).collect();
        let mut failures = locked(&self.failures);
        let mut recovered = locked(&self.recovered);
        for (shard, _) in running.iter().filter(|(_, held)| held.peek_lost_cause().is_none()) {
            if let Some(failures) = failures.get_mut(shard)
                && let Some(since) = failures.works_since(now)
            {
                failures.last = None;
                recovered.get_or_insert(since);
            }
        }
        // The counts stay, so that one further failure is enough to leave a shard again.
        if let Some(since) = recovered.take_if(|since| now.since(*since) > FULL_RECOVERY) {
            for failures in failures.values_mut() {
                failures.last.take_if(|last| *last <= since);
            }
        }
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
            term.count_success();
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
        let called = held.clock().now();
        if let Some(failures) = locked(&work.failures).get_mut(&shard) {
            failures.retried = Some(called);
        }
        work.terms.send_modify(|terms| drop(terms.insert(shard, without_loan(held.clone()))));
        Self { work, shard, held, called, has_failed: false }
    }

    fn count_success(&self) {
        let kept_failing =
            locked(&self.work.failures).remove(&self.shard).is_some_and(|failures| failures.keeps_failing());
        if kept_failing {
            locked(&self.work.recovered).get_or_insert(self.called);
        }
    }

    fn count_failure(&self) {
        let now = self.held.clock().now();
        let mut failures = locked(&self.work.failures);
        let took = now.since(self.called);
        let is_in_a_row = took < LONGEST_ABSENCE || self.is_stuck();
        let earlier = if is_in_a_row { failures.get(&self.shard).map_or(0, |failures| failures.count) } else { 0 };
        let count = earlier.saturating_add(1);
        failures.insert(self.shard, Failures { count, took, last: Some(now), retried: None });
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
