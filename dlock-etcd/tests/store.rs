//! The tests that need no program of their own. Each further program would have to be compiled and linked.
#![allow(clippy::duplicate_mod, reason = "each file names the helpers that it uses")]

#[path = "fence.rs"]
mod fence;
#[path = "hand_over.rs"]
mod hand_over;
#[path = "interop.rs"]
mod interop;
#[path = "leftovers.rs"]
mod leftovers;
#[path = "list.rs"]
mod list;
#[path = "refusals.rs"]
mod refusals;
#[path = "session.rs"]
mod session;
