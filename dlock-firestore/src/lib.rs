#![doc = include_str!("../README.md")]

mod call;
mod config;
mod credentials;
mod document;
mod error;
mod store;

pub use config::{FIRESTORE_CAPABILITIES, driver};
pub use dlock_http::AccessToken;
pub use store::{FirestoreBackend, FirestoreStore};
