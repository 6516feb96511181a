//! The cases of the group `purge` for [`Purge::scan_unused`](dlock_core::backend::record::Purge::scan_unused).

use super::purging::{Purging, idle};
use crate::case::declare;
use crate::context::{CaseContext, NOTICED, OrFail, PATIENCE, acquire_now, now, release, sleep};
use crate::unchecked::stop;
use dlock_core::LockKey;
use dlock_core::backend::record::{ClockReading, Record};
use futures_util::{StreamExt, stream};
use std::time::Duration;

declare! {
    purge:
    scan_returns_unused_records_with_a_clock_reading [Records];
    scan_leaves_out_records_that_are_too_new [Records];
    scan_takes_its_time_in_the_right_unit [Records];
    every_write_counts_as_a_use [Records];
    scan_takes_its_prefix_literally [Records];
    scan_leaves_out_corrupt_records [Records, Can(Garbage)] => Call;
    scan_is_complete_while_its_records_are_deleted Alone Slow [Records];
}

/// A store may keep the time of a write in whole seconds.
const ROUNDING: Duration = Duration::from_secs(1);

async fn scan_returns_unused_records_with_a_clock_reading(context: CaseContext) {
    let purging = Purging::connect(&context).await;
    let client = context.client().await;
    let keys = ["idle", "held"].map(|part| context.key(part));
    purging.write(&keys[0], &idle()).await;
    // Nobody renews this lease, as after a crash.
    let lease = acquire_now(&client, &context.request("held")).await;
    let clock = async || purging.read(&keys[0]).await.reading.or_else(|| purging.store.read_clock());
    let before = clock().await;
    let found = purging.scan_until(context.prefix(), Duration::ZERO, &keys).await;
    let after = clock().await;
    assert_eq!(found.len(), keys.len(), "Purge::scan_unused returned other keys too: {:?}", found.keys());
    for (key, snapshot) in found {
        let stored = purging.read(&key).await.record;
        assert_eq!(snapshot.record, stored, "Purge::scan_unused returned another record (left) of {key}");
        let Some(reading) = snapshot.reading else {
            panic!("Purge::scan_unused returned {key} without a clock reading, so no purge would ever delete it")
        };
        let Some((before, after)) = before.zip(after) else { continue };
        let slack = purging.store.clock_margin() + reading.granularity + after.granularity + ROUNDING;
        let slack = u64::try_from(slack.as_micros()).unwrap_or(u64::MAX);
        let is_between = |time: fn(&ClockReading) -> u64| {
            (time(&before).saturating_sub(slack)..=time(&after).saturating_add(slack)).contains(&time(&reading))
        };
        assert!(
            is_between(|reading| reading.at.0) && is_between(|reading| reading.unix_micros),
            "Purge::scan_unused shows the time {reading:?}, between reads that show {before:?} and {after:?}"
        );
    }
    release(&lease).await;
}

async fn scan_leaves_out_records_that_are_too_new(context: CaseContext) {
    let purging = Purging::connect(&context).await;
    let key = context.key("a");
    purging.write(&key, &idle()).await;
    purging.scanned(&key).await;
    let hour = Duration::from_secs(3_600);
    // In 32 bits, the second and the third time wrap around to zero. The last one begins before 1970.
    for unused_for in [hour, Duration::from_micros(1 << 32), Duration::from_millis(1 << 32), hour * 24 * 365 * 100] {
        let found = purging.scan(context.prefix(), unused_for).await;
        assert!(found.is_empty(), "{key} is new, but Purge::scan_unused returned it as unused for {unused_for:?}");
    }
}

async fn scan_takes_its_time_in_the_right_unit(context: CaseContext) {
    /// In any smaller unit, this time has passed after [`ROUNDING`].
    const UNUSED_FOR: Duration = Duration::from_secs(100);
    let purging = Purging::connect(&context).await;
    let key = context.key("a");
    let began = now();
    purging.write(&key, &idle()).await;
    purging.scanned(&key).await;
    sleep(ROUNDING + 2 * NOTICED).await;
    let found = purging.scan(context.prefix(), UNUSED_FOR).await;
    let age = now().since(began);
    if age + ROUNDING + purging.store.clock_margin() >= UNUSED_FOR {
        stop("the unit of Purge::scan_unused, because the calls or RecordStore::clock_margin took over 99 s");
    }
    assert!(
        found.is_empty(),
        "Purge::scan_unused takes its time in the wrong unit: {key} is {age:.1?} old, but was returned as unused for \
         {UNUSED_FOR:?}"
    );
}

/// A call that writes a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Write {
    Swap,
    /// A withdrawal writes the same record again.
    SwapOfTheSameRecord,
    SwapMany,
}

