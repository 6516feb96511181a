//! [`Membership`]: how replicas find each other. They hold one shared lock, whose [labels](super::labels) say all that
//! a plan needs.

use super::{POLL, Shards};
use crate::backend::labels_only::labels_only;
use crate::backend::random_id;
use crate::{ErrorKind, Held, HolderInfo, Lock, LockGuard, Result, locked};
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// This replica's leases on the members' lock.
pub(super) struct Membership {
    lock: Lock,
    /// The `max_hold` of the shards.
    max_hold: Duration,
    /// The leases by their labels.
    leases: BTreeMap<String, LockGuard>,
    /// The leases that [`heartbeat`](Self::heartbeat) extends, each with its `max_hold`.
    extended: Arc<Mutex<Vec<(Held, Duration)>>>,
}

impl Membership {
    pub(super) fn new(shards: &Shards) -> Self {
        let op_timeout = shards.election.locks.0.store.settings.op_timeout;
        let mut lock = shards.election.lock.clone().shared().wait_at_most(op_timeout);
        lock.0.key = shards.members_key();
        lock.0.is_open_ended = true;
        let max_hold = lock.0.max_hold.take().unwrap_or_default();
        Self { lock, max_hold, leases: BTreeMap::new(), extended: Arc::default() }
    }

    /// Keeps the leases for as long as the replica's runtime polls the future (rule H4).
    pub(super) fn heartbeat(&self) -> impl Future<Output = Infallible> + use<> {
        let clock = self.lock.0.client.store.clock.clone();
        let extended = self.extended.clone();
        async move {
            loop {
                clock.sleep(POLL).await;
                locked(&extended).retain(|(lease, limit)| lease.extend_max_hold(*limit).is_ok());
            }
        }
    }

    pub(super) fn holds(&self, label: &str) -> bool {
        self.leases.get(label).is_some_and(|lease| lease.is_valid())
    }

    pub(super) fn holds_any(&self) -> bool {
        !self.leases.is_empty()
    }

    /// Holds a lease with each of these labels, and no other lease.
    pub(super) async fn announce(&mut self, labels: &[String]) -> Result<()> {
        let limit = self.lock.requested_ttl()?.max(self.max_hold).saturating_add(POLL);
        let acquire = async |label: &String| {
            let mut lock = self.lock.clone().label(label).max_hold(limit);
            // A request has only one label, so no other call of this client may share it.
            lock.0.owner = random_id() | 1;
            let lease = lock.acquire().await?;
            lease.mark_as_term();
            locked(&self.extended).push((lease.held(), limit));
            Ok((label.clone(), lease))
        };
        let mut acquires = Vec::new();
        for label in labels.iter().filter(|label| !self.holds(label)) {
            acquires.push(acquire(label));
        }
        let mut announced = Ok(());
        // The new labels come first, so that a shard which is in an old and a new label does not return in between.
        for acquired in join_all(acquires).await {
            announced = announced.and(acquired.map(|(label, lease)| drop(self.leases.insert(label, lease))));
        }
        self.leases.retain(|label, _| labels.contains(label));
        announced
    }

    pub(super) fn withdraw(&mut self, label: &str) {
        self.leases.remove(label);
    }

    /// Reads the ids and the labels of the holders. Forgets the own leases that the store no longer has, because their
    /// renewals would show that only later.
    pub(super) async fn read(&mut self, details: Details) -> Result<Vec<HolderInfo>> {
        let client = &self.lock.0.client;
        let store = client.store.clone();
        let key = client.key(&self.lock.0.key)?;
        let read = async move {
            store.check_open()?;
            let inspect = store.backend.inspect(&key);
            match details {
                Details::Labels => store.read("inspect", Some(&key), labels_only(inspect)).await,
                Details::Remaining => store.read("inspect", Some(&key), inspect).await,
            }
        };
        let holders = client.store.calls.call(read).await?.holders;
        self.leases.retain(|_, lease| holders.iter().any(|holder| holder.id == lease.holder()));
        Ok(holders)
    }

    pub(super) async fn leave(self) -> Result<()> {
        let released = join_all(self.leases.into_values().map(LockGuard::release)).await;
        // A lost membership is harmless, because it protects nothing.
        released
            .into_iter()
            .filter_map(Result::err)
            .find(|error| error.kind() != ErrorKind::LeaseLost)
            .map_or(Ok(()), Err)
    }
}

/// What a read needs to know about each holder.
#[derive(Clone, Copy)]
pub(super) enum Details {
    Labels,
    /// Also the rest of its lease, which can cost a request per holder.
    Remaining,
}
