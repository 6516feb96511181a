//! The tests that need no program of their own. Each further program would have to be compiled and linked.
#![allow(clippy::duplicate_mod, reason = "each file names the helpers that it uses")]

#[path = "faults.rs"]
mod faults;
#[path = "fence.rs"]
mod fence;
#[path = "refusals.rs"]
mod refusals;
#[path = "table.rs"]
mod table;
