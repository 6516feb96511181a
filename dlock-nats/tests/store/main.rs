//! The tests that need no program of their own. Each further program would have to be compiled and linked.
#![allow(clippy::unwrap_used)]

#[path = "../common/mod.rs"]
mod common;
mod credentials;
mod lost_writes;
mod notifications;
mod refusals;
mod routes;
