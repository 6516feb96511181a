//! Compares the times at which two holders of one lock were valid.

use crate::*;
use dlock_core::Lock;
use futures_util::future::join_all;

/// No scheduled renewal happens during a test.
pub(crate) const LONG: Duration = Duration::from_secs(3_600);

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

/// Returns the longest overlap of ten locks, each of which has a holder with its own client. `contenders` are the
/// clients that take the locks after `lose_locks`.
pub(crate) async fn longest_overlap(
    url: &str,
    lose_locks: impl FnOnce(),
    contenders: impl Future<Output = Locks>,
) -> Duration {
    let keys: Vec<_> = (0..10).map(|number| format!("k{number}")).collect();
    let mut first = Vec::new();
    for key in &keys {
        first.push(Holder::acquire(connect(url).await.lock(key).ttl(LONG)).await);
    }
    blocking(lose_locks);
    let locks = contenders.await;
    let second = join_all(keys.iter().map(|key| Holder::acquire(locks.lock(key)))).await;
    let overlaps = join_all(first.into_iter().zip(&second).map(|(first, second)| first.overlap_with(second))).await;
    overlaps.into_iter().max().unwrap()
}
