//! [`TlsOptions`]: the TLS settings of every store.

mod pem;
mod probe;
mod reload;
mod verifier;

pub use pem::private_key;
pub(super) use probe::with_probe;

use super::files::describe;
use crate::{Error, Result, StoreUrl};
use reload::{Files, Reloading};
use rustls::crypto::ring;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore};
use std::fmt;
use std::sync::Arc;

/// The authorities that a client trusts, its own certificate, and the name that it expects in the server's certificate. By default, the
/// client trusts the authorities of the operating system, and has no certificate.
///
/// All input is checked when it is added. No error shows the content of a file.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct TlsOptions {
    ca: Option<Vec<CertificateDer<'static>>>,
    /// The revocation lists next to the authorities, as PEM. Only ZooKeeper's driver checks them.
    revocations: String,
    identity: Option<Arc<Identity>>,
    files: Files,
    domain: Option<String>,
    trusts_any_server: bool,
}

struct Identity {
    /// Names the certificate in messages.
    what: String,
    certified: Arc<CertifiedKey>,
    key: PrivateKeyDer<'static>,
}

impl TlsOptions {
    /// Reads the parameters `ca`, `cert`, `key` and `domain`, and the files that they name.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if a file can't be read or used.
    pub fn from_url(url: &StoreUrl) -> Result<Self> {
        let mut options = Self::from_files(url.param("ca"), url.param("cert"), url.param("key"))?;
        if let Some(domain) = url.param("domain") {
            options = options.with_domain(domain)?;
        }
        Ok(options)
    }

    /// Reads the files with the authorities, the client's certificate and its key. For `ca`, the word `system` means the default.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if a file can't be read or used.
    pub fn from_files(ca: Option<&str>, cert: Option<&str>, key: Option<&str>) -> Result<Self> {
        if cert.is_some() != key.is_some() {
            return Err(Error::invalid_config(
                "a client certificate needs both parameters cert and key; if one file holds both, name it twice",
            ));
        }
        let read = |what, path| Ok::<_, Error>((describe(what, path), super::files::read_file(what, path)?));
        let mut options = Self::default();
        if let Some(ca) = ca.filter(|ca| *ca != "system" || std::path::Path::new(ca).is_file()) {
            let (what, pem) = read("the ca file", ca)?;
            options = options.with_ca(&what, &pem)?;
            options.files.ca = reload::lasting(ca);
        }
        if let Some((cert_file, key_file)) = cert.zip(key) {
            let cert = read("the cert file", cert_file)?;
            let key = read("the key file", key_file)?;
            options = options.with_identity((&cert.0, &cert.1), (&key.0, &key.1))?;
            options.files.identity = reload::lasting(cert_file).zip(reload::lasting(key_file));
        }
        Ok(options)
    }

    /// Trusts the certificates in `pem` instead of the system's. `what` names them in messages, as in "the ca file /etc/ca.pem".
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the text has no valid certificate.
    pub fn with_ca(mut self, what: &str, pem: &str) -> Result<Self> {
        let certificates = usable(pem::certificates(what, pem)?);
        if certificates.is_empty() {
            return Err(Error::invalid_config(format!("{what} has an invalid certificate; replace it")));
        }
        self.ca = Some(certificates);
        self.revocations = pem::revocation_lists(what, pem)?;
        self.files.ca = None;
        Ok(self)
    }

    /// Sets the client's certificate and its private key. Each is a pair of its name for messages and its PEM text.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if one of them can't be used, or if they don't belong together.
    pub fn with_identity(mut self, (what, cert): (&str, &str), (key_name, key): (&str, &str)) -> Result<Self> {
        let key = private_key(key_name, key)?;
        let chain = pem::certificates(what, cert)?;
        let signer = ring::sign::any_supported_type(&key).map_err(|_| {
            Error::invalid_config(format!(
                "{key_name} has a damaged key or an unsupported kind of key; use RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519"
            ))
        })?;
        // rustls can't parse a certificate of version 1, so look for the public key in its bytes.
        let is_in_certificate = |public: &[u8]| chain[0].windows(public.len()).any(|bytes| bytes == public);
        let has_key = signer.public_key().is_none_or(|public| is_in_certificate(&public));
        if !has_key {
            return Err(Error::invalid_config(format!(
                "{what} does not match {key_name}; use the certificate's own private key, and put the certificate before its authorities"
            )));
        }
        self.files.identity = None;
        let certified = Arc::new(CertifiedKey::new(chain, signer));
        self.identity = Some(Arc::new(Identity { what: what.to_owned(), certified, key }));
        Ok(self)
    }

