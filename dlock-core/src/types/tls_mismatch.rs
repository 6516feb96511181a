//! Recognizes the error of a first connection whose TLS settings are wrong.

use crate::Error;

/// Whether the first connection failed because the client's and the server's TLS settings don't fit. Such an error has
/// the kind [`Unavailable`](crate::ErrorKind::Unavailable), but a retry helps only after somebody has changed a setting
/// or a certificate.
pub fn is_tls_mismatch(error: &Error) -> bool {
    error.is_of_tls_mismatch()
}
