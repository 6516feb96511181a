//! The tests that need no program of their own. Each further program would have to be compiled and linked.

#[path = "batch.rs"]
mod batch;
#[path = "failover.rs"]
mod failover;
#[path = "interop.rs"]
mod interop;
#[path = "leftovers.rs"]
mod leftovers;
#[path = "list.rs"]
mod list;
#[path = "notifications.rs"]
mod notifications;
#[path = "refusals.rs"]
mod refusals;
#[path = "same_as_record.rs"]
mod same_as_record;
#[path = "slow_line.rs"]
mod slow_line;
#[path = "tokens.rs"]
mod tokens;
