#![doc = include_str!("../README.md")]

mod config;
mod connection;
mod diagnosis;
mod error;
mod login;
mod names;
mod session;
mod store;
mod watches;

pub use config::driver;
pub use session::EtcdSession;
pub use store::{EtcdBackend, EtcdStore};
