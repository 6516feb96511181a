#![doc = include_str!("../README.md")]

mod busy;
mod config;
mod db_thread;
mod doorbell;
mod error;
#[cfg(any(target_os = "linux", target_os = "android"))]
mod filesystem;
mod links;
mod liveness;
mod lock_owner;
mod parked;
mod rows;
mod schema;
mod store;

pub use config::driver;
pub use store::{LocalBackend, LocalStore};
