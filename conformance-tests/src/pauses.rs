//! How the cases get past a *pause*: a time after a restart or a loss of data in which a store grants no lock.
//!
//! A pause may last for the TTL of the request, and most cases ask for five minutes. So during a pause, the suite asks
//! for [`PAUSED_TTL`] instead, and waits that long.

use crate::context::{CaseContext, Client, PATIENCE, answered, now, sleep, supported_ttl};
use dlock_core::backend::{Attempt, Request};
use dlock_core::{Result, Ttl};
use std::time::Duration;

/// The longest TTL of a case during a pause.
pub(crate) const PAUSED_TTL: Duration = Duration::from_secs(10);

/// Calls `try_acquire`, and again at the end of a pause. If that would take longer than `short_ttl`, this function
/// first lowers the request's TTL to that.
pub(crate) async fn try_after_pause(client: &Client, request: &Request, short_ttl: Duration) -> Result<Attempt> {
    let mut request = request.clone();
    loop {
        let attempt = answered("try_acquire", || client.try_acquire(&request)).await;
        let Some(end) = attempt.as_ref().err().and_then(|error| error.pause_end()) else { return attempt };
        let short_ttl = supported_ttl(client.capabilities().ttl, short_ttl);
        let left = end.since(now());
        if left > short_ttl && request.ttl().get() > short_ttl {
            request = request.with_ttl(Ttl::new(short_ttl)?);
        } else {
            sleep(left.max(Duration::from_millis(20))).await;
        }
    }
}

/// Whether the store refuses this request for a free lock because of a pause.
pub(crate) async fn is_paused(client: &Client, request: &Request) -> bool {
    let attempt = answered("try_acquire", || client.try_acquire(request)).await;
    if let Ok(Attempt::Acquired(lease)) = &attempt {
        let _ = lease.release(now() + PATIENCE).await;
    }
    attempt.is_err_and(|error| error.pause_end().is_some())
}

/// Waits until the store grants locks. Returns the longest TTL for the next case, if longer ones are still paused.
///
/// Any other failure is left to that case.
pub(crate) async fn wait_out_pause(context: &CaseContext) -> Option<Duration> {
    let client = context.client().await;
    let request = context.request("a");
    let mut granted = None;
    if let Ok(Attempt::Acquired(lease)) = try_after_pause(&client, &request, PAUSED_TTL).await {
        granted = Some(lease.ttl());
        let _ = lease.release(now() + PATIENCE).await;
    }
    let _ = client.close().await;
    granted.filter(|ttl| *ttl < request.ttl().get())
}
