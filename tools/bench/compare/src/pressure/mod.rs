//! Measures how a client of dlock behaves under an overload, and in bursts.

mod bursts;
mod heap;
mod overload;
mod throttle;
mod warnings;

pub(crate) use bursts::bursts;
pub(crate) use overload::Overload;
