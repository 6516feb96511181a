#![doc = include_str!("../README.md")]

mod bucket;
mod config;
mod connector;
mod credentials;
mod error;
mod object;
mod probe;
mod requester;
mod store;

#[cfg(feature = "azure")]
mod azure;
#[cfg(feature = "gcs")]
mod gcs;
#[cfg(feature = "gcs")]
mod google_key;
#[cfg(feature = "s3")]
mod s3;

pub use config::{OBJECT_CAPABILITIES, driver};
pub use credentials::ObjectCredentials;
pub use object_store;
pub use store::{ObjectBackend, ObjectRecordStore};
