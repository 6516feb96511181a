//! Google Cloud.

mod file;
#[cfg(feature = "google")]
mod login;

pub use file::CredentialsFile;

use dlock_core::{Clock, Error, ErrorKind, Result};
use dlock_http::http::Request;
use dlock_http::{AccessToken, Bytes, CredentialCache, HttpClient, is_unknown_host};
use std::sync::Arc;
use std::time::Duration;

impl CredentialsFile {
    /// Keeps a token fresh with Google's library, for a file that is not the key of a service account.
    ///
    /// # Errors
    /// [`InvalidConfig`](ErrorKind::InvalidConfig) if the library rejects the file, or without the feature `google`.
    pub fn into_tokens(self) -> Result<CredentialCache<String>> {
        #[cfg(feature = "google")]
        return login::tokens(self);
        #[cfg(not(feature = "google"))]
        Err(self.unusable("use the key file of a service account, or build with the cargo feature google-credentials"))
    }
}

/// The default host name of the metadata server. `GCE_METADATA_HOST` overrides it.
pub const METADATA_HOST: &str = "metadata.google.internal";
const METADATA_TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps the token of the machine's service account fresh. If the name `host` is unknown, the cache tries `fallback`.
///
/// # Errors
/// Fails if the TLS library is unusable.
pub fn metadata_tokens(host: String, fallback: Option<String>) -> Result<CredentialCache<String>> {
    // The metadata server is never behind a proxy.
    let shared = Arc::new((HttpClient::new(None)?, host, fallback));
    Ok(CredentialCache::new(Clock::system(), move |_| {
        let shared = shared.clone();
        async move {
            let (http, host, fallback) = &*shared;
            let token = match (ask(http, host).await, fallback) {
                // The name can be resolved only on Google Cloud. Other errors may be temporary, as in the first seconds
                // of a GKE pod.
                (Err(error), Some(fallback)) if is_unknown_host(&error) => ask(http, fallback).await.map_err(missing),
                (Err(error), _) if is_unknown_host(&error) || error.kind() == ErrorKind::Unauthorized => {
                    Err(missing(error))
                }
                (Err(error), _) if error.is_retryable() => {
                    let message = "the metadata server of Google Cloud can't issue a token now; try again later";
                    Err(Error::new(ErrorKind::Unavailable, message).with_source(error))
                }
                (token, _) => token,
            };
            token.map(Into::into)
        }
    }))
}

async fn ask(http: &HttpClient, host: &str) -> Result<AccessToken> {
    let address = format!("http://{host}/computeMetadata/v1/instance/service-accounts/default/token");
    let request = Request::get(address).header("metadata-flavor", "Google").body(Bytes::new());
    let request =
        request.map_err(|error| Error::invalid_config("GCE_METADATA_HOST is not a host").with_source(error))?;
    AccessToken::from_reply(&http.send(request, Clock::system().now() + METADATA_TIMEOUT).await?)
}

fn missing(error: Error) -> Error {
    let message = "there are no Google credentials; run `gcloud auth application-default login`, set \
                   GOOGLE_APPLICATION_CREDENTIALS to a credentials file, or run on Google Cloud with a service account";
    Error::new(ErrorKind::Unauthorized, message).with_source(error)
}
