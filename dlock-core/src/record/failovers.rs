//! [`Failovers`]: tells a holder soon if another server has taken over without its lease (rule E16).

use super::RecordStore;
use super::lease::RecordLease;
use super::updater::RecordUpdater;
use crate::types::mutex::locked;
use crate::types::op_timeout::OP_TIMEOUT;
use crate::{Clock, Lease};
use async_trait::async_trait;
use futures_util::{StreamExt, stream};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// The usual renewals of a lease with this TTL come soon enough.
const SHORT_TTL: Duration = Duration::from_secs(30);
const INTERVAL: Duration = Duration::from_secs(1);
/// The most early renewals in flight.
const BATCH: usize = 1_000;

/// A store that can tell when another server answers. dlock then renews each lease with a TTL above 30 s at once,
/// because the new server may lack the lease or its last renewal.
#[async_trait]
pub trait Failovers: Send + Sync {
    /// How often a reply has come from another server than the reply before.
    fn count(&self) -> u64;

    /// dlock calls this once a second while it holds such a lease. Send a request if no reply has named the server for
    /// ten seconds, and return within three seconds, so that the next call can use another connection.
    async fn probe(&self);
}

/// The leases with a long TTL, and the task that watches the store for them.
pub(super) struct LongLeases<S: RecordStore>(Mutex<State<S>>);

struct State<S: RecordStore> {
    /// A lease does not remove itself, because a forked child that drops it must not lock the mutex.
    leases: Vec<Weak<RecordLease<S>>>,
    task: Option<JoinHandle<()>>,
}

impl<S: RecordStore> LongLeases<S> {
    pub(super) fn new() -> Self {
        Self(Mutex::new(State { leases: Vec::new(), task: None }))
    }

    /// Ignores a lease that needs no watch.
    pub(super) fn add(&self, lease: &Arc<RecordLease<S>>) {
        let updater = &lease.updater;
        if lease.ttl() <= SHORT_TTL {
            return;
        }
        let Some(failovers) = updater.store.failovers() else { return };
        let Ok(runtime) = Handle::try_current() else { return };
        lease.failovers.store(failovers.count(), Ordering::Relaxed);
        let mut state = locked(&self.0);
        state.leases.push(Arc::downgrade(lease));
        if state.task.as_ref().is_none_or(JoinHandle::is_finished) {
            state.task = Some(runtime.spawn(watch(Arc::downgrade(updater), updater.clock.clone())));
        }
    }

    /// Forgets the leases that have ended, and returns whether any are left. If not, the task must end.
    fn keep_held(&self) -> bool {
        let mut state = locked(&self.0);
        state.leases.retain(|lease| lease.upgrade().is_some_and(|lease| lease.is_held()));
        if state.leases.is_empty() {
            *state = State { leases: Vec::new(), task: None };
        }
        !state.leases.is_empty()
    }

    /// The leases that the store has not confirmed since the failover with the number `count`.
    fn unconfirmed(&self, count: u64) -> Vec<Arc<RecordLease<S>>> {
        let state = locked(&self.0);
        let leases = state.leases.iter().filter_map(Weak::upgrade);
        leases.filter(|lease| lease.failovers.load(Ordering::Relaxed) < count).collect()
    }
}

async fn watch<S: RecordStore>(updater: Weak<RecordUpdater<S>>, clock: Clock) {
    loop {
        clock.sleep(INTERVAL).await;
        let Some(updater) = updater.upgrade() else { return };
        if !updater.long_leases.keep_held() {
            return;
        }
        let Some(failovers) = updater.store.failovers() else { continue };
        failovers.probe().await;
        let count = failovers.count();
        // After a failure, the next round tries again.
        let renew = |lease: Arc<RecordLease<S>>| async move {
            let answer_by = lease.updater.clock.now() + lease.op_timeout.min(OP_TIMEOUT);
            if lease.is_held() && lease.renew(answer_by).await.is_ok() {
                lease.failovers.store(count, Ordering::Relaxed);
            }
        };
        stream::iter(updater.long_leases.unconfirmed(count)).for_each_concurrent(BATCH, renew).await;
    }
}
