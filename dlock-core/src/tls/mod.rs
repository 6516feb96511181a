//! The TLS settings in a URL, and the cause of a failed handshake. The crate `dlock-tls` handles the certificates.

pub(crate) mod cause;
#[cfg(feature = "tls-no-provider")]
pub(crate) mod options;
#[cfg(feature = "tls-no-provider")]
pub(crate) mod probe;
pub(crate) mod schemes;
