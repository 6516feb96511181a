//! [`Replica`]: the task that follows the plan. It has a candidate for each shard of its share.

use super::labels::{failure_labels, leave_label, member_label, members, start_label};
use super::members::Membership;
use super::plan::{Member, owners};
use super::start::Start;
use super::work::ShardWork;
use super::{POLL, Shards};
use crate::backend::random_id;
use crate::patterns::background::Control;
use crate::patterns::election::log_resignation;
use crate::{Candidate, Error, ErrorKind, Held, HolderInfo, Moment, Result};
use futures_util::future::{join, join_all};
use futures_util::{FutureExt, TryFutureExt};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::TaskTracker;

pub(super) struct Replica<'a, F> {
    shards: &'a Shards,
    name: &'a str,
    work: &'a Arc<ShardWork<F>>,
    control: &'a Control,
    id: u64,
    membership: Membership,
    start: Start,
    /// Whether the store has ever granted a lease to this replica.
    was_served: bool,
    /// The members of the present plan.
    members: Vec<Member>,
    candidates: BTreeMap<usize, Candidate>,
    /// The candidates that are finishing their batches, because their shards move.
    moves: TaskTracker,
}

impl<'a, F, Fut, E> Replica<'a, F>
where
    F: FnMut(usize, Held) -> Fut + Send + 'static,
    Fut: Future<Output = Result<(), E>> + Send + 'static,
    E: Display + 'static,
{
    pub(super) fn new(shards: &'a Shards, name: &'a str, work: &'a Arc<ShardWork<F>>, control: &'a Control) -> Self {
        let id = random_id();
        Self {
            shards,
            name,
            work,
            control,
            id,
            membership: Membership::new(shards),
            start: Start::new(id, shards.count, name),
            was_served: false,
            members: Vec::new(),
            candidates: BTreeMap::new(),
            moves: TaskTracker::new(),
        }
    }

    pub(super) async fn serve(mut self) -> Result<()> {
        let heartbeat = self.membership.heartbeat();
        let served = tokio::select! {
            biased;
            never = heartbeat => match never {},
            served = self.follow_members() => served,
        };
        // After a request to stop, the caller's own limit applies.
        let limit = if served.is_ok() { Duration::MAX } else { self.shards.move_within };
        let candidates = std::mem::take(&mut self.candidates).into_values();
        let resignations = join_all(candidates.map(|candidate| self.resign(candidate, limit)));
        let finish = async {
            // The other replicas queue for the shards while the work finishes its batches.
            let (resigned, left) = join(resignations, self.membership.leave()).await;
            self.moves.close();
            self.moves.wait().await;
            [served].into_iter().chain(resigned).chain([left]).collect()
        };
        tokio::select! {
            biased;
            finished = finish => finished,
            never = Box::pin(mark_slow_leave(self.shards, leave_label(self.id, self.name))) => match never {},
        }
    }

    async fn follow_members(&mut self) -> Result<()> {
        let control = self.control;
        while let Some(polled) = control.unless_stopped(self.poll()).await {
            // After a failure, the last plan stays.
            polled.or_else(|error| self.tolerate(error))?;
            control.sleep(self.start.pause(self.now())).await?;
        }
        Ok(())
    }

    async fn poll(&mut self) -> Result<()> {
        if !self.start.may_join() {
            self.read().await?;
        }
        let member = member_label(self.id, self.shards.count, self.name);
        let was_member = self.membership.holds(&member);
        let mut labels = Vec::new();
        if self.start.may_join() {
            labels.push(member.clone());
        }
        if self.start.is_marked() {
            labels.push(start_label(self.id, self.name));
        }
        labels.extend(failure_labels(self.id, &self.work.failed_shards(self.now())));
        let announced = self.membership.announce(&labels).await;
        self.was_served |= self.membership.holds_any();
        announced.or_else(|error| self.tolerate(error))?;
        // After an outage, the other replicas need a moment to join again. Don't take their shards meanwhile.
        let has_rejoined = !was_member && !self.members.is_empty();
        if has_rejoined || !self.membership.holds(&member) {
            return Ok(());
        }
        let members = members(&self.read().await?);
        if self.membership.holds(&member) && members != self.members {
            self.follow(&owners(&members));
            self.members = members;
        }
        Ok(())
    }

    async fn read(&mut self) -> Result<Vec<HolderInfo>> {
        let holders = self.membership.read(self.start.needed_details()).await?;
        // A lazy client knows the limits of its store only now.
        let ttl = self.shards.election.lock.requested_ttl()?;
        self.start.observe(&holders, self.now(), ttl);
        if !self.start.is_marked() {
            self.membership.withdraw(&start_label(self.id, self.name));
        }
        Ok(holders)
    }

    fn now(&self) -> Moment {
        self.shards.election.locks.clock().now()
    }

    /// Returns the errors that would also end the candidate of an election, and logs the others.
    fn tolerate(&self, error: Error) -> Result<()> {
        let store = &self.shards.election.locks.0.store;
        let may_pass = match error.kind() {
            ErrorKind::Closed => return Err(error),
            ErrorKind::TimedOut | ErrorKind::LeaseLost => true,
            ErrorKind::Unauthorized if store.settings.awaits_credentials => true,
            _ => error.may_pass(),
        };
        if !self.was_served && !may_pass {
            return Err(error);
        }
        if store.count_failure("shards", &error) {
            let key = self.shards.key();
            tracing::warn!(key, error = %error.chain(), "could not update the replicas of the shards; trying again");
        }
        Ok(())
    }

    fn follow(&mut self, owners: &[u64]) {
        let share: BTreeSet<_> = (0..owners.len()).filter(|&shard| owners[shard] == self.id).collect();
        for (shard, candidate) in std::mem::take(&mut self.candidates) {
            if share.contains(&shard) {
                self.candidates.insert(shard, candidate);
            } else {
                self.moves.spawn(self.resign(candidate, self.shards.move_within).map(log_resignation));
            }
        }
        for shard in share {
            self.candidates.entry(shard).or_insert_with(|| {
                let work = self.work.clone();
                let election = self.shards.election.part(self.shards.shard_key(shard));
                election.spawn_fallible(self.name, move |held| work.clone().run(shard, held))
            });
        }
    }

    /// Lets the work finish its batch, unless the whole replica is aborted.
    fn resign(&self, candidate: Candidate, limit: Duration) -> impl Future<Output = Result<()>> + use<F, Fut, E> {
        let abort = self.control.abort.clone();
        let resign = async move {
            match abort.run_until_cancelled(candidate.resign_within(limit)).await {
                Some(resigned) => resigned,
                None => candidate.resign().await,
            }
        };
        // The client was closed while the candidate waited for its shard.
        resign.or_else(async |error| if error.kind() == ErrorKind::Closed { Ok(()) } else { Err(error) })
    }
}

/// Lets operators tell a replica that finishes long batches from one that hangs. Dropping the future ends the lease.
async fn mark_slow_leave(shards: &Shards, label: String) -> Infallible {
    let clock = shards.election.locks.clock();
    clock.sleep(Shards::MOVE_WITHIN / 2).await;
    let mut mark = Membership::new(shards);
    let heartbeat = mark.heartbeat();
    let announce = async {
        loop {
            // The mark protects nothing, so a failure only calls for another try.
            let _ = mark.announce(std::slice::from_ref(&label)).await;
            clock.sleep(POLL).await;
        }
    };
    tokio::select! {
        biased;
        never = heartbeat => never,
        never = announce => never,
    }
}
