//! [`Tls`]: how a client verifies the server's certificate.

use dlock_core::backend::input::{TlsOptions, crypto_provider};
use dlock_core::{Error, Result};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use std::fmt;

/// A client's TLS settings: the CAs that it trusts, and its own certificate. By default, the client trusts the
/// certificate authorities of the operating system.
#[derive(Clone, Default)]
pub struct Tls {
    /// The CA certificates to trust instead of those of the operating system, as PEM.
    pub ca: Option<String>,
    /// The name in the server's certificate, if it differs from the host name.
    pub domain: Option<String>,
    /// The client's own certificate and its private key, as PEM.
    pub identity: Option<(String, String)>,
    /// The file that `ca` was read from. Only error messages use this name.
    pub ca_file: Option<String>,
    /// The source files of the certificate and key in `identity`. Only error messages use these names.
    pub identity_files: Option<(String, String)>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("domain", &self.domain)
            .field("has_ca", &self.ca.is_some())
            .field("has_identity", &self.identity.is_some())
            .finish()
    }
}

impl Tls {
    pub(crate) fn options(&self) -> Result<TlsOptions> {
        let mut options = TlsOptions::default();
        if let Some(ca) = &self.ca {
            options = options.with_ca(&describe("ca", self.ca_file.as_ref()), ca)?;
        }
        if let Some((cert, key)) = &self.identity {
            let (cert_file, key_file) = self.identity_files.as_ref().map(|(cert, key)| (cert, key)).unzip();
            options = options.with_identity((&describe("cert", cert_file), cert), (&describe("key", key_file), key))?;
        }
        match &self.domain {
            Some(domain) => options.with_domain(domain),
            None => Ok(options),
        }
    }
}

/// Says where PEM data came from, such as "the ca file /etc/ca.pem".
fn describe(setting: &str, file: Option<&String>) -> String {
    file.map_or_else(|| format!("the {setting} data"), |file| format!("the {setting} file {file}"))
}

/// TLS settings that are ready for use.
pub(crate) struct TlsSettings {
    config: ClientConfig,
    /// The name in the server's certificate, if it differs from the host name.
    name: Option<ServerName<'static>>,
}

impl TlsSettings {
    /// If `tls` is `None`, the client trusts no certificate, so `https` connections fail.
    pub(crate) fn new(tls: Option<&TlsOptions>) -> Result<Self> {
        let config = tls.map_or_else(trusting_nobody, TlsOptions::client_config)?;
        let name = tls.and_then(|tls| Some(tls.server_name(tls.domain()?))).transpose()?;
        Ok(Self { config, name })
    }

    pub(crate) fn wrap<C>(&self, connector: C) -> HttpsConnector<C> {
        let mut builder = HttpsConnectorBuilder::new().with_tls_config(self.config.clone()).https_or_http();
        if let Some(name) = &self.name {
            builder = builder.with_server_name_resolver(FixedServerNameResolver::new(name.clone()));
        }
        builder.enable_http1().wrap_connector(connector)
    }
}

fn trusting_nobody() -> Result<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(crypto_provider()?)
        .with_safe_default_protocol_versions()
        .map_err(|error| Error::invalid_config("the TLS library has no usable protocol version").with_source(error))?;
    Ok(builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth())
}
