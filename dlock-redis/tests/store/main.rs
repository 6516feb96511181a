//! The tests that need no program of their own. Each further program would have to be compiled and linked.

mod batch;
mod failover;
mod interop;
mod leftovers;
mod list;
mod notifications;
mod refusals;
mod same_as_record;
mod slow_line;
mod tokens;
