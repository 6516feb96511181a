//! The local clock and the store's clock. Both clocks advance by one second per tick.

use dlock_core::Moment;
use dlock_core::backend::record::{ClockReading, StoreTime};
use std::time::Duration;

pub(crate) fn local_time(tick: u8) -> Moment {
    Moment::from_nanos((1_000 + u64::from(tick)) * 1_000_000_000)
}

pub(crate) fn store_time(tick: u8, offset_ms: i64) -> StoreTime {
    StoreTime((1_000_000 + u64::from(tick) * 1_000).saturating_add_signed(offset_ms) * 1_000)
}

pub(crate) fn reading(at: StoreTime, sent: Moment, received: Moment) -> ClockReading {
    ClockReading { at, granularity: Duration::from_micros(1), unix_micros: at.0, sent, received }
}
