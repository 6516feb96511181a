//! The tests that need no program of their own. Each further program would have to be compiled and linked.

mod faults;
mod fence;
mod posts;
mod refusals;
mod regions;
#[path = "../support/mod.rs"]
mod support;
mod table;
