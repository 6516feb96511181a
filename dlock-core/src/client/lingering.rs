//! Keeps the lease of a hold whose guard is gone, while work under that lock may still be running (rule K9).
//!
//! A body that is dropped, fails or panics does not stop the thread that it has started. So the hold ends at once,
//! which tells that thread to stop, but the release waits for the thread. The client does not renew such a lease, so
//! the wait ends with it.

use super::claim::{HoldRef, end_hold};
use super::hold::Hold;
use super::queue::{LocalQueue, Queues};
use super::runtime::{is_callers_runtime_ending, stall_clock};
use super::store::Store;
use crate::{Clock, LostCause, Moment, locked};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Work that checks its handle has usually ended by this time. A handle in shared state blocks the lock until the lease
/// ends, and an operator should not have to wait that long for the reason.
const WARN_AFTER: Duration = Duration::from_secs(3);

/// How a body has ended without a success.
#[derive(Clone, Copy, Debug)]
pub enum Unfinished {
    /// It was cancelled, or has lost its lock.
    Dropped,
    /// It has returned an error, or has panicked.
    Failed,
}

impl Unfinished {
    /// How long a release waits for the body's work. After that, it goes on in the background.
    fn patience(self) -> Duration {
        match self {
            Self::Dropped => Duration::from_secs(1),
            // The error is often a timeout, whose caller has no time left. The tasks that the body has aborted need
            // only a moment to drop their handles.
            Self::Failed => Duration::from_millis(50),
        }
    }
}

/// What may still be running under a hold after its guard has ended.
#[derive(Debug, Default)]
pub(crate) struct LooseWork(Mutex<LooseState>);

#[derive(Debug, Default)]
struct LooseState {
    /// For each unfinished body: the handle that it has got, and the clones of that handle.
    loans: Vec<TaskTracker>,
    /// The longest [`Unfinished::patience`] of these bodies.
    patience: Duration,
    /// Set if the end of a runtime has dropped the guard. It counts all handles of the hold.
    orphaned: Option<Weak<HoldRef>>,
    /// Set while the hold lingers, and fires after its release.
    released: Option<CancellationToken>,
}

impl LooseWork {
    pub(crate) fn add_loan(&self, handles: TaskTracker, end: Unfinished) {
        handles.close();
        let mut state = locked(&self.0);
        state.loans.retain(|loan| !loan.is_empty());
        state.loans.push(handles);
        state.patience = state.patience.max(end.patience());
    }

    fn open_loan(&self) -> Option<TaskTracker> {
        locked(&self.0).loans.iter().find(|loan| !loan.is_empty()).cloned()
    }

    pub(crate) fn has_loans(&self) -> bool {
        self.open_loan().is_some()
    }

    fn is_orphaned(&self) -> bool {
        locked(&self.0).orphaned.is_some()
    }

    /// From now on, only loans count. `close` calls this, because it also releases the locks of running tasks.
    pub(super) fn ignore_runtime(&self) {
        locked(&self.0).orphaned = None;
    }

    /// A runtime's drop waits for its blocking threads, so these have ended when the process exits. Any other thread
    /// shows by its handle that it still works.
    fn has_ended_at_exit(&self) -> bool {
        let state = locked(&self.0);
        state.released.as_ref().is_some_and(|released| !released.is_cancelled())
            && state.loans.iter().all(TaskTracker::is_empty)
            && state.orphaned.as_ref().is_none_or(|handles| handles.strong_count() == 0)
    }

    /// Ends the wait for the work, because the caller has ended the hold.
    pub(super) fn stop_waiting(&self) {
        let released = locked(&self.0).released.clone();
        released.inspect(CancellationToken::cancel);
    }

    async fn ended(&self) {
        while let Some(loan) = self.open_loan() {
            loan.wait().await;
        }
        if self.is_orphaned() {
            std::future::pending::<()>().await;
        }
    }
}

