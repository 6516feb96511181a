//! The tests that need no program of their own. Each further program would have to be compiled and linked.
#![allow(clippy::duplicate_mod, reason = "each file names the helpers that it uses")]

#[path = "hand_over.rs"]
mod hand_over;
#[path = "interop.rs"]
mod interop;
#[path = "leftovers.rs"]
mod leftovers;
#[path = "permits.rs"]
mod permits;
#[path = "refusals.rs"]
mod refusals;
#[path = "session.rs"]
mod session;
#[path = "watches.rs"]
mod watches;