    /// Expects this name in the server's certificate, instead of the host's name.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if `domain` is neither a host name nor an IP address.
    pub fn with_domain(mut self, domain: &str) -> Result<Self> {
        self.domain = Some(domain.to_owned());
        self.server_name(domain)?;
        Ok(self)
    }

    /// Accepts any certificate from the server, so that anybody on the network can pose as the server. Use this only for another
    /// program's configuration that asks for it, such as a kubeconfig. It affects only [`client_config`](Self::client_config).
    #[must_use]
    pub fn trusting_any_server(mut self) -> Self {
        self.trusts_any_server = true;
        self
    }

    /// Takes the client's certificate and its key from other options.
    #[must_use]
    pub fn with_identity_of(mut self, other: &Self) -> Self {
        self.identity = other.identity.clone();
        self.files.identity = other.files.identity.clone();
        self
    }

    /// These options with what their files contain now. If a file can't be used, for example because it is half written, its earlier
    /// content stays.
    #[must_use]
    pub fn current(&self) -> Self {
        let mut current = self.clone();
        if let Some(read) = self.files.ca.as_deref().and_then(|ca| Self::from_files(Some(ca), None, None).ok()) {
            (current.ca, current.revocations) = (read.ca, read.revocations);
        }
        let files = self.files.identity.as_ref();
        if let Some(read) = files.and_then(|(cert, key)| Self::from_files(None, Some(cert), Some(key)).ok()) {
            current.identity = read.identity;
        }
        current
    }

    /// The name that the server's certificate must have, if it differs from the host's name.
    pub fn domain(&self) -> Option<&str> {
        self.domain.as_deref()
    }

    /// The name to check in the certificate of `host`.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the name is neither a host name nor an IP address.
    pub fn server_name(&self, host: &str) -> Result<ServerName<'static>> {
        ServerName::try_from(self.domain().unwrap_or(host).to_owned())
            .map_err(|_| Error::invalid_config("the TLS domain is not valid; use a host name or an IP address"))
    }

    /// The settings for rustls. Prefer them to the PEM texts, because they also work with a client certificate of X.509 version 1, and
    /// with a server whose self-signed certificate is marked as an authority. They read the files again for each connection, so that
    /// certificates can be renewed.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if no authority is given and the operating system has none.
    pub fn client_config(&self) -> Result<ClientConfig> {
        let provider = Arc::new(ring::default_provider());
        let reloading = Arc::new(Reloading::new(self)?);
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| {
                Error::invalid_config("the TLS library has no usable protocol version").with_source(error)
            })?
            .dangerous()
            .with_custom_certificate_verifier(reloading.clone());
        Ok(builder.with_client_cert_resolver(reloading))
    }

    /// The given authorities as clean PEM. `None` if the client trusts the system's.
    pub fn ca_pem(&self) -> Option<String> {
        self.ca.as_deref().map(pem::encode_certificates)
    }

    /// The trusted authorities as clean PEM: the given ones, or else the system's.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if no authority is given and the operating system has none.
    pub fn authorities_pem(&self) -> Result<String> {
        Ok(pem::encode_certificates(&self.authorities()?) + &self.revocations)
    }

    /// The client's certificate and its key as clean PEM, for a driver that builds its own settings for rustls.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the certificate is of X.509 version 1, which such a driver can't send.
    pub fn identity_pem(&self) -> Result<Option<(String, String)>> {
        let Some(identity) = &self.identity else { return Ok(None) };
        let chain = &identity.certified.cert;
        if pem::is_version_1(&chain[0]) {
            return Err(Error::invalid_config(format!(
                "{} has a certificate of X.509 version 1, which this store's driver can't send; sign it again with an extension such as \
                 extendedKeyUsage=clientAuth, which gives version 3",
                identity.what
            )));
        }
        Ok(Some((pem::encode_certificates(chain), pem::encode_key(&identity.key))))
    }

    fn authorities(&self) -> Result<Vec<CertificateDer<'static>>> {
        if let Some(ca) = &self.ca {
            return Ok(ca.clone());
        }
        let found = usable(rustls_native_certs::load_native_certs().certs);
        if found.is_empty() {
            return Err(Error::invalid_config(
                "the operating system has no trusted certificates; install them (ca-certificates on Debian), or add ca= with a file of \
                 the authority that signed the server's certificate",
            ));
        }
        Ok(found)
    }
}

/// Bundles often contain a few old certificates that rustls can't parse.
fn usable(mut authorities: Vec<CertificateDer<'static>>) -> Vec<CertificateDer<'static>> {
    authorities.retain(|certificate| RootCertStore::empty().add(certificate.clone()).is_ok());
    authorities
}

impl fmt::Debug for TlsOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsOptions")
            .field("domain", &self.domain)
            .field("has_ca", &self.ca.is_some())
            .field("has_identity", &self.identity.is_some())
            .finish()
    }
}
