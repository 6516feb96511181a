//! Gives the driver its TLS settings. Without them, it would need a crypto provider for the whole process.

use async_nats::ConnectOptions;
use dlock_core::backend::input::{TlsOptions, crypto_provider};
use dlock_core::{Error, Result, StoreUrl};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use std::sync::Arc;

pub(crate) fn with_tls(mut options: ConnectOptions, url: &StoreUrl) -> Result<ConnectOptions> {
    let is_first = url.flag("tls_first")?;
    if url.scheme() != "tls" {
        let refusal = || Error::invalid_config("the parameter tls_first is for TLS; write tls:// instead of nats://");
        return if is_first { Err(refusal()) } else { Ok(options.tls_client_config(on_demand()?).tls_optional()) };
    }
    let tls = TlsOptions::from_url(url)?;
    if let Some(domain) = tls.domain() {
        options = options.tls_server_name(domain);
    }
    if is_first {
        options = options.tls_first();
    }
    Ok(options.require_tls(true).tls_client_config(tls.client_config()?))
}

/// The settings for a server that demands TLS from a `nats://` client.
fn on_demand() -> Result<ClientConfig> {
    let provider = crypto_provider()?;
    let builder = ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions();
    let builder = builder
        .map_err(|error| Error::invalid_config("the TLS library has no usable protocol version").with_source(error))?;
    Ok(builder
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(SystemAuthorities(provider)))
        .with_no_client_auth())
}

/// The standard checks. The authorities are read only for a handshake, because that is slow, and a machine without TLS
/// may have none.
#[derive(Debug)]
struct SystemAuthorities(Arc<CryptoProvider>);

impl ServerCertVerifier for SystemAuthorities {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let pem = TlsOptions::default().authorities_pem().unwrap_or_default();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
        let standard = WebPkiServerVerifier::builder_with_provider(roots.into(), self.0.clone()).build();
        let standard = standard.map_err(|_| CertificateError::UnknownIssuer)?;
        standard.verify_server_cert(certificate, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
