// The example names `dlocks`, so `testing/manual` compiles it.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]

// Users filter logs by their targets, so some events name a target that differs from their module's path.

mod backend;
mod builder;
mod config;
mod connect;
mod connection;
mod credentials;
mod diagnosis;
mod early_renewals;
mod error;
pub mod fence;
mod lease;
mod listing;
mod notes;
mod protocol;
mod sweeper;
mod topology;
mod urls;

pub use backend::RedisBackend;
pub use builder::RedisBuilder;
pub use connect::{driver, driver_with};
pub use credentials::Credentials;
pub use listing::survey::Survey;
/// The `redis` crate, in the version that [`RedisBuilder::from_client`] accepts.
pub use redis;
