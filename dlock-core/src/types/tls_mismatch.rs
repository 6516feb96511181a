//! Marks the error of a first connection whose TLS settings are wrong.

use crate::Error;
use std::fmt;

/// Whether the first connection failed because the client's and the server's TLS settings don't fit. Such an error has
/// the kind [`Unavailable`](crate::ErrorKind::Unavailable), but a retry helps only after somebody has changed a setting
/// or a certificate.
pub fn is_tls_mismatch(error: &Error) -> bool {
    std::error::Error::source(error).is_some_and(|source| source.is::<TlsMismatch>())
}

/// The source of an error for which [`is_tls_mismatch`] holds.
#[derive(Debug)]
pub(crate) struct TlsMismatch(pub(crate) String);

impl fmt::Display for TlsMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for TlsMismatch {}
