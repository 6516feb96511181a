//! [`Login`]: the password and the certificates, which other programs may replace while the client runs.

use dlock_core::backend::input::{Secret, TlsOptions, crypto_provider};
use dlock_core::{Error, Result, StoreUrl};
use etcd_client::{Certificate, ConnectOptions, Identity};

/// Where the password and the certificates come from.
#[derive(Default)]
pub(crate) struct Login {
    user: Option<(String, Secret)>,
    tls: Option<TlsOptions>,
}

/// The password and the certificates at one moment.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Credentials {
    user: Option<(String, String)>,
    /// `None` means the authorities of the operating system.
    ca: Option<String>,
    identity: Option<(String, String)>,
}

impl Login {
    pub(crate) fn of(url: &StoreUrl) -> Result<Self> {
        let user = match (url.username(), url.secret()?) {
            (Some(user), Some(password)) => Some((user.to_owned(), password)),
            (None, None) => None,
            _ => return Err(Error::invalid_config("an etcd URL needs both a user and a password, or neither")),
        };
        let tls = (url.scheme() == "etcds").then(|| TlsOptions::from_url(url)).transpose()?;
        if tls.is_some() && !cfg!(feature = "ring") {
            // The driver then uses the provider of the process, and panics if it can't choose one.
            let _ = (*crypto_provider()?).clone().install_default();
        }
        Ok(Self { user, tls })
    }

    /// Reads the files again.
    pub(crate) fn read(&self) -> Result<Credentials> {
        let user = self.user.as_ref().map(|(user, password)| Ok::<_, Error>((user.clone(), password.read()?)));
        let tls = self.tls.as_ref().map(TlsOptions::current).unwrap_or_default();
        Ok(Credentials { user: user.transpose()?, ca: tls.ca_pem(), identity: tls.identity_pem()? })
    }

    /// Adds the credentials to the driver's options.
    pub(crate) fn add(&self, credentials: &Credentials, mut options: ConnectOptions) -> Result<ConnectOptions> {
        let Credentials { user, ca, identity } = credentials.clone();
        if let Some((user, password)) = user {
            options = options.with_user(user, password).with_auto_token_refresh(true);
        }
        let Some(given) = &self.tls else { return Ok(options) };
        let ca = ca.map_or_else(|| given.authorities_pem(), Ok)?;
        let mut tls = etcd_client::TlsOptions::new().ca_certificate(Certificate::from_pem(ca));
        if let Some(domain) = given.domain() {
            tls = tls.domain_name(domain);
        }
        if let Some((cert, key)) = identity {
            tls = tls.identity(Identity::from_pem(cert, key));
        }
        Ok(options.with_tls(tls))
    }
}
