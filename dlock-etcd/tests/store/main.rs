//! The tests that need no program of their own. Each further program would have to be compiled and linked.
#![allow(clippy::unwrap_used)]

mod cluster;
mod fence;
mod hand_over;
mod history;
mod interop;
mod leftovers;
mod list;
mod refusals;
mod session;
mod support;
