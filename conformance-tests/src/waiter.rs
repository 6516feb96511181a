//! [`Waiting`]: a waiter that runs while its case goes on.

use crate::context::{Client, PATIENCE, eventually, joined, now, repeat_time, sleep, within};
use crate::delay::failed;
use crate::step::Step;
use dlock_core::Moment;
use dlock_core::backend::{Attempt, Capabilities, Lease, Request};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// An `acquire` call that waits in the background.
#[derive(Debug)]
pub(crate) struct Waiting {
    call: JoinHandle<Granted>,
    /// Longer than [`PATIENCE`] if the store's shortest lease lasts long.
    patience: Duration,
}

/// A granted lease and the time at which the waiter received it.
#[derive(Debug)]
pub(crate) struct Granted {
    pub(crate) lease: Arc<dyn Lease>,
    pub(crate) at: Moment,
}

/// Waits for a lock in the background.
pub(crate) fn wait_for(client: &Client, request: &Request) -> Waiting {
    wait(client, request, now() + repeat_time(request))
}

/// Waits for a lock in the background, and retries failed calls the way dlock-core does.
pub(crate) fn wait_through_faults(client: &Client, request: &Request) -> Waiting {
    wait(client, request, Moment::MAX)
}

fn wait(client: &Client, request: &Request, repeat_until: Moment) -> Waiting {
    let client = client.clone();
    let request = request.clone();
    Waiting::start(client.capabilities(), async move {
        loop {
            match client.acquire(&request).await {
                Ok(Attempt::Acquired(lease)) => return Granted { lease, at: now() },
                Ok(Attempt::Held(info)) => {
                    let message = format!("acquire stopped waiting, although nobody cancelled the wait: {info:?}");
                    Step::KeepWaiting.wrong(message)
                }
                Err(error) if error.is_retryable() && now() < repeat_until => sleep(Duration::from_millis(20)).await,
                Err(error) => failed("a waiting acquire", &error),
            }
        }
    })
}

impl Waiting {
    fn start(capabilities: Capabilities, call: impl Future<Output = Granted> + Send + 'static) -> Self {
        Self { call: tokio::spawn(call), patience: PATIENCE.max(4 * capabilities.expires_within(capabilities.ttl.min)) }
    }

    /// Returns the granted lease, or fails the test case if it takes very long.
    pub(crate) async fn granted(self, what: &str) -> Granted {
        let limit = self.patience;
        self.granted_within(limit, what).await
    }

    pub(crate) async fn granted_within(self, limit: Duration, what: &str) -> Granted {
        joined(Step::Grant.run(within(limit, what, self.call)).await)
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.call.is_finished()
    }

    /// Waits until the store has confirmed the request's queue entry, or the call has returned.
    pub(crate) async fn queued(&self, request: &Request) {
        let what = format!("a waiter for {} joins the queue and calls Request::report_queued", request.key());
        Step::ReportWait.run(eventually(PATIENCE, &what, async || request.was_queued() || self.is_finished())).await;
    }

    pub(crate) async fn finished(&self) {
        while !self.is_finished() {
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// Stops polling the `acquire` call, as if its task had died.
    pub(crate) async fn abort(self) {
        self.call.abort();
        let _ = self.call.await;
    }
}
