//! The tests that need no program of their own. Each further program would have to be compiled and linked.
#![allow(clippy::duplicate_mod, reason = "each file names the helpers that it uses")]

#[path = "credentials.rs"]
mod credentials;
#[path = "lost_writes.rs"]
mod lost_writes;
#[path = "notifications.rs"]
mod notifications;
#[path = "refusals.rs"]
mod refusals;
#[path = "routes.rs"]
mod routes;
