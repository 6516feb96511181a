//! Checks what the replies of a record store say about its clock.

use super::row::{LIMIT, Row, store};
use crate::case::declare;
use crate::context::{CaseContext, NOTICED, OrFail, acquire_now, now, release, renew, sleep};
use crate::proxy::Direction;
use crate::unchecked::ignore;
use dlock_core::backend::record::{ClockReading, SwapOutcome};
use futures_util::TryStreamExt;
use std::time::Duration;

declare! {
    record_store:
    clock_readings_are_right [Can(RecordStore)];
    all_replies_show_the_same_clock [Can(RecordStore)];
    clock_readings_allow_for_slow_replies Slow [Can(RecordStore), Can(Proxy)];
}

async fn clock_readings_are_right(context: CaseContext) {
    let row = Row::new(&context, "a").await;
    let reading = async || -> Option<ClockReading> {
        let sent = now();
        let read =
            row.store.read(&row.key, now() + LIMIT).or_fail("read").await.reading.or_else(|| row.store.read_clock())?;
        let times = [sent, read.sent, read.received, now()];
        let order = "the start of the call, `ClockReading::sent`, `ClockReading::received`, the end of the call";
        assert!(times.is_sorted(), "these local times must not decrease: {order}; they are {times:?}");
        Some(read)
    };
    let first = reading().await.expect("neither a read nor the store itself shows the store's clock");
    let slack = first.granularity + row.store.clock_margin() + Duration::from_millis(20);
    sleep(Duration::from_millis(1_500).max(slack + 2 * NOTICED)).await;
    let second = reading().await.expect("the store's clock");
    let shown = second.at.since(first.at);
    let least = second.sent.since(first.received);
    let most = second.received.since(first.sent);
    assert!(
        shown + slack >= least && shown <= most + slack,
        "between two readings, the store's clock went on by {shown:.1?}, and the local clock by {least:.1?} to \
         {most:.1?}"
    );
    let years = Duration::from_micros(second.unix_micros).as_secs() / (365 * 24 * 3600);
    assert!(
        (50..200).contains(&years),
        "unix_micros must count microseconds since 1970, but it is {}",
        second.unix_micros
    );
}

/// Checks that the replies to writes, conflicts and scans show the same clock as the reply to a read.
async fn all_replies_show_the_same_clock(context: CaseContext) {
    let row = Row::new(&context, "a").await;
    let store = &row.store;
    let first = store.read(&row.key, now() + LIMIT).or_fail("read").await.reading.or_else(|| store.read_clock());
    let first = first.expect("neither a read nor the store itself shows the store's clock");
    // Let time pass, so that the check fails if a reply shows the time of the last write instead of the current time.
    sleep(first.granularity + store.clock_margin() + 2 * NOTICED).await;
    let mut compared = 0;
    for call in ["a conflict", "a scan", "a read of a missing record", "a write"] {
        let expected = (call == "a write").then_some(&row.version);
        let start = now();
        let reading = match call {
            "a write" | "a conflict" => match store.swap(&row.next_change(expected)).or_fail("swap").await {
                SwapOutcome::Written { reading, .. } => reading,
                SwapOutcome::Conflict(shown) => shown.and_then(|shown| shown.reading),
                SwapOutcome::Throttled(_) => None,
            },
            "a scan" => store.scan(context.prefix()).try_next().or_fail("scan").await.and_then(|(_, row)| row.reading),
            _ => store.read(&context.key("missing"), now() + LIMIT).or_fail("read").await.reading,
        };
        let Some(reading) = reading else { continue };
        assert!(
            [start, reading.sent, reading.received, now()].is_sorted(),
            "`sent` and `received` in the clock reading of {call} do not lie within the call: {reading:?}"
        );
        let slack = first.granularity.max(reading.granularity) + store.clock_margin() + Duration::from_millis(20);
        let earliest = first.at + reading.sent.since(first.received);
        let latest = first.at + reading.received.since(first.sent);
        let error = earliest.since(reading.at).max(reading.at.since(latest));
        assert!(error <= slack, "the clock reading of {call} differs by {error:.1?} from that of an earlier read");
        compared += 1;
    }
    if compared == 0 {
        ignore("no reply shows the store's clock");
    }
}

/// The proxy delays every reply to a client. If the client's clock readings omit this delay, the client underestimates
/// the store's time, and writes an expiry time that is too early.
async fn clock_readings_allow_for_slow_replies(context: CaseContext) {
    let store = store(&context).await;
    let key = context.key("a");
    let read = async || {
        let found = store.read(&key, now() + LIMIT).or_fail("read").await;
        (found.reading.or_else(|| store.read_clock()), found.record)
    };
    let granularity = read().await.0.map_or(Duration::ZERO, |reading| reading.granularity);
    let slack = granularity + store.clock_margin() + Duration::from_millis(20);
    // The delay must be longer than the slack. With a coarse clock, the case would take too long.
    if slack > 2 * NOTICED {
        return ignore("the store's clock is too coarse");
    }
    let proxy = context.proxy().await;
    let slow = context.client_through(&proxy).await;
    let delay = slack + NOTICED;
    proxy.delay(Direction::Down, delay);
    // Use a short TTL. The holder's deadline has a safety margin of 1% of the TTL (rule V1), and a large margin would
    // hide the error.
    let lease = acquire_now(&slow, &context.request_for("a", context.ttl(10_000))).await;
    for is_renewed in [false, true] {
        if is_renewed {
            renew(&lease).or_fail("a renewal").await;
        }
        let (Some(reading), record) = read().await else {
            panic!("neither a read nor the store itself shows the store's clock")
        };
        let holder = record.holder(&lease.holder()).expect("a lock is held, but its record lacks the holder");
        let early = lease.deadline().at().since(reading.received).saturating_sub(holder.expires.since(reading.at));
        assert!(
            early <= slack,
            "each reply took {delay:.1?}, and the client wrote an expiry time {early:.1?} before its own deadline"
        );
    }
    proxy.heal().await;
    release(&lease).await;
}
