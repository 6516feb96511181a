// The example names `dlocks`, so `testing/manual` compiles it.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]

mod call;
mod config;
mod connect;
mod credentials;
mod document;
mod error;
mod notes;
mod purge;
mod store;
mod urls;

pub use config::FIRESTORE_CAPABILITIES;
pub use connect::{driver, driver_with};
pub use dlock_http::AccessToken;
pub use store::{FirestoreBackend, FirestoreStore};
