// The example names `dlocks`, so `testing/manual` compiles it.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]

mod address;
mod backend;
mod batcher;
mod builder;
mod call;
mod catalog;
mod cluster;
mod config;
mod connection;
mod context;
mod credentials;
mod diagnosis;
mod dialer;
mod error;
pub mod fence;
mod heartbeat;
mod keys;
mod lease;
mod link;
mod list;
mod node;
mod notes;
mod outbox;
mod releases;
mod reply;
mod scan;
mod sentinel;
mod server_info;
mod slot_map;
mod snapshot;
mod socket;
mod subscription;
mod survey;
mod table;
mod tls;
mod unsent;

pub use backend::RedisBackend;
pub use builder::{RedisBuilder, driver, driver_with};
pub use credentials::Credentials;
/// The `redis` crate, in the version that [`RedisBuilder::from_client`] accepts.
pub use redis;
pub use survey::Survey;
