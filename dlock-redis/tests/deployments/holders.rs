//! Compares the times at which two holders of one lock were valid.

use crate::*;
use dlock_core::Lock;

/// A holder that checks its lock all the time.
pub(crate) struct Holder {
    pub(crate) guard: LockGuard,
    granted: Instant,
    /// Ends when the lock is lost or released, with the last time at which it was valid.
    last_valid: JoinHandle<Instant>,
}

impl Holder {
    pub(crate) async fn acquire(lock: Lock) -> Self {
        let guard = lock.wait_at_most(PATIENCE).acquire().await.unwrap();
        let granted = Instant::now();
        let held = guard.held();
        let last_valid = tokio::spawn(async move {
            let mut last = granted;
            loop {
                let now = Instant::now();
                if !held.is_valid() {
                    return last;
                }
                last = now;
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        Self { guard, granted, last_valid }
    }

    /// For how long this holder was still valid after `next` had got the lock.
    pub(crate) async fn overlap_with(self, next: &Self) -> Duration {
        // A holder that is still valid gets the time for some more checks.
        let _ = tokio::time::timeout(Duration::from_millis(100), self.guard.lost()).await;
        let was_valid_at = self.guard.is_valid().then(Instant::now);
        drop(self.guard);
        was_valid_at.unwrap_or(self.last_valid.await.unwrap()).saturating_duration_since(next.granted)
    }
}
