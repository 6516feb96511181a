//! [`Leaving`]: waits until an abandoned wait has left the store's queue (rule T9).
//!
//! Dropping a wait only starts its withdrawal. A call that drops a wait and then returns must await that withdrawal,
//! because the process may exit next. Its entry would then block other clients until it expires.

use super::cleanups::{Cleanups, Selection};
use super::machine::FIRST_ANSWER;
use super::runtime::stall_clock;
use super::shutdown::Shutdown;
use super::store::Store;
use crate::{Clock, LockKey, Moment};
use std::fmt;
use std::sync::Arc;

/// The pending cleanups of one key. It does not keep the client alive.
#[derive(Clone)]
pub(crate) struct Leaving {
    key: LockKey,
    cleanups: Cleanups,
    shutdown: Arc<Shutdown>,
    selection: Selection,
    clock: Clock,
    /// No wait goes on beyond this moment.
    ends_by: Moment,
}

impl Leaving {
    /// Call this after the wait was dropped. `None` if there is nothing to wait for, for example because another task
    /// has taken over the entry (rule T3).
    pub(crate) fn of(store: &Store, key: &LockKey, selection: Selection) -> Option<Self> {
        // A forked child may have inherited a locked mutex.
        let is_pending = store.runtime().is_in_this_process() && store.cleanups.has_any(key, selection);
        is_pending.then(|| Self {
            key: key.clone(),
            cleanups: store.cleanups.clone(),
            shutdown: store.shutdown.clone(),
            selection,
            clock: store.clock.clone(),
            ends_by: store.clock.now() + store.settings.op_timeout,
        })
    }

    /// Waits for `op_timeout` at most, and not beyond `limit`. Returns whether the cleanups have ended.
    pub(crate) async fn wait_until(&self, limit: Moment) -> bool {
        let until = limit.min(self.ends_by);
        let real_time = stall_clock(&self.clock);
        tokio::select! {
            biased;
            () = self.cleanups.chains_finished(&self.key, self.selection) => true,
            () = self.clock.sleep_until(until) => false,
            // On a manual clock, a failed withdrawal is retried only when the test advances that clock. The test may
            // never do that, so this wait also has a limit in real time.
            () = real_time.sleep(until.since(self.clock.now())), if self.clock.is_manual() => false,
        }
    }

    /// Like [`wait_until`](Self::wait_until), for a caller's time limit. Even if that is over, a healthy store gets the
    /// time for one response.
    pub(crate) async fn wait_for_caller(&self, time_up: Moment) -> bool {
        let limit = time_up.max(self.clock.now() + FIRST_ANSWER);
        self.wait_until(limit).await
    }

    /// The wait of `resign` and `stop`, which warns if it ends in vain.
    pub(crate) async fn wait_at_shutdown(&self, time_up: Moment) {
        // An earlier call has already waited for these cleanups.
        if self.clock.now() >= self.ends_by {
            return;
        }
        if self.shutdown.wait(Some(&self.key), self.wait_for_caller(time_up)).await == Some(true) {
            return;
        }
        tracing::warn!(
            key = %self.key,
            "the store has not confirmed that this process has left the queue; if the process exits now, others may \
             wait until its entry expires"
        );
    }
}

impl fmt::Debug for Leaving {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leaving").field("key", &self.key).finish_non_exhaustive()
    }
}
