//! Locks for programs without an async runtime.
//!
//! A blocking client runs on a thread of its own, which renews its locks whatever the program's threads do.
//!
//! ```
//! let locks = dlocks::blocking::connect("memory:")?;
//! locks.lock("invoices/42").run(|held| println!("adding a line, with the fencing token {}", held.token()))?;
//! # Ok::<(), dlocks::Error>(())
//! ```

use crate::{Config, Result};
pub use dlock_core::blocking::{
    AllGuard, AllLocks, AnyLock, Changes, Election, Job, JobGuard, Leadership, Lock, LockGuard, Locks, Scope,
    ScopedGuard, SpawnedJob,
};

/// Connects to the store that a URL names.
///
/// # Errors
/// The same errors as [`connect`](crate::connect).
pub fn connect(url: &str) -> Result<Locks> {
    connect_with(&Config::new(crate::registry().parse(url)?))
}

/// Connects with the settings of a configuration.
///
/// # Errors
/// The same errors as [`connect`](crate::connect).
pub fn connect_with(config: &Config) -> Result<Locks> {
    Locks::connect_with(&crate::registry(), config)
}
