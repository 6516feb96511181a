//! [`Connector`]: sends the requests of `object_store`. It also records the service's time and error codes, because
//! `object_store` does not return them.

use crate::config::{POLLING, Settings};
use crate::credentials::CredentialOutage;
use crate::error::Refusal;
use async_trait::async_trait;
use dlock_core::backend::input::TlsOptions;
use dlock_core::backend::record::ClockReading;
use dlock_core::{Effect, Error, Moment, Result};
use dlock_http::{Bytes, Pauses, Proxy, Reply, is_local_identity_service};
use http::header::USER_AGENT;
use http::{HeaderMap, HeaderValue, Request};
use http_body_util::BodyExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

/// The outcome of one request to the bucket. The request's extensions contain it in an [`Arc`].
#[derive(Debug)]
pub(crate) struct Outcome {
    answer_by: Moment,
    /// Whether the service may have received the request.
    pub(crate) was_sent: AtomicBool,
    address: OnceLock<String>,
    pub(crate) reading: OnceLock<ClockReading>,
    pub(crate) refusal: OnceLock<Refusal>,
}

/// The clients follow no redirects. A redirect can turn a write into a read of some other page, which would look like a
/// successful write.
#[derive(Clone, Debug)]
pub(crate) struct Connector {
    client: Arc<dlock_http::HttpClient>,
    /// The client for identity services that are never behind a proxy.
    direct: Arc<dlock_http::HttpClient>,
    pub(crate) pauses: Arc<Pauses>,
}

impl Outcome {
    pub(crate) fn new(answer_by: Moment) -> Self {
        Self {
            answer_by,
            was_sent: AtomicBool::new(false),
            address: OnceLock::new(),
            reading: OnceLock::new(),
            refusal: OnceLock::new(),
        }
    }

    /// Adds the address to which the request went.
    pub(crate) fn locate(&self, error: Error) -> Error {
        match self.address.get() {
            Some(address) => error.with_address(address),
            None => error,
        }
    }
}

/// The client trusts the system's authorities, and also the given ones.
fn client_with_authorities(settings: &Settings) -> Result<dlock_http::HttpClient> {
    if settings.is_without_tls {
        return dlock_http::HttpClient::new(None);
    }
    let system = TlsOptions::default();
    let Some(given) = &settings.authority else { return dlock_http::HttpClient::with_options(Some(&system)) };
    let all = system.authorities_pem().unwrap_or_default() + given;
    dlock_http::HttpClient::with_options(Some(&TlsOptions::default().with_ca("the ca file", &all)?))
}

impl Connector {
    pub(crate) fn new(settings: &Settings) -> Result<Self> {
        let agent = HeaderValue::from_static(concat!("dlock/", env!("CARGO_PKG_VERSION")));
        let client = client_with_authorities(settings)?.with_headers(HeaderMap::from_iter([(USER_AGENT, agent)]));
        Ok(Self {
            client: Arc::new(client.with_proxy(Proxy::from_env())),
            direct: Arc::new(dlock_http::HttpClient::new(None)?),
            pauses: Arc::default(),
        })
    }

    /// Sends a request that `object_store` does not offer, and fails unless it succeeds.
    pub(crate) async fn call_for_status(&self, request: HttpRequest) -> object_store::Result<()> {
        let generic = |source| object_store::Error::Generic { store: "object", source };
        let status = self.call(request).await.map_err(|error| generic(error.into()))?.status();
        if status.is_success() { Ok(()) } else { Err(generic(status.to_string().into())) }
    }

    /// Returns a [`CredentialOutage`] if a later attempt may succeed.
    async fn fetch_credentials(&self, request: Request<Bytes>) -> Result<Reply, HttpError> {
        // Outside a cloud, nothing answers at the address of the instance's metadata service.
        let may_be_absent = request.uri().host() == Some("169.254.169.254");
        // The service of Azure's managed identities answers with 404 or 410 while it starts.
        let is_managed_identity = request.headers().contains_key("metadata");
        let client = if is_local_identity_service(request.uri()) { &self.direct } else { &self.client };
        let outage = match client.send(request, Moment::MAX).await {
            Ok(reply) => match reply.status.as_u16() {
                408 | 429 | 500.. => reply.status.to_string(),
                404 | 410 if is_managed_identity => reply.status.to_string(),
                _ => return Ok(reply),
            },
            Err(error) if !error.is_retryable() || (may_be_absent && error.effect() == Effect::NotApplied) => {
                return Err(from_http(error));
            }
            Err(error) => error.chain(),
        };
        Err(HttpError::new(HttpErrorKind::Unknown, CredentialOutage(outage)))
    }

    async fn send(&self, mut request: Request<Bytes>, outcome: &Outcome) -> Result<Reply, HttpError> {
        let is_conditional = ["if-match", "if-none-match"].iter().any(|name| request.headers().contains_key(*name));
        if is_conditional && request.method() == "PUT" {
            // MinIO closes the connection when it refuses a write. With an `Expect` header in the request, MinIO warns
            // the client that it will close the connection. Without the header, the client would reuse the
            // connection, and its next request would fail.
            request.headers_mut().insert("expect", HeaderValue::from_static("100-continue"));
        }
        let _ = outcome.address.set(dlock_http::address_of(request.uri()));
        let path = request.uri().path().to_owned();
        self.pauses.wait(&path, outcome.answer_by).await;
        outcome.was_sent.store(true, Ordering::Relaxed);
        // The caller sets the time limit.
        let reply = self.client.send(request, Moment::MAX).await.map_err(|error| {
            outcome.was_sent.store(error.effect() != Effect::NotApplied, Ordering::Relaxed);
            from_http(error)
        })?;
        let date = reply.header("date").and_then(|date| httpdate::parse_http_date(date).ok());
        if let Some(reading) = date.and_then(|date| POLLING.reading(date, reply.sent, reply.received)) {
            let _ = outcome.reading.set(reading);
        }
        if !reply.status.is_success() {
            self.pauses.note_headers(&path, |name| reply.header(name));
            let _ = outcome.refusal.set(Refusal::new(reply.status.as_u16(), &reply.body));
        }
        Ok(reply)
    }
}

fn from_http(error: Error) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, error)
}

impl HttpConnector for Connector {
    /// Ignores the options, because all requests share one client.
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Connector {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let request = Request::from_parts(head, body.collect().await?.to_bytes());
        let reply = match request.extensions().get::<Arc<Outcome>>().cloned() {
            Some(outcome) => self.send(request, &outcome).await?,
            None => self.fetch_credentials(request).await?,
        };
        let mut response = HttpResponse::new(reply.body.into());
        *response.status_mut() = reply.status;
        *response.headers_mut() = reply.headers;
        Ok(response)
    }
}