async fn every_write_counts_as_a_use(context: CaseContext) {
    let purging = Purging::connect(&context).await;
    let client = context.client().await;
    let lease = acquire_now(&client, &context.request("model")).await;
    let held = purging.read(&context.key("model")).await.record;
    release(&lease).await;
    // A store may pass a batch of one change on to `swap`.
    let writes = [Write::Swap, Write::SwapOfTheSameRecord, Write::SwapMany, Write::SwapMany];
    let keys: Vec<_> = (0..writes.len()).map(|number| context.key(&format!("w{number}"))).collect();
    let prefix = context.name("w");
    let first = |write| if write == Write::SwapOfTheSameRecord { idle() } else { held.clone() };
    let mut unused_for = 2 * ROUNDING;
    while unused_for < PATIENCE {
        for (key, write) in keys.iter().zip(&writes) {
            purging.write(key, &first(*write)).await;
        }
        let old = purging.scan_until(&prefix, unused_for, &keys).await;
        let began = now();
        write_again(&purging, writes.iter().copied().zip(&keys).collect()).await;
        let found = purging.scan(&prefix, unused_for).await;
        let took = now().since(began);
        let is_listed = |key| found.get(key).is_some_and(|snapshot| snapshot.version != old[key].version);
        let Some((key, write)) = keys.iter().zip(&writes).find(|(key, _)| is_listed(*key)) else { return };
        assert!(
            took + ROUNDING + purging.store.clock_margin() >= unused_for,
            "{key} was written ({write:?}) at most {took:?} ago, but Purge::scan_unused returned it as unused for \
             {unused_for:?}"
        );
        // The calls took so long that the record may really be that old.
        unused_for *= 2;
    }
    stop("Purge::scan_unused after a write, because the calls or RecordStore::clock_margin took over 15 s");
}

async fn write_again(purging: &Purging, writes: Vec<(Write, &LockKey)>) {
    let mut batch = Vec::new();
    for (write, key) in writes {
        let record = purging.read(key).await.record;
        let next = Record { last_token: record.last_token + 1, ..record.clone() };
        match write {
            Write::Swap => drop(purging.write(key, &next).await),
            Write::SwapOfTheSameRecord => drop(purging.write(key, &record).await),
            Write::SwapMany => batch.push(purging.change(key, &next).await),
        }
    }
    for changes in batch.chunks(purging.store.max_batch_size().max(1)) {
        purging.store.swap_many(changes).or_fail("swap_many").await;
    }
}

async fn scan_takes_its_prefix_literally(context: CaseContext) {
    let purging = Purging::connect(&context).await;
    let long = "x".repeat(LockKey::MAX_BYTES - context.prefix().len());
    let parts = ["shop/a", "shop/ä +🔒", "shop/b/c", "shopping", "Shop/a", "a_1", "a%1", "a*1", "a.1", "ab1", &long];
    let keys = parts.map(|part| context.key(part));
    for key in &keys {
        purging.write(key, &idle()).await;
    }
    purging.scan_until(context.prefix(), Duration::ZERO, &keys).await;
    // Without a prefix in its URL, a client purges with an empty one.
    purging.scan_until(&context.harness.key_prefix(), Duration::ZERO, &keys).await;
    for prefix in ["shop/", "shop", "a_", "a%", "a*", "a.", "c"].map(|part| context.name(part)) {
        let expected: Vec<_> = keys.iter().filter(|key| key.as_str().starts_with(&prefix)).cloned().collect();
        let found = purging.scan_until(&prefix, Duration::ZERO, &expected).await;
        let other = found.keys().find(|key| !expected.contains(key));
        assert!(other.is_none(), "Purge::scan_unused of {prefix:?} returned {other:?}");
    }
}

async fn scan_leaves_out_corrupt_records(context: CaseContext) {
    let purging = Purging::connect(&context).await;
    let corrupt = context.key("b");
    context.harness.put_garbage(&corrupt).await.expect("the harness writes garbage");
    let keys = ["a", "c"].map(|part| context.key(part));
    for key in &keys {
        purging.write(key, &idle()).await;
    }
    let found = purging.scan_until(context.prefix(), Duration::ZERO, &keys).await;
    assert!(!found.contains_key(&corrupt), "Purge::scan_unused returned data that is not a record");
}

/// A purge deletes each record as soon as the scan returns it.
async fn scan_is_complete_while_its_records_are_deleted(context: CaseContext) {
    /// More than a page of most stores.
    const COUNT: usize = 520;
    let purging = Purging::connect(&context).await;
    let probe = context.key("probe");
    purging.remove(&probe, &purging.write(&probe, &idle()).await).await;
    let keys = (0..COUNT).map(|number| context.key(&format!("n{number:03}")));
    let write = async |key: LockKey| drop(purging.write(&key, &idle()).await);
    stream::iter(keys).for_each_concurrent(8, write).await;
    // Once this later record has been unused for a while, all others are unused too.
    purging.write(&probe, &idle()).await;
    purging.scan_until(probe.as_str(), 2 * ROUNDING, std::slice::from_ref(&probe)).await;
    let mut scan = purging.store.scan_unused(&context.name("n"), Duration::ZERO);
    let mut deleted = 0;
    while let Some(found) = scan.next().await {
        let (key, snapshot) = std::future::ready(found).or_fail("Purge::scan_unused").await;
        let Some(version) = snapshot.version else { continue };
        deleted += usize::from(purging.delete(&key, &version).await);
    }
    assert_eq!(deleted, COUNT, "one pass of Purge::scan_unused and Purge::delete removed too few (left) records");
}
