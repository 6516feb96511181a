//! When calls give up. `table` checks the cells of `docs/reference/outages.md`.

mod holders;
mod one_key;
mod rivals;
mod service;
mod table;
mod waiters;

use dlock_core::ErrorKind;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The kinds of errors with which a store refuses a request.
const REFUSALS: [ErrorKind; 4] =
    [ErrorKind::Unauthorized, ErrorKind::InvalidConfig, ErrorKind::Unsupported, ErrorKind::Corrupt];

const FOR_EVER: Duration = Duration::from_secs(1_000_000);

#[track_caller]
fn assert_seconds(time: Duration, seconds: RangeInclusive<f64>) {
    assert!(seconds.contains(&time.as_secs_f64()), "{time:?} is not within {seconds:?} seconds");
}
