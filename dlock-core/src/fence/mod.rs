//! Fencing tokens. A [`Gate`] rejects stale tokens in this process, and a [`SqlFence`] in a database.

mod gate;
mod sql;

pub use gate::{FencingToken, Gate, StaleToken};
pub use sql::{Admission, SqlFence};
