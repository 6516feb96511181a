#![doc = include_str!("../README.md")]

mod config;
mod container;
mod credentials;
mod error;
mod item;
mod setup;
mod store;

pub use config::{COSMOS_CAPABILITIES, driver};
pub use dlock_http::AccessToken;
pub use setup::container_command;
pub use store::{CosmosBackend, CosmosStore};
