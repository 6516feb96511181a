// The example names `dlocks`, so `testing/manual` compiles it.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]

mod bucket;
mod config;
mod connect;
mod connector;
mod credentials;
mod deleter;
mod error;
mod notes;
mod object;
mod probe;
mod purge;
mod requester;
mod store;
mod urls;

#[cfg(feature = "azure")]
mod azure;
#[cfg(feature = "gcs")]
mod gcs;
#[cfg(feature = "gcs")]
mod google_key;
#[cfg(feature = "s3")]
mod s3;

pub use config::OBJECT_CAPABILITIES;
pub use connect::{driver, driver_with};
pub use credentials::ObjectCredentials;
pub use object_store;
pub use store::{ObjectBackend, ObjectRecordStore};
