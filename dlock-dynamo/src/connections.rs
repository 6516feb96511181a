//! [`Connections`]: limits the requests in flight. Each needs a socket, and the SDK's pool has no limit of its own.

use dlock_core::__private::is_urgent;
use dlock_core::{Clock, Moment};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The SDK opens some more sockets than it has requests in flight. With these numbers, it stays below 256.
const FOR_RENEWALS: usize = 64;
const FOR_OTHERS: usize = 96;

#[derive(Debug)]
pub(crate) struct Connections {
    renewals: Semaphore,
    others: Semaphore,
}

impl Connections {
    pub(crate) fn new() -> Self {
        Self { renewals: Semaphore::new(FOR_RENEWALS), others: Semaphore::new(FOR_OTHERS) }
    }

    /// Keep the result during the request. After a quarter of its time, a request goes ahead anyway, because the others
    /// may hang.
    pub(crate) async fn wait(&self, clock: &Clock, answer_by: Moment) -> Option<SemaphorePermit<'_>> {
        let permits = if is_urgent() { &self.renewals } else { &self.others };
        let now = clock.now();
        clock.timeout_at(now + answer_by.since(now) / 4, permits.acquire()).await?.ok()
    }
}
