//! [`Turns`]: limits how many spawned jobs of one client start at the same time.
//!
//! A start takes four steps, and holds the job's lock for the last two. If ten thousand jobs took each step together, a
//! process that is short of CPU time would let their locks run out before any job has started.

use crate::api::acquire::Acquire;
use crate::backend::listing::LIMITED_GROUP;
use crate::client::store::Store;
use crate::{LockGuard, Result};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A job that has a turn checks this often whether it waits for another holder.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A job starts without a turn if no job has got one for this many times `op_timeout`. The jobs that have the turns may
/// be on a runtime that is parked (rule T4).
const STUCK_TIMEOUTS: u32 = 4;

pub(super) type Turn = OwnedSemaphorePermit;

pub(super) struct Turns {
    free: Arc<Semaphore>,
    /// The number of turns so far.
    given: AtomicU64,
}

impl Default for Turns {
    fn default() -> Self {
        Self { free: Arc::new(Semaphore::new(LIMITED_GROUP)), given: AtomicU64::new(0) }
    }
}

impl Turns {
    /// Jobs get their turns in the order of their calls. Cancel-safe.
    pub(super) async fn wait(&self, store: &Store) -> Option<Turn> {
        let mut turn = pin!(self.free.clone().acquire_owned());
        loop {
            let given = self.given.load(Ordering::Relaxed);
            let stuck_at = store.clock.now() + store.settings.op_timeout * STUCK_TIMEOUTS;
            match store.clock.timeout_at(stuck_at, &mut turn).await {
                Some(turn) => {
                    self.given.fetch_add(1, Ordering::Relaxed);
                    return turn.ok();
                }
                None if self.given.load(Ordering::Relaxed) == given => return None,
                None => {}
            }
        }
    }
}

/// Waits for a lock. Ends the turn if the call is in the store's queue, or has taken `op_timeout`, because a standby
/// must not keep other jobs from starting.
pub(super) async fn acquire(store: &Store, mut acquire: Acquire, turn: &mut Option<Turn>) -> Result<LockGuard> {
    let clock = &store.clock;
    let latest = clock.now() + store.settings.op_timeout;
    let mut check_at = clock.now();
    while turn.is_some() {
        if let Some(acquired) = clock.timeout_at(check_at, &mut acquire).await {
            return acquired;
        }
        if acquire.was_queued() || clock.now() >= latest {
            *turn = None;
        }
        check_at = clock.now() + CHECK_INTERVAL;
    }
    acquire.await
}
