// The example names `dlocks`, so `testing/manual` compiles it.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]

mod clients;
mod config;
mod containers;
mod counter;
mod error;
mod folders;
mod hand_over;
mod names;
mod notes;
mod probe;
mod refusal;
mod session;
mod store;
mod table;
#[cfg(feature = "tls-no-provider")]
mod tls;
mod watches;

pub use session::ZkSession;
pub use store::{ZkBackend, ZkStore, driver};
