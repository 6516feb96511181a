//! [`Identity`]: a client's certificate and its key.

use crate::{Invalid, Result, pem};
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::CertifiedKey;
use std::sync::Arc;

/// A client's certificate and its private key. `Debug` does not show the key.
#[derive(Debug)]
pub struct Identity {
    /// Names the certificate in messages.
    what: String,
    pub(crate) certified: Arc<CertifiedKey>,
    key: PrivateKeyDer<'static>,
}

impl Identity {
    /// Reads a certificate and its key, and checks that they belong together. Each is a pair of its name for errors and
    /// its text.
    pub fn from_pem((what, cert): (&str, &str), (key_name, key): (&str, &str)) -> Result<Self> {
        let key = pem::private_key(key_name, key)?;
        let chain = pem::certificates(what, cert)?;
        let signer = crate::provider()?.key_provider.load_private_key(key.clone_key()).map_err(|_| {
            Invalid(format!(
                "{key_name} has a damaged key or an unsupported kind of key; use RSA with 2048 to 4096 bits, P-256, \
                 P-384 or Ed25519"
            ))
        })?;
        // Only the parser for authorities also reads X.509 version 1. It returns the key without the outer tag and
        // length.
        let parsed = webpki::anchor_from_trusted_cert(&chain[0]);
        let parsed = parsed.map_err(|_| Invalid(format!("{what} has an invalid certificate; replace it")))?;
        if signer.public_key().is_some_and(|public| !public.ends_with(&parsed.subject_public_key_info)) {
            return Err(Invalid(format!(
                "{what} does not match {key_name}; use the certificate's own private key, and put the certificate \
                 before its authorities"
            )));
        }
        Ok(Self { what: what.to_owned(), certified: Arc::new(CertifiedKey::new(chain, signer)), key })
    }

    /// The certificate and the key as clean PEM. Fails for X.509 version 1, which a driver's own settings for rustls
    /// would refuse.
    pub fn pem(&self) -> Result<(String, String)> {
        let chain = &self.certified.cert;
        if matches!(webpki::EndEntityCert::try_from(&chain[0]), Err(webpki::Error::UnsupportedCertVersion)) {
            return Err(Invalid(format!(
                "{} has a certificate of X.509 version 1, which this store's driver can't send; sign it again with an \
                 extension such as extendedKeyUsage=clientAuth, which gives version 3",
                self.what
            )));
        }
        Ok((pem::encode_certificates(chain), pem::encode_key(&self.key)))
    }
}
