//! [`TlsOptions`]: the TLS settings of every store.

use crate::user_input::files::{describe, read_file};
use crate::{Error, Result, StoreUrl};
use dlock_tls::{Authorities, Identity, Invalid};
use rustls::ClientConfig;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{PrivateKeyDer, ServerName};
use std::fmt;
use std::sync::Arc;

/// The CA certificates that a client trusts, its own certificate, and the name that it expects in the server's
/// certificate. By default, the client trusts the CA certificates of the operating system, and has no certificate.
///
/// All input is checked when it is added. No error shows the content of a file.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct TlsOptions {
    ca: Option<Authorities>,
    identity: Option<Arc<Identity>>,
    files: Files,
    domain: Option<String>,
    trusts_any_server: bool,
}

/// The files from which the options were read.
#[derive(Clone, Default)]
struct Files {
    ca: Option<String>,
    /// The certificate's file and the key's file.
    identity: Option<(String, String)>,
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

    /// Reads the files with the CA certificates, the client's certificate and its key. For `ca`, the word `system`
    /// means the default.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if a file can't be read or used.
    pub fn from_files(ca: Option<&str>, cert: Option<&str>, key: Option<&str>) -> Result<Self> {
        if cert.is_some() != key.is_some() {
            return Err(Error::invalid_config(
                "a client certificate needs both parameters cert and key; if one file holds both, name it twice",
            ));
        }
        let read = |what, path| Ok::<_, Error>((describe(what, path), read_file(what, path)?));
        let mut options = Self::default();
        if let Some(ca) = ca.filter(|ca| *ca != "system" || std::path::Path::new(ca).is_file()) {
            let (what, pem) = read("the ca file", ca)?;
            options = options.with_ca(&what, &pem)?;
            options.files.ca = lasting(ca);
        }
        if let Some((cert_file, key_file)) = cert.zip(key) {
            let cert = read("the cert file", cert_file)?;
            let key = read("the key file", key_file)?;
            options = options.with_identity((&cert.0, &cert.1), (&key.0, &key.1))?;
            options.files.identity = lasting(cert_file).zip(lasting(key_file));
        }
        Ok(options)
    }

    /// Trusts the certificates in `pem` instead of the system's. `what` names them in messages, as in "the ca file
    /// /etc/ca.pem".
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the text has no valid certificate.
    pub fn with_ca(mut self, what: &str, pem: &str) -> Result<Self> {
        self.ca = Some(Authorities::from_pem(what, pem).map_err(invalid)?);
        self.files.ca = None;
        Ok(self)
    }

    /// Sets the client's certificate and its private key. Each is a pair of its name for messages and its PEM text.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if one of them can't be used, or if they don't belong
    /// together.
    pub fn with_identity(mut self, cert: (&str, &str), key: (&str, &str)) -> Result<Self> {
        self.identity = Some(Arc::new(Identity::from_pem(cert, key).map_err(invalid)?));
        self.files.identity = None;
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

    /// Accepts any certificate from the server, so that anybody on the network can pose as the server. Use this only
    /// for another program's configuration that asks for it, such as a kubeconfig. It affects only
    /// [`client_config`](Self::client_config).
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

    /// These options with what their files contain now. If a file can't be used, for example because it is half
    /// written, its earlier content stays.
    #[must_use]
    pub fn current(&self) -> Self {
        let mut current = self.clone();
        if let Some(read) = self.files.ca.as_deref().and_then(|ca| Self::from_files(Some(ca), None, None).ok()) {
            current.ca = read.ca;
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

    /// The settings for rustls. Prefer them to the PEM texts, because they also work with a client certificate of X.509
    /// version 1, and with a server whose self-signed certificate is marked as a CA. They read the files again for each
    /// connection, so that certificates can be renewed.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if no CA certificate is given and the operating system has
    /// none.
    pub fn client_config(&self) -> Result<ClientConfig> {
        let trusted = (!self.trusts_any_server).then(|| self.authorities()).transpose()?;
        let options = self.clone();
        let current = move || {
            let Self { ca, identity, .. } = options.current();
            (ca, identity)
        };
        dlock_tls::client_config(trusted, self.identity.is_some(), current).map_err(invalid)
    }

    /// Whether one of the given certificates to trust is marked as a CA, and so is more than a server's own.
    pub fn has_authority(&self) -> bool {
        self.ca.as_ref().is_some_and(Authorities::may_sign)
    }

    /// The given CA certificates as clean PEM. `None` if the client trusts the system's.
    pub fn ca_pem(&self) -> Option<String> {
        self.ca.as_ref().map(Authorities::pem)
    }

    /// The trusted CA certificates as clean PEM: the given ones, or else the system's.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if no CA certificate is given and the operating system has
    /// none.
    pub fn authorities_pem(&self) -> Result<String> {
        self.authorities().map(|authorities| authorities.pem() + authorities.revocations())
    }

    /// The client's certificate and its key as clean PEM, for a driver that builds its own settings for rustls.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the certificate is of X.509 version 1, which such a driver
    /// can't send.
    pub fn identity_pem(&self) -> Result<Option<(String, String)>> {
        self.identity.as_deref().map(Identity::pem).transpose().map_err(invalid)
    }

    fn authorities(&self) -> Result<Authorities> {
        self.ca.clone().map_or_else(Authorities::of_system, Ok).map_err(invalid)
    }
}

/// The provider for rustls: the one that the program has installed, or else ring with the feature `tls`, or else
/// rustls's only one.
///
/// # Errors
/// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the program must choose a provider.
pub fn crypto_provider() -> Result<Arc<CryptoProvider>> {
    dlock_tls::provider().map_err(invalid)
}

/// Reads the first private key in a PEM text. The text's line breaks may have become spaces or `\n`. `what` begins each
/// error message, for example "the key file /etc/key.pem".
///
/// # Errors
/// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the text has no key, or an encrypted one. The error shows
/// nothing of the text.
pub fn private_key(what: &str, text: &str) -> Result<PrivateKeyDer<'static>> {
    dlock_tls::private_key(what, text).map_err(invalid)
}

fn invalid(problem: Invalid) -> Error {
    Error::invalid_config(problem.to_string())
}

/// A path under which a file can be read again later. `None` for a pipe.
fn lasting(path: &str) -> Option<String> {
    let path = std::path::absolute(path).ok().filter(|path| path.is_file())?;
    path.into_os_string().into_string().ok()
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
