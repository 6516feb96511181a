//! The HTTP client for the AWS SDK. The SDK's own client would add a second TLS library.

use aws_smithy_http_client::proxy::ProxyConfig;
#[cfg(feature = "ring")]
use aws_smithy_http_client::tls::{Provider, TlsContext, TrustStore, rustls_provider::CryptoMode};
use aws_smithy_http_client::{Builder, Connector};
use aws_smithy_runtime_api::client::http::{
    HttpClient, HttpConnector, HttpConnectorFuture, HttpConnectorSettings, SharedHttpClient, SharedHttpConnector,
};
use aws_smithy_runtime_api::client::orchestrator::HttpRequest;
use aws_smithy_runtime_api::client::runtime_components::RuntimeComponents;
#[cfg(feature = "ring")]
use dlock_core::backend::input::{TlsOptions, read_file};
use dlock_core::{Error, Result};
use std::time::Duration;

/// The client closes idle connections after this time, because many proxies silently drop connections that are idle for
/// a minute.
const IDLE: Duration = Duration::from_secs(50);

/// Creates a client that follows the proxy variables, and also trusts the CA certificates in `AWS_CA_BUNDLE`. Without
/// `needs_tls`, the client works on a machine that has no trusted CA certificates.
///
/// # Errors
/// [`InvalidConfig`](dlock_core::ErrorKind::InvalidConfig) if the file in `AWS_CA_BUNDLE` has no certificate.
/// [`Unsupported`](dlock_core::ErrorKind::Unsupported) for TLS without the feature `ring`, because the SDK can't use
/// the program's provider.
pub fn http_client(needs_tls: bool) -> Result<SharedHttpClient> {
    Ok(client(ProxyConfig::from_env(), needs_tls.then(tls_context).transpose()?))
}

/// Like [`http_client`], but reaches the identity services of containers and instances directly.
#[cfg_attr(not(feature = "aws-config"), allow(dead_code, reason = "only aws-config fetches credentials"))]
pub(super) fn identity_client() -> Result<SharedHttpClient> {
    let clients = Routes { local: client(ProxyConfig::disabled(), None), remote: http_client(true)? };
    Ok(SharedHttpClient::new(clients))
}

#[cfg(not(feature = "ring"))]
type TlsContext = std::convert::Infallible;

#[cfg(not(feature = "ring"))]
fn tls_context() -> Result<TlsContext> {
    let message =
        "this build has no crypto provider for AWS; pass your own client of the AWS SDK to the store's driver_with";
    Err(Error::new(dlock_core::ErrorKind::Unsupported, message))
}

#[cfg(feature = "ring")]
fn tls_context() -> Result<TlsContext> {
    let mut trusted = TrustStore::default();
    if let Some(path) = crate::variable("AWS_CA_BUNDLE") {
        let what = "the AWS_CA_BUNDLE file";
        let options = TlsOptions::default().with_ca(what, &read_file(what, &path)?)?;
        trusted = trusted.with_pem_certificate(options.ca_pem().unwrap_or_default());
    }
    let context = TlsContext::builder().with_trust_store(trusted).build();
    context.map_err(|error| {
        Error::invalid_config("the trusted authorities can't be used; check AWS_CA_BUNDLE").with_source(error)
    })
}

fn client(proxy: ProxyConfig, tls: Option<TlsContext>) -> SharedHttpClient {
    Builder::new().build_with_connector_fn(move |settings, components| {
        let mut builder = Connector::builder().proxy_config(proxy.clone()).pool_idle_timeout(IDLE);
        builder.set_connector_settings(settings.cloned());
        builder.set_sleep_impl(components.and_then(RuntimeComponents::sleep_impl));
        match &tls {
            #[cfg(feature = "ring")]
            Some(tls) => builder.tls_provider(Provider::Rustls(CryptoMode::Ring)).tls_context(tls.clone()).build(),
            _ => builder.build_http(),
        }
    })
}

#[derive(Debug)]
struct Routes<C> {
    local: C,
    remote: C,
}

impl HttpClient for Routes<SharedHttpClient> {
    fn http_connector(&self, settings: &HttpConnectorSettings, components: &RuntimeComponents) -> SharedHttpConnector {
        // The SDK gives a container's identity service only 5 s, but no request waits for a refresh. The limit of 1 s
        // for the EC2 metadata service stays, because it tells whether that service exists.
        let mut patient = HttpConnectorSettings::builder();
        patient.set_connect_timeout(settings.connect_timeout());
        patient.set_read_timeout(settings.read_timeout().filter(|limit| limit.as_secs() <= 1));
        let settings = &patient.build();
        let local = self.local.http_connector(settings, components);
        SharedHttpConnector::new(Routes { local, remote: self.remote.http_connector(settings, components) })
    }
}

impl HttpConnector for Routes<SharedHttpConnector> {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let is_local = request.uri().parse().is_ok_and(|uri| dlock_http::is_local_identity_service(&uri));
        if is_local { self.local.call(request) } else { self.remote.call(request) }
    }
}
