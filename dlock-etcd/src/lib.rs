// The example names `dlocks`, so `testing/manual` compiles it.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]

mod batches;
mod config;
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
mod table;
mod watches;

pub use session::EtcdSession;
pub use store::{EtcdBackend, EtcdStore, driver};
