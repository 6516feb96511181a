//! [`Authorities`]: the certificates that a client trusts.

use crate::{Invalid, Result, pem};
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, Error, KeyUsage};

/// The certificates that a client trusts. There is at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Authorities {
    pub(crate) certificates: Vec<CertificateDer<'static>>,
    /// Whether the user has named the certificates.
    pub(crate) are_given: bool,
    revocations: String,
}

impl Authorities {
    /// Reads the certificates in a text. `what` names the text in errors.
    pub fn from_pem(what: &str, text: &str) -> Result<Self> {
        let certificates = usable(pem::certificates(what, text)?);
        let certificates =
            certificates.ok_or_else(|| Invalid(format!("{what} has an invalid certificate; replace it")))?;
        Ok(Self { certificates, are_given: true, revocations: pem::revocation_lists(what, text)? })
    }

    /// Reads the authorities of the operating system.
    pub fn of_system() -> Result<Self> {
        let problem = "the operating system has no trusted certificates; install them (ca-certificates on Debian), or \
                       add ca= with a file of the authority that signed the server's certificate";
        let certificates =
            usable(rustls_native_certs::load_native_certs().certs).ok_or_else(|| Invalid(problem.to_owned()))?;
        Ok(Self { certificates, are_given: false, revocations: String::new() })
    }

    /// The certificates as clean PEM.
    pub fn pem(&self) -> String {
        pem::encode_certificates(&self.certificates)
    }

    /// The revocation lists that stood next to the certificates, as clean PEM. This crate does not check them.
    pub fn revocations(&self) -> &str {
        &self.revocations
    }

    /// Whether a certificate is marked as an authority. A certificate with an unknown critical extension counts as one.
    pub fn may_sign(&self) -> bool {
        self.certificates.iter().any(|certificate| {
            // The mark is checked only at a time at which the certificate is valid.
            let checked = match check_alone(certificate, UnixTime::now()) {
                Err(Error::CertExpired { not_after: time, .. } | Error::CertNotValidYet { not_before: time, .. }) => {
                    check_alone(certificate, time)
                }
                checked => checked,
            };
            matches!(checked, Err(Error::CaUsedAsEndEntity | Error::UnsupportedCriticalExtension))
        })
    }
}

/// Checks a server's certificate without any authority. The error is `UnknownIssuer` if nothing else is wrong.
pub(crate) fn check_alone(certificate: &CertificateDer<'_>, time: UnixTime) -> Result<(), Error> {
    let parsed = EndEntityCert::try_from(certificate)?;
    parsed.verify_for_usage(&[], &[], &[], time, KeyUsage::server_auth(), None, None).map(drop)
}

/// Bundles often contain a few old certificates that rustls can't parse. `None` if no other one is left.
fn usable(mut certificates: Vec<CertificateDer<'static>>) -> Option<Vec<CertificateDer<'static>>> {
    certificates.retain(|certificate| webpki::anchor_from_trusted_cert(certificate).is_ok());
    (!certificates.is_empty()).then_some(certificates)
}
