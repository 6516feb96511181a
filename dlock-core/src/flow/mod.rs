//! Flow control: how many requests a client has in flight, which of them go together, and when it repeats or renews.
//!
//! | module | job |
//! |---|---|
//! | `limiter` | the client's concurrency limit, with a `queue` and a `window` for each class of requests |
//! | `retry`, `status` | whether a call tries again after an error |
//! | `throttling` | repeats a request that the store has throttled, and tells the limiter |
//! | `crowding` | the keys on which the client's writes are losing against those of others |
//! | `renewal` | when a lease or a session is renewed |
//! | `batcher`, `urgency` | sends requests together, and marks those of renewals |
//! | `outage_log` | keeps an outage to a few lines |

pub(crate) mod batcher;
pub(crate) mod crowding;
pub(crate) mod limiter;
pub(crate) mod outage_log;
mod queue;
pub(crate) mod renewal;
pub(crate) mod retry;
pub(crate) mod status;
pub(crate) mod throttling;
pub(crate) mod urgency;
mod window;
