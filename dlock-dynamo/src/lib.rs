// The example names `dlocks`, so `testing/manual` compiles it.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]

mod client;
mod config;
mod connect;
mod connections;
mod error;
pub mod fence;
mod inbox;
mod item;
mod notes;
mod purge;
mod region;
mod requester;
mod schema;
mod store;
mod table;
mod urls;

pub use config::DYNAMO_CAPABILITIES;
pub use connect::{driver, driver_with, driver_with_credentials};
pub use schema::{RIGHTS, table_command};
pub use store::{DynamoBackend, DynamoStore};
