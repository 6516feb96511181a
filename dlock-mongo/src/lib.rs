// The example names `dlocks`, so `testing/manual` compiles it.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]

mod batch;
mod client;
mod collection;
mod connect;
mod deployment;
mod diagnosis;
mod error;
mod index;
mod marks;
mod notes;
mod options;
mod settings;
mod sharding;
mod store;
mod urls;
mod watcher;

pub use connect::{driver, driver_with};
pub use settings::MONGO_CAPABILITIES;
pub use store::{MongoBackend, MongoStore};
