#![doc = include_str!("../README.md")]

mod bucket;
mod config;
mod connection;
mod diagnosis;
mod error;
mod login;
mod reply;
mod servers;
mod store;
mod stream_config;
mod subjects;

pub use config::{NATS_CAPABILITIES, driver};
pub use store::{NatsBackend, NatsStore, Revision};
