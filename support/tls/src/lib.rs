#![doc = include_str!("../README.md")]

mod authorities;
mod identity;
mod invalid;
mod pem;
pub mod probe;
mod provider;
mod reload;
mod verifier;

pub use authorities::Authorities;
pub use identity::Identity;
pub use invalid::Invalid;
use invalid::Result;
pub use pem::private_key;
pub use provider::provider;
pub use reload::client_config;
