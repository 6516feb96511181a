//! Checks what the replies of a record store say about its clock.

use super::row::{LIMIT, Read, Row, TEXT, Write, read, store};
use crate::any_store::AnyVersion;
use crate::case::declare;
use crate::context::{CaseContext, NOTICED, OrFail, acquire_now, now, release, renew, sleep};
use crate::proxy::Direction;
use crate::unchecked::{blame, ignore};
use dlock_core::Moment;
use dlock_core::backend::record::{ClockReading, SwapOutcome};
use std::time::Duration;

declare! {
    record_store:
    clock_readings_span_their_requests [Can(RecordStore)];
    clock_readings_are_right [Can(RecordStore)];
    clock_readings_allow_for_slow_replies [Can(RecordStore), Can(Proxy)];
    all_replies_show_the_same_clock [Can(RecordStore)];
}

/// The clock reading of a reply, and the local times before and after its call.
struct Timed {
    source: String,
    start: Moment,
    reading: ClockReading,
    end: Moment,
}

/// Gets each kind of reply once, and returns the readings of those that have one. `stale` is an earlier version.
async fn readings(context: &CaseContext, row: &Row, stale: &AnyVersion) -> Vec<Timed> {
    let store = &row.store;
    let mut all = Vec::new();
    let mut add = |source: &str, start: Moment, reading: Option<ClockReading>| {
        all.extend(reading.map(|reading| Timed { source: source.to_owned(), start, reading, end: now() }));
    };
    for kind in Read::ALL {
        let start = now();
        let reading = kind.send(row).await.reading;
        let is_needed = matches!(kind, Read::One | Read::Many) && store.read_clock().is_none();
        assert!(reading.is_some() || !is_needed, "the record from {} has no clock reading", kind.name());
        add(kind.name(), start, reading);
    }
    let start = now();
    let missing = store.read(&context.key("missing"), now() + LIMIT).or_fail("read").await;
    add("a read of a missing record", start, missing.reading);
    // The conflicts come first, so that the record's last write is still as old as the caller has let it become.
    let writes = Write::all_of(store);
    let conflicts = writes.iter().map(|write| (*write, Some(stale))).chain([(Write::Swap, None)]);
    for (write, expected) in conflicts {
        let start = now();
        if let SwapOutcome::Conflict(Some(shown)) = write.send(store, &row.next_change(expected)).await {
            add(&format!("a conflict of {}", write.name()), start, shown.reading);
        }
    }
    for write in writes {
        let (_, version) = read(store, &row.key).await.expect("the record exists");
        let start = now();
        if let SwapOutcome::Written { reading, .. } = write.send(store, &row.next_change(Some(&version))).await {
            add(write.name(), start, reading);
        }
    }
    if let Some(inboxes) = store.inboxes() {
        let start = now();
        let reply = inboxes.post(&row.key, TEXT, now() + LIMIT).or_fail("post").await;
        add("post", start, reply.and_then(|reply| reply.reading));
    }
    all
}

async fn clock_readings_span_their_requests(context: CaseContext) {
    /// No reply of a server arrives this soon.
    const SHORTEST_ROUND_TRIP: Duration = Duration::from_micros(5);
    let mut row = Row::new(&context, "a").await;
    let stale = row.change().await;
    let has_server = row.store.read_clock().is_none() && !context.is_in_one_process();
    for Timed { source, start, reading, end } in readings(&context, &row, &stale).await {
        assert!(
            [start, reading.sent, reading.received, end].is_sorted(),
            "`sent` and `received` in the clock reading of {source} do not lie within the call, in that order"
        );
        let span = reading.received.since(reading.sent);
        if has_server && span < SHORTEST_ROUND_TRIP {
            let (field, when) = match reading.sent.since(start) > end.since(reading.received) {
                true => ("sent", "after the reply"),
                false => ("received", "before the request"),
            };
            blame(source.as_str());
            panic!(
                "ClockReading::{field} is taken {when}: {source} took {:.1?}, but its reading spans {span:.1?}",
                end.since(start)
            );
        }
    }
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
    let mut row = Row::new(&context, "a").await;
    let stale = row.change().await;
    let store = &row.store;
    let first = store.read(&row.key, now() + LIMIT).or_fail("read").await.reading.or_else(|| store.read_clock());
    let first = first.expect("neither a read nor the store itself shows the store's clock");
    // Let time pass, so that the check fails if a reply shows the time of the last write instead of the current time.
    sleep(first.granularity + store.clock_margin() + 2 * NOTICED).await;
    let all = readings(&context, &row, &stale).await;
    for Timed { source, reading, .. } in &all {
        let slack = first.granularity.max(reading.granularity) + store.clock_margin() + Duration::from_millis(20);
        let earliest = first.at + reading.sent.since(first.received);
        let latest = first.at + reading.received.since(first.sent);
        let error = earliest.since(reading.at).max(reading.at.since(latest));
        assert!(error <= slack, "the clock reading of {source} differs by {error:.1?} from that of an earlier read");
    }
    if all.is_empty() {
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
            "ClockReading::sent is too late: each reply took {delay:.1?}, and the client wrote an expiry time \
             {early:.1?} before its own deadline"
        );
    }
    proxy.heal().await;
    release(&lease).await;
}
