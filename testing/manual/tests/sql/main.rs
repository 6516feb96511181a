//! Runs the manual's own examples on real databases. `build.rs` copies them from the pages.
#![cfg(unix)]

mod fence;
mod migration;
mod named_locks;
mod partitions;
mod rollouts;
