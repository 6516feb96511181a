//! [`Reloading`]: reads the files again for each handshake, because tools such as cert-manager replace them while a
//! program runs.

use crate::verifier::Verifier;
use crate::{Authorities, Identity, Invalid};
use rustls::client::ResolvesClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use std::fmt;
use std::sync::Arc;

/// What the user's files contain at the moment.
type Current = (Option<Authorities>, Option<Arc<Identity>>);

/// Builds settings for rustls that call `current` in each handshake. If `trusted` is `None`, the client accepts any
/// server.
pub fn client_config(
    trusted: Option<Authorities>,
    has_identity: bool,
    current: impl Fn() -> Current + Send + Sync + 'static,
) -> crate::Result<ClientConfig> {
    let provider = crate::provider()?;
    let verifier = trusted.map(Verifier::new).transpose()?;
    let algorithms = provider.signature_verification_algorithms;
    let reloading = Arc::new(Reloading { current: Box::new(current), has_identity, verifier, algorithms });
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| Invalid(format!("the TLS library has no usable protocol version: {error}")))?;
    Ok(builder.dangerous().with_custom_certificate_verifier(reloading.clone()).with_client_cert_resolver(reloading))
}

struct Reloading {
    current: Box<dyn Fn() -> Current + Send + Sync>,
    has_identity: bool,
    /// `None` if the client trusts any server.
    verifier: Option<Verifier>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl fmt::Debug for Reloading {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloading").finish_non_exhaustive()
    }
}

impl ResolvesClientCert for Reloading {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some((self.current)().1?.certified.clone())
    }

    fn has_certs(&self) -> bool {
        self.has_identity
    }
}

impl ServerCertVerifier for Reloading {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(first) = &self.verifier else { return Ok(ServerCertVerified::assertion()) };
        let changed = (self.current)().0.filter(|authorities| *authorities != first.authorities);
        let current = changed.and_then(|authorities| Verifier::new(authorities).ok());
        current.as_ref().unwrap_or(first).verify(certificate, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
