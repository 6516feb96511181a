// The example names `dlocks`, so `testing/manual` compiles it.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]

mod config;
mod connect;
mod container;
mod credentials;
mod error;
mod item;
mod notes;
mod purge;
mod schema;
mod setup;
mod store;
mod urls;

pub use config::COSMOS_CAPABILITIES;
pub use connect::{driver, driver_with};
pub use dlock_http::AccessToken;
pub use schema::container_command;
pub use store::{CosmosBackend, CosmosStore};
