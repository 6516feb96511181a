//! [`ReleaseBacklog`]: where the releases of a large burst wait, before they join the limiter's queue.
//!
//! Each request in that queue wakes about once a second, to see whether the store is silent. Ten times the releases
//! wait ten times as long, so those checks would cost a hundred times as much. The releases here have no timer, because
//! the older ones in the queue notice the silence for them.

use crate::locked;
use std::sync::{Arc, Mutex};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The most releases in the limiter's queue.
pub(super) const QUEUED: usize = 1_024;

pub(super) struct ReleaseBacklog(Mutex<Arc<Semaphore>>);

impl Default for ReleaseBacklog {
    fn default() -> Self {
        Self(Mutex::new(Arc::new(Semaphore::new(QUEUED))))
    }
}

impl ReleaseBacklog {
    /// Waits for room in the queue, or for a [`flush`](Self::flush). Keep the result until the release has its slot.
    pub(super) async fn pass(&self) -> Option<OwnedSemaphorePermit> {
        let room = locked(&self.0).clone();
        if let Ok(permit) = room.clone().try_acquire_owned() {
            return Some(permit);
        }
        // Boxed to keep the futures of all requests small.
        Box::pin(room.acquire_owned()).await.ok()
    }

    /// Lets all waiting releases into the queue, so that an outage delays none of them more than the first.
    pub(super) fn flush(&self) {
        let full = std::mem::replace(&mut *locked(&self.0), Arc::new(Semaphore::new(QUEUED)));
        full.close();
    }
}
