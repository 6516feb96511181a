//! Fencing tokens. A [`Gate`] rejects stale tokens in this process.

mod gate;

pub use gate::{FencingToken, Gate, StaleToken};
