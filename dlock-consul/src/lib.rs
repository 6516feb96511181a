// The example names `dlocks`, so `testing/manual` compiles it.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]

mod client;
mod config;
mod connect;
mod consul_lock;
mod error;
mod moving;
mod notes;
mod queues;
mod session;
mod store;
mod txn;
mod urls;
mod variables;

pub use connect::driver;
pub use session::ConsulSession;
pub use store::{ConsulBackend, ConsulStore};
