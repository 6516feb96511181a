//! What teams build on a lock: elections, shards, all or any of several locks, scopes and tickets.
//!
//! No pattern has code for a particular store. Most of their work goes through the public API, but they also use the
//! client's internals, such as its watchdog, its calls that outlive their caller, and its requests for parked locks.

pub(crate) mod all;
pub(crate) mod all_guard;
mod announcement;
pub(crate) mod any;
pub(crate) mod background;
pub(crate) mod candidate;
pub(crate) mod deadlock;
pub(crate) mod election;
pub(crate) mod into_lock;
pub(crate) mod scope;
mod scope_wait;
pub(crate) mod shards;
pub(crate) mod ticket;
