//! What the work of a job or of a leader learns from its [`Held`].

use crate::Held;
use crate::types::ledger::{Millis, time_at};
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
    /// `false` for other locks.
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

    /// Whether the work of a spawned job should save its progress and return an error: see
    /// [`SpawnedJob::stop`](crate::SpawnedJob::stop). The lock is still held meanwhile. For a leader, this is
    /// [`is_resigning`](Self::is_resigning). Always `false` for other locks.
    ///
    /// This does not report a lost lock. A loop in a separate thread or task is not dropped with the work, so it must
    /// also call [`check`](Self::check).
    pub fn is_stopping(&self) -> bool {
        self.stop_token().is_cancelled()
    }

    /// Waits until [`is_stopping`](Self::is_stopping) is `true`.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub fn stopping(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        self.stop_token().cancelled_owned()
    }

    fn stop_token(&self) -> CancellationToken {
        let purpose = locked(&self.0.purpose);
        purpose.stopping.as_ref().or(purpose.resigning.as_ref()).cloned().unwrap_or_default()
    }

    pub(crate) fn set_stopping(&self, token: CancellationToken) {
        locked(&self.0.purpose).stopping = Some(token);
    }

    pub(crate) fn set_scheduled_at(&self, time: Option<Millis>) {
        locked(&self.0.purpose).scheduled_at = time;
    }

    pub(crate) fn set_resigning(&self, token: CancellationToken) {
        locked(&self.0.purpose).resigning = Some(token);
    }
}
