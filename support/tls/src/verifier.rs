//! [`Verifier`]: checks a server's certificate.

use crate::{Authorities, Invalid};
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, RootCertStore};
use std::sync::Arc;

/// The standard checks, with one exception: a server may present the very certificate that the user gave as the
/// authority. rustls refuses such a certificate if it is marked as an authority, as `openssl req -x509` does, or if
/// another authority has signed it.
///
/// The exception trusts nobody new. The server must prove that it has the given certificate's key, with which it could
/// sign any other.
#[derive(Debug)]
pub(crate) struct Verifier {
    standard: Arc<WebPkiServerVerifier>,
    pub(crate) authorities: Authorities,
}

impl Verifier {
    pub(crate) fn new(authorities: Authorities) -> crate::Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities.certificates.clone());
        let provider = crate::provider()?;
        let standard = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build();
        let standard = standard.map_err(|error| Invalid(format!("no authority can be used: {error}")))?;
        Ok(Self { standard, authorities })
    }

    pub(crate) fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verified = self.standard.verify_server_cert(certificate, intermediates, name, ocsp_response, now);
        // The standard checks report these errors only for a certificate that is valid at this time.
        let lacks_only_an_issuer = match &verified {
            Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => true,
            Err(rustls::Error::InvalidCertificate(CertificateError::Other(_))) => {
                crate::authorities::check_alone(certificate, now) == Err(webpki::Error::CaUsedAsEndEntity)
            }
            _ => false,
        };
        let is_given =
            self.authorities.are_given && self.authorities.certificates.iter().any(|given| given == certificate);
        if !lacks_only_an_issuer || !is_given {
            return verified;
        }
        match verify_server_name(&ParsedCertificate::try_from(certificate)?, name) {
            // Without options, `openssl req -x509` lists no names.
            Err(rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext { presented, .. }))
                if presented.is_empty() =>
            {
                Ok(ServerCertVerified::assertion())
            }
            checked => checked.map(|()| ServerCertVerified::assertion()),
        }
    }
}
