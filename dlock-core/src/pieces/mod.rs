//! What teams build on a lock. Each piece uses only the API and the backend contract, and so works on every store.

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
pub(crate) mod ticket;
