#![doc = include_str!("../README.md")]

mod config;
mod counter;
mod election;
mod error;
mod names;
mod store;
#[cfg(feature = "tls")]
mod tls;

pub use config::driver;
pub use store::{ZkBackend, ZkSession, ZkStore};
