//! Fuzzes lock records. A record must survive an encode/decode round trip unchanged. Its numeric values must never
//! cause a panic.
#![no_main]

use dlock_core::__private::{AcquireKind, ExpiryTracker, time_to_next_read};
use dlock_core::backend::record::{ClockReading, Entry, Record, Snapshot, StoreTime};
use dlock_core::{HolderId, LockKey, Mode, Moment};
use libfuzzer_sys::fuzz_target;
use std::time::Duration;

fuzz_target!(|bytes: &[u8]| {
    let Ok(record) = Record::decode(bytes) else { return };
    let copy = Record::decode(record.encode().as_bytes()).expect("a written record can be read");
    assert_eq!(copy, record);
    assert_eq!(copy.encode(), record.encode());

    let key = LockKey::new("k").expect("a key");
    let now = Moment::from_nanos(1_000_000_000);
    let at = StoreTime(record.last_token);
    let reading = ClockReading { at, granularity: Duration::ZERO, unix_micros: at.0, sent: now, received: now };
    let snapshot = Snapshot::new(Some((1, record.clone())), Some(reading));
    let view = ExpiryTracker::new(Duration::ZERO).view(&key, &snapshot, now).expect("the time is known");
    let id = HolderId::from_store("me");
    let entry = Entry {
        id: id.clone(),
        mode: Mode::Shared,
        ttl_ms: u64::MAX,
        label: String::new(),
        since: 0,
        tokens: 1,
        origin: None,
    };
    let mut changed = record.clone();
    changed.acquire(entry, AcquireKind::Enqueue, &view);
    time_to_next_read(&changed, &id, &view);
    changed.renew(&id, &view);
    for (other, _) in record.entries() {
        changed.remove(&other.id, &view);
    }
    changed.remove(&id, &view);
    assert_eq!(Record::decode(changed.encode().as_bytes()).expect("a written record can be read"), changed);
});
