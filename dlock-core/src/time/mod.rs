//! Local time, timers, and the pauses between retries.

pub(crate) mod backoff;
pub(crate) mod clock;
pub(crate) mod millis;
pub(crate) mod moment;
pub(crate) mod once_a_minute;
pub(crate) mod timers;
