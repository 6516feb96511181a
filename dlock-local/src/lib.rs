// The example names `dlocks`, so `testing/manual` compiles it.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]

mod busy;
mod companions;
mod config;
mod connect;
mod database;
mod db_thread;
mod default_file;
mod doorbell;
mod error;
#[cfg(any(target_os = "linux", target_os = "android"))]
mod filesystem;
mod fork;
mod liveness;
mod lock_file;
mod lock_owner;
mod log;
mod looking;
mod notes;
mod parked;
mod rows;
mod schema;
mod shortage;
mod store;
mod urls;

pub use connect::driver;
pub use default_file::default_file;
pub use store::{LocalBackend, LocalStore};
