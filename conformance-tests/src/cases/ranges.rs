//! Cases for leases that have a range of fencing tokens (rule T2).

use crate::case::declare;
use crate::context::{CaseContext, acquire_now, now, release};
use std::time::{Duration, SystemTime};

declare! {
    ranges:
    next_lease_begins_after_the_range_at_any_speed [];
    tokens_do_not_run_ahead_of_the_clock [TokensSurviveLoss];
}

/// A range of 1,024 tokens lasts a millisecond on the store's clock, so only leases in quick succession can begin
/// inside it.
async fn next_lease_begins_after_the_range_at_any_speed(context: CaseContext) {
    let clients: [_; 2] = context.clients().await;
    let end = now() + Duration::from_millis(300);
    let mut last = 0;
    for round in (0..500).take_while(|round| *round < 4 || now() < end) {
        let lease = acquire_now(&clients[round / 2 % 2], &context.request("a").with_tokens(1024)).await;
        let first = lease.token().0;
        assert!(
            first > last,
            "a lease begins with the token {first}, but the range of the lease before ends with {last}"
        );
        last = lease.last_token().0;
        release(&lease).await;
    }
}

async fn tokens_do_not_run_ahead_of_the_clock(context: CaseContext) {
    let client = context.client().await;
    let mut first = None;
    let start = SystemTime::now();
    for _ in 0..3 {
        let lease = acquire_now(&client, &context.request("a").with_tokens(60_000_000)).await;
        let used = Duration::from_micros(lease.last_token().0 - *first.get_or_insert(lease.token().0));
        // A store that reports its time in whole seconds can be a few seconds off.
        let allowed = start.elapsed().unwrap_or_default() + Duration::from_secs(5);
        assert!(
            used <= allowed,
            "the tokens are {used:.0?} ahead of the clock, and would go back after a loss of data"
        );
        release(&lease).await;
    }
}
