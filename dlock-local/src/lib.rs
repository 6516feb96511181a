//! Locks for processes on a single machine, stored in a SQLite file. No server is needed. If a process is killed, its locks are
//! released within 250 ms.
//!
//! The URL is `local:/path/to/locks.db`, or `local:relative.db`. The folder must exist. With `?sync=full`, each write waits until
//! the data is on disk. Without this parameter, the most recent changes may be lost in a power failure. This is harmless, because
//! a power failure ends all locks anyway.
//!
//! # When a lock is free again
//!
//! - A lease expires after its TTL, measured by a clock that keeps running while the machine is suspended.
//! - A lease ends early if the holder's process dies. To show that it is alive, each process keeps a file
//!   locked in the folder `<file>-alive`.
//! - A lease held by `dlock run` stays valid past its TTL while the command or any of its child processes is running. To release the lock
//!   earlier, use `dlock break`.
//! - Waiters poll at least every 10 ms. Waiters in the holder's own process are notified directly.
//!
//! # Who may share a file
//!
//! All processes must run on the same machine and open the same file. Network file systems are rejected.
//!
//! **Containers** can share a lock file with the host and with each other. Mount the whole folder, not only the file. A paused process in a
//! container with its own time namespace may keep its lock for up to one extra TTL.
//!
//! **Users** who share a lock file must trust each other, because any user who can read the file can block all its locks. So when
//! dlock creates a lock file, it gives read access only to users who also have write access. The umask determines which users
//! have write access. dlock does not change the permissions of an existing file.
//!
//! # Stopped processes and full disks
//!
//! If a process is paused in the middle of a write, no other process can acquire or renew any lock in that file. Holders then lose
//! their locks when their TTL expires. A debugger, `docker pause` or `kill -STOP` can cause this. It rarely happens, because a write
//! takes only a few microseconds.
//!
//! Resume the paused process or terminate it. On Linux, error messages usually name the paused process. If you pause processes
//! regularly, use a server such as Redis.
//!
//! If the disk is full, locks can still be renewed and released, and usually also acquired.
//!
//! This crate needs Linux, macOS or another Unix system.

mod config;
mod db_thread;
mod error;
#[cfg(any(target_os = "linux", target_os = "android"))]
mod filesystem;
mod liveness;
mod lock_owner;
mod schema;
mod store;

pub use config::driver;
pub use store::{LocalBackend, LocalStore};
