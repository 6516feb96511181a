//! Reads the server, the login and the TLS settings from a URL and the environment.

pub(crate) mod environment;
pub(crate) mod parameters;
mod pgpass;
pub(crate) mod target;
pub(crate) mod tls;
