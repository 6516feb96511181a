//! Measures a call on a manual clock, so that the speed of the machine does not matter.

use crate::support::{SECOND, poll_once};
use dlock_core::Clock;
use std::pin::pin;
use std::time::Duration;

/// Returns the output of `future`, and how far the clock has advanced until then. The clock advances by a millisecond
/// each time that this thread has run its other tasks.
pub(crate) async fn timed<F: Future>(clock: &Clock, future: F) -> (F::Output, Duration) {
    let start = clock.now();
    let mut future = pin!(future);
    loop {
        let took = clock.now().since(start);
        if let Some(output) = poll_once(&mut future).await {
            return (output, took);
        }
        assert!(took < 60 * SECOND, "the call has not ended within a minute");
        clock.advance(SECOND / 1_000);
        tokio::task::yield_now().await;
    }
}
