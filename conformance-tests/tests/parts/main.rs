//! The tests that need no program of their own. Each further program would have to be compiled and linked.

mod gaps;
mod live;
mod proxy;
mod relay;
mod short_ttls;
mod table;
