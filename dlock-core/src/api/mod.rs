//! The API for applications: a client, its locks, and the guard of a held lock.

pub(crate) mod acquire;
pub(crate) mod body;
pub(crate) mod crowded;
pub(crate) mod guard;
pub(crate) mod lock;
pub(crate) mod locks;
pub(crate) mod options;
pub(crate) mod purpose;
pub(crate) mod spans;
