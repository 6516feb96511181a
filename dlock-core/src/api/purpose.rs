//! What the work of a job or of a leader learns from its [`Held`].

use crate::Held;
use crate::client::claim::Stop;
use crate::time::millis::{Millis, time_at};
use crate::types::mutex::locked;
use std::time::SystemTime;
use tokio_util::sync::CancellationToken;

impl Held {
    /// The scheduled time for which a [`Job`](crate::Job) runs, which is the beginning of its period. It stays the same
    /// if the run is late or repeated. `None` unless this is the lock of a job with a period.
    pub fn scheduled_at(&self) -> Option<SystemTime> {
        locked(&self.0.purpose).scheduled_at.map(time_at)
    }

    /// Whether this leader's work should finish its batch and return: see
    /// [`Candidate::resign_within`](crate::Candidate::resign_within). The lock is still held meanwhile. Always
    /// `false` for other locks. Once the work has failed, it is also `true` for the handles that the work has left.
    ///
    /// This does not report a lost lock. A loop in a separate thread or task is not dropped with the work, so it must
    /// also call [`check`](Self::check).
    pub fn is_resigning(&self) -> bool {
        locked(&self.0.purpose).resigning.as_ref().is_some_and(CancellationToken::is_cancelled)
    }

    /// Waits until [`is_resigning`](Self::is_resigning) is `true`.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub fn resigning(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        locked(&self.0.purpose).resigning.clone().unwrap_or_default().cancelled_owned()
    }

    /// Whether the work of a spawned job should save its progress and return: see
    /// [`SpawnedJob::stop`](crate::SpawnedJob::stop). The lock is still held meanwhile. For a leader, this is
    /// [`is_resigning`](Self::is_resigning). Always `false` for other locks.
    ///
    /// Once a job's work has got `true`, its run counts as interrupted, even if it returns `Ok`. So ask before each
    /// step, and not after the last one.
    ///
    /// This does not report a lost lock. A loop in a separate thread or task is not dropped with the work, so it must
    /// also call [`check`](Self::check).
    pub fn is_stopping(&self) -> bool {
        let stop = self.stop();
        let is_requested = stop.requested.is_cancelled();
        if is_requested {
            stop.seen.cancel();
        }
        is_requested
    }

    /// Waits until [`is_stopping`](Self::is_stopping) is `true`. Once this future has completed, a job's run counts as
    /// interrupted.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub fn stopping(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        let stop = self.stop();
        async move {
            stop.requested.cancelled().await;
            stop.seen.cancel();
        }
    }

    fn stop(&self) -> Stop {
        let purpose = locked(&self.0.purpose);
        let of_leader = || Stop { requested: purpose.resigning.clone().unwrap_or_default(), ..Stop::default() };
        purpose.stopping.clone().unwrap_or_else(of_leader)
    }

    pub(crate) fn set_stopping(&self, requested: CancellationToken) {
        locked(&self.0.purpose).stopping = Some(Stop { requested, ..Stop::default() });
    }

    /// Call this when the work has failed. A task of that work may keep its handle, and so the lock, only to wait for
    /// the request to stop.
    pub(crate) fn stop_loose_work(&self) {
        if self.0.hold.work.has_loans() {
            self.stop().requested.cancel();
        }
    }

    pub(crate) fn has_seen_stop(&self) -> bool {
        self.stop().seen.is_cancelled()
    }

    pub(crate) fn set_scheduled_at(&self, time: Option<Millis>) {
        locked(&self.0.purpose).scheduled_at = time;
    }

    pub(crate) fn set_resigning(&self, token: CancellationToken) {
        locked(&self.0.purpose).resigning = Some(token);
    }
}

/// Like [`Held::is_stopping`], for code that is not the work's own. It does not make the run an interruption.
pub fn is_asked_to_stop(held: &Held) -> bool {
    held.stop().requested.is_cancelled()
}
