// The example names `dlocks`, so `testing/manual` compiles it.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]

mod batches;
mod config;
mod connect;
mod connection;
mod diagnosis;
mod error;
pub mod fence;
mod login;
mod names;
mod notes;
mod requests;
mod session;
mod store;
mod urls;
mod watches;

pub use connect::driver;
pub use session::EtcdSession;
pub use store::{EtcdBackend, EtcdStore};
