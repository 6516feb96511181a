//! The tests that need no program of their own. Each further program would have to be compiled and linked.

mod racy_server;
mod refusals;
#[path = "../support/mod.rs"]
mod support;