impl HoldRef {
    /// Call this where a guard is dropped. A runtime that ends drops its tasks before it waits for their blocking
    /// threads, and a client's own thread would release the lock in between.
    pub(crate) fn note_drop(self: &Arc<Self>) {
        let runtime = self.queue.store.runtime();
        if runtime.has_own_thread() && runtime.is_in_this_process() && is_callers_runtime_ending() {
            locked(&self.hold.work.0).orphaned = Some(Arc::downgrade(self));
        }
    }
}

/// A hold that is over, but whose lease stays.
pub(crate) struct Lingering {
    /// The cause, if the hold was already over.
    pub(crate) lost: Option<LostCause>,
    hold: Arc<Hold>,
    released: CancellationToken,
    clock: Clock,
}

impl Lingering {
    /// Ends a hold, and leaves its release to a background task. `None` if the caller must end the hold as usual.
    pub(super) fn begin(queue: &Arc<LocalQueue>, hold: &Arc<Hold>) -> Option<Self> {
        if !hold.work.has_loans() && !hold.work.is_orphaned() {
            return None;
        }
        let (lost, stop_by) = queue.handle(|machine, now| machine.give_up(hold, now))?;
        let mut state = locked(&hold.work.0);
        let is_first = state.released.is_none();
        let released = state.released.get_or_insert_default().clone();
        drop(state);
        if is_first {
            let warn_at = queue.store.clock.now() + WARN_AFTER;
            let release = release_after_work(queue.clone(), hold.clone(), warn_at, stop_by, released.clone());
            queue.store.runtime().spawn(queue.store.lingering.track_future(release));
            queue.store.runtime().share_newest_task();
        }
        Some(Self { lost, hold: hold.clone(), released, clock: stall_clock(&queue.store.clock) })
    }

    pub(crate) fn patience(&self) -> Duration {
        locked(&self.hold.work.0).patience
    }

    /// Waits for the release, but no longer than `limit`. Work that watches its handle ends in a moment.
    pub(crate) async fn wait(&self, limit: Duration) {
        if !self.hold.work.is_orphaned() {
            self.clock.timeout_at(self.clock.now() + limit, self.released.cancelled()).await;
        }
    }

    pub(super) fn is_at_work(&self) -> bool {
        !self.released.is_cancelled() && self.hold.work.has_loans()
    }
}

async fn release_after_work(
    queue: Arc<LocalQueue>,
    hold: Arc<Hold>,
    warn_at: Moment,
    stop_by: Moment,
    released: CancellationToken,
) {
    let store = &queue.store;
    let _released = released.clone().drop_guard();
    let wait_until = |moment| released.run_until_cancelled(store.clock.timeout_at(moment, hold.work.ended()));
    if warn_at < stop_by && wait_until(warn_at).await == Some(None) && hold.work.has_loans() {
        tracing::warn!(
            key = %queue.settings.key,
            token = %hold.token,
            at_most = ?stop_by.since(store.clock.now()),
            "others must wait for the lock, because cancelled or failed work is still running, or has stored its `Held`"
        );
    }
    wait_until(stop_by).await;
    if hold.work.has_loans() {
        tracing::warn!(
            key = %queue.settings.key,
            token = %hold.token,
            "the lease has ended, although cancelled or failed work still has its `Held`; \
             that work should check it, and drop it"
        );
    }
    if let (_, Some(ending)) = end_hold(&queue, &hold, None)
        && let Err(error) = ending.carry_out(store.clone()).await
    {
        super::call::log_unreceived(&error);
    }
}

/// Starts the releases of the lingering holds whose work has ended.
pub(super) fn release_at_exit(store: &Arc<Store>, queues: &Queues) {
    if store.lingering.is_empty() {
        return;
    }
    for queue in queues.all() {
        for hold in queue.handle(|machine, _| machine.holds()).iter().filter(|hold| hold.work.has_ended_at_exit()) {
            if let (_, Some(ending)) = end_hold(&queue, hold, None) {
                store.calls.in_background(ending.carry_out(store.clone()));
            }
            hold.work.stop_waiting();
        }
    }
}
