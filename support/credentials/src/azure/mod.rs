//! Microsoft Azure.

mod connection_string;
#[cfg(feature = "azure")]
mod identity;
#[cfg(feature = "azure")]
mod transport;

pub use connection_string::ConnectionString;
#[cfg(feature = "azure")]
pub use identity::tokens;
