//! [`Login`]: what a request presents to the API server.

use dlock_core::backend::input::TlsOptions;
use dlock_core::{Error, ErrorKind, Moment, Result};
use dlock_http::http::HeaderValue;
use std::sync::Arc;

#[derive(Clone, Debug, Default)]
pub(crate) struct Login {
    /// The `Authorization` header.
    pub(crate) header: Option<HeaderValue>,
    /// A client certificate that replaces the cluster's.
    pub(crate) identity: Option<Arc<TlsOptions>>,
    /// When the credentials expire, if they do.
    pub(crate) expires: Option<Moment>,
}

pub(crate) fn denied(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Unauthorized, message.into())
}

/// The `Authorization` header for a scheme such as `Bearer`.
pub(crate) fn authorization(scheme: &str, token: &str) -> Result<HeaderValue> {
    let mut header = HeaderValue::try_from(format!("{scheme} {}", token.trim()))
        .map_err(|_| denied("the token contains characters that are not allowed in a header; check the credentials"))?;
    // Hide the token in the `Debug` output of the header.
    header.set_sensitive(true);
    Ok(header)
}
