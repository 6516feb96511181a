//! [`Deleter`]: deletes an object only if it has a version, which `object_store` can't.

use crate::config::Provider;
use crate::credentials;
use crate::requester::{Reply, Requester};
use dlock_core::{Error, ErrorKind, Moment, Result};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use object_store::UpdateVersion;
use object_store::client::HttpRequest;
use object_store::path::Path;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// The characters that a signature of S3 expects to be escaped.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

type Sign = dyn Fn(HttpRequest) -> BoxFuture<'static, object_store::Result<HttpRequest>> + Send + Sync;

pub(crate) struct Deleter {
    /// The URL of the bucket.
    address: String,
    sign: Box<Sign>,
}

impl Deleter {
    pub(crate) fn new<C: Send + Sync + 'static>(
        address: &str,
        provider: credentials::Provider<C>,
        sign: impl Fn(&C, &mut HttpRequest) -> object_store::Result<()> + Clone + Send + Sync + 'static,
    ) -> Self {
        let sign = move |mut request| {
            let provider = provider.clone();
            let sign = sign.clone();
            async move {
                let credential = provider.get_credential().await?;
                sign(&credential, &mut request).map(|()| request)
            }
            .boxed()
        };
        Self { address: address.trim_end_matches('/').to_owned(), sign: Box::new(sign) }
    }

    pub(crate) async fn send(
        &self,
        requester: &Requester,
        path: &Path,
        version: &UpdateVersion,
        answer_by: Moment,
    ) -> Result<Reply<()>> {
        let (condition, value) = match requester.provider {
            Provider::Gcs => ("x-goog-if-generation-match", &version.version),
            Provider::S3 | Provider::Azure => ("if-match", &version.e_tag),
        };
        let address = format!("{}/{}", self.address, utf8_percent_encode(path.as_ref(), ESCAPED));
        let request = value
            .as_deref()
            .filter(|value| !value.is_empty())
            .and_then(|value| http::Request::delete(address).header(condition, value).body(String::new().into()).ok());
        let request: HttpRequest = request.ok_or_else(|| {
            Error::new(ErrorKind::Unsupported, "the server reports no version of an object; remove purge_after")
        })?;
        let send = |extensions| {
            let mut request = request.clone();
            *request.extensions_mut() = extensions;
            async move { requester.connector.call_for_status((self.sign)(request).await?).await }
        };
        requester.send_twice(answer_by, send).await
    }
}
