//! The tests that need no program of their own. Each further program would have to be compiled and linked.
#![allow(clippy::unwrap_used)]

mod busy_lock;
mod connections;
mod ensemble;
mod hand_over;
mod inspect;
mod interop;
mod keep_alives;
mod leftovers;
mod many_ids;
mod new_keys;
mod permits;
mod refusals;
mod session;
#[path = "../support/mod.rs"]
mod support;
mod users;
mod watches;
