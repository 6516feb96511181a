//! [`Login`]: the password and the certificates, which other programs may replace while the client runs.

use crate::error::{are_logins_off, from_etcd};
use dlock_core::backend::SharedAttempt;
use dlock_core::backend::input::{Secret, TlsOptions, crypto_provider};
use dlock_core::{Clock, Effect, Error, ErrorKind, Moment, Result, StoreUrl};
use etcd_client::{Certificate, Client, ConnectOptions, Identity};
use futures_util::FutureExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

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

/// The user of one driver client. The driver's own way to log in again misses a refusal inside a stream.
#[derive(Default)]
pub(crate) struct User {
    name: String,
    password: String,
    /// `false` while the server has logins turned off.
    has_token: AtomicBool,
    /// Whether the server has refused the last login.
    is_refused: AtomicBool,
    /// How many logins have succeeded.
    logins: AtomicU64,
    /// A login costs the server about 100 ms of CPU, so requests that fail together share one.
    login: SharedAttempt<Result<()>>,
}

impl User {
    pub(crate) fn of(credentials: &Credentials) -> Option<Arc<Self>> {
        let (name, password) = credentials.user.clone()?;
        Some(Arc::new(Self { name, password, ..Self::default() }))
    }

    pub(crate) fn logins(&self) -> u64 {
        self.logins.load(Ordering::Acquire)
    }

    pub(crate) fn has_token(&self) -> bool {
        self.has_token.load(Ordering::Relaxed)
    }

    pub(crate) fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Relaxed)
    }

    /// Gives the client and its clones a new token. If the server needs no login, they go on without one. So a URL can
    /// get its password before logins are turned on.
    pub(crate) async fn log_in(self: &Arc<Self>, client: &Client, answer_by: Moment) -> Result<()> {
        let this = Arc::downgrade(self);
        let credentials = (self.name.clone(), self.password.clone());
        let mut client = client.clone();
        let login = async move {
            let has_token = match client.update_user(Some(credentials)).await {
                Err(error) if are_logins_off(&error) => client.update_user(None).await.map(|()| false),
                answer => answer.map(|()| true),
            };
            let has_token = has_token.map_err(|error| from_etcd(error).with_effect(Effect::NotApplied));
            let Some(this) = this.upgrade() else { return has_token.map(drop) };
            let is_refused = has_token.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unauthorized);
            this.is_refused.store(is_refused, Ordering::Relaxed);
            this.has_token.store(has_token?, Ordering::Relaxed);
            this.logins.fetch_add(1, Ordering::Release);
            Ok(())
        };
        let in_time = async move {
            let late = || Err(Error::new(ErrorKind::Unavailable, "the server did not answer the login in time"));
            Clock::system().timeout_at(answer_by, login).await.unwrap_or_else(late)
        };
        self.login.join(|| in_time.boxed()).await
    }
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

    /// Adds the certificates to the driver's options.
    pub(crate) fn add(&self, credentials: &Credentials, options: ConnectOptions) -> Result<ConnectOptions> {
        let Credentials { ca, identity, .. } = credentials.clone();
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
