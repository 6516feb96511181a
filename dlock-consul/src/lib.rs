#![doc = include_str!("../README.md")]

mod client;
mod config;
mod consul_lock;
mod error;
mod moving;
mod queues;
mod session;
mod store;
mod txn;
mod variables;

pub use config::driver;
pub use session::ConsulSession;
pub use store::{ConsulBackend, ConsulStore};
