//! [`Releases`]: the recent releases of a client, which it repeats after a failover.
//!
//! A former primary accepts releases that its successor never receives. The lock would then stay held for the rest of
//! its TTL. Repeating a release is safe, because it names its holder, and no holder id is used twice (rules R1 and D8).

use dlock_core::backend::locked;
use dlock_core::{HolderId, LockKey, Moment};
use std::cmp::Reverse;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// The client remembers at most this many releases.
const MOST: usize = 2_048;

/// A holder or a waiter that the client has removed.
#[derive(Clone, Debug)]
pub(crate) struct Released {
    pub(crate) key: LockKey,
    pub(crate) id: HolderId,
    /// How long it existed. The longer, the more likely a replica has received it but not its removal.
    pub(crate) age: Duration,
    /// When it would have expired anyway.
    pub(crate) until: Moment,
}

#[derive(Default)]
pub(crate) struct Releases {
    recent: Mutex<Vec<Released>>,
    failovers: AtomicU64,
    /// The value of `failovers` when the last complete repetition began.
    repeated: AtomicU64,
    due: Notify,
}

impl Releases {
    /// Changes whenever the client notices a failover.
    pub(crate) fn failovers(&self) -> u64 {
        self.failovers.load(Ordering::SeqCst)
    }

    /// Call this once new calls go to the new primary.
    pub(crate) fn report_failover(&self) {
        self.failovers.fetch_add(1, Ordering::SeqCst);
        self.due.notify_one();
    }

    /// `failovers` is the value from before the release was sent.
    pub(crate) fn add(&self, released: Released, failovers: u64, now: Moment) {
        let mut recent = locked(&self.recent);
        if recent.len() == MOST {
            recent.select_nth_unstable_by_key(MOST / 2, |one| Reverse((one.until > now, one.age)));
            recent.truncate(MOST / 2);
        }
        recent.push(released);
        drop(recent);
        if failovers != self.failovers() {
            // The repetition may have begun without this release.
            self.report_failover();
        }
    }

    /// The releases whose leases may still exist on a new primary.
    pub(crate) fn recent(&self, now: Moment) -> Vec<Released> {
        let mut recent = locked(&self.recent);
        recent.retain(|one| one.until > now);
        recent.clone()
    }

    pub(crate) fn is_due(&self) -> bool {
        self.repeated.load(Ordering::SeqCst) < self.failovers()
    }

    pub(crate) async fn due(&self) {
        while !self.is_due() {
            self.due.notified().await;
        }
    }

    pub(crate) fn mark_repeated(&self, failovers: u64) {
        self.repeated.fetch_max(failovers, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_short_holds_do_not_push_out_a_long_one() {
        let releases = Releases::default();
        let key = LockKey::new("k").unwrap();
        let released = |age| Released { key: key.clone(), id: HolderId::random(), age, until: Moment::MAX };
        let long = released(Duration::from_secs(1));
        releases.add(long.clone(), 0, Moment::MIN);
        (0..3 * MOST).for_each(|_| releases.add(released(Duration::from_millis(1)), 0, Moment::MIN));
        let recent = releases.recent(Moment::MIN);
        assert!(recent.len() <= MOST && recent.iter().any(|one| one.id == long.id));
    }
}
