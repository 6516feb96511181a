// The example names `dlocks`, so `testing/manual` compiles it.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]

mod bucket;
mod config;
mod connect;
mod connection;
mod diagnosis;
mod error;
mod login;
mod messages;
mod notes;
mod reply;
mod servers;
mod store;
mod stream_config;
mod subjects;
mod tls;
mod urls;

pub use config::NATS_CAPABILITIES;
pub use connect::driver;
pub use store::{NatsBackend, NatsStore, Revision};
