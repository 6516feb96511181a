//! [`Reloading`]: reads the files again for each handshake, because tools such as cert-manager replace them while a program runs.

use super::TlsOptions;
use super::verifier::Verifier;
use rustls::client::ResolvesClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{DigitallySignedStruct, SignatureScheme};
use std::sync::Arc;

/// The files from which the options were read.
#[derive(Clone, Debug, Default)]
pub(super) struct Files {
    pub(super) ca: Option<String>,
    /// The certificate's file and the key's file.
    pub(super) identity: Option<(String, String)>,
}

/// A path under which a file can be read again later. `None` for a pipe.
pub(super) fn lasting(path: &str) -> Option<String> {
    let path = std::path::absolute(path).ok().filter(|path| path.is_file())?;
    path.into_os_string().into_string().ok()
}

/// If a file can't be used, for example because it is half written, its first content applies.
#[derive(Debug)]
pub(super) struct Reloading {
    first: TlsOptions,
    /// `None` if the client trusts any server.
    verifier: Option<Verifier>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Reloading {
    pub(super) fn new(options: &TlsOptions) -> crate::Result<Self> {
        let verifier = (!options.trusts_any_server).then(|| Verifier::new(options)).transpose()?;
        let algorithms = ring::default_provider().signature_verification_algorithms;
        Ok(Self { first: options.clone(), verifier, algorithms })
    }
}

impl ResolvesClientCert for Reloading {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.first.current().identity?.certified.clone())
    }

    fn has_certs(&self) -> bool {
        self.first.identity.is_some()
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
        let read = |ca| Verifier::new(&TlsOptions::from_files(Some(ca), None, None).ok()?).ok();
        let current = self.first.files.ca.as_deref().and_then(read);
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
