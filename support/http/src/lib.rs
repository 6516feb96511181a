#![doc = include_str!("../README.md")]

mod client;
mod connector;
mod credentials;
mod error;
mod pauses;
mod proxy;
mod reply;
mod tls;
mod token;

pub use client::HttpClient;
pub use credentials::{CredentialCache, Fetch, Fetched};
pub use error::{address_of, causes, is_unknown_host};
pub use http;
pub use hyper::body::Bytes;
pub use pauses::Pauses;
pub use proxy::{Proxy, is_local_identity_service};
pub use reply::Reply;
pub use tls::Tls;
pub use token::AccessToken;
