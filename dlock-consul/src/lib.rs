// The example names `dlocks`, so `testing/manual` compiles it.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]

mod client;
mod config;
mod consul_lock;
mod error;
mod moving;
mod notes;
mod queues;
mod session;
mod store;
mod table;
mod txn;
mod variables;

pub use session::ConsulSession;
pub use store::{ConsulBackend, ConsulStore, driver};
