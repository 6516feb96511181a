//! Creates a client from a URL.

pub(crate) mod config;
mod config_file;
mod credentials;
mod driver;
pub(crate) mod hosts;
pub(crate) mod registry;
pub(crate) mod retry;
