// The example names `dlocks`, so `testing/manual` compiles it.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]

mod bucket;
mod config;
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
mod table;
mod tls;

pub use config::NATS_CAPABILITIES;
pub use store::{NatsBackend, NatsStore, Revision, driver};
