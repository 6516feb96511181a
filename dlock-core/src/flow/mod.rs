//! Flow control: how many requests a client has in flight, which of them go together, and when it repeats one.

pub(crate) mod admission;
pub(crate) mod batcher;
mod line;
pub(crate) mod outage_log;
pub(crate) mod retry;
pub(crate) mod status;
pub(crate) mod urgency;
