//! [`RedisBuilder`], and the other ways to connect, which build on it.

use crate::backend::RedisBackend;
use crate::connect::{driver, driver_that};
use crate::connection::context::Context;
use crate::connection::dialer::Dialer;
use crate::connection::protections::Protections;
use crate::connection::{Connection, Entry};
use crate::credentials::{Credentials, Login};
use crate::listing::catalog::Catalog;
use crate::topology::sentinel::Sentinels;
use dlock_core::backend::Driver;
use dlock_core::{Config, Error, LocksBuilder, Result, StoreUrl};
use futures_util::{FutureExt, TryFutureExt};
use redis::Client;
use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// Connects a [`RedisBackend`] with settings that a URL can't hold: a program's own `redis` client, or a function that
/// supplies passwords.
///
/// ```no_run
/// # mod dlocks { pub use dlock_redis as redis; pub fn registry() -> dlock_core::Registry { dlock_core::Registry::new() } }
/// use dlocks::redis::{Credentials, RedisBuilder};
///
/// # async fn fetch_token() -> std::io::Result<String> { Ok(String::new()) }
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let client = redis::Client::open("redis://app@cache.internal")?;
/// let driver = RedisBuilder::from_client(&client)?
///     .credentials(|| async { fetch_token().await.map(Credentials::new) })
///     .into_driver();
/// let locks = dlocks::registry().with(driver).connect("redis://cache.internal?prefix=shop").await?;
/// # Ok(())
/// # }
/// ```
#[must_use]
#[non_exhaustive]
pub struct RedisBuilder {
    dialer: Dialer,
    entry: Entry,
    op_timeout: Duration,
    protections: Protections,
    is_read_only: bool,
    /// The prefix of the URL, which the client adds to each key.
    prefix: String,
    pub(crate) catalog: Option<Arc<Catalog>>,
}

impl RedisBuilder {
    fn new(dialer: Dialer, entry: Entry, protections: Protections) -> Self {
        Self {
            dialer,
            entry,
            op_timeout: LocksBuilder::OP_TIMEOUT,
            protections,
            is_read_only: false,
            prefix: String::new(),
            catalog: None,
        }
    }

    /// Takes the settings from a URL, and reads the certificate files that it names.
    ///
    /// # Errors
    /// [`InvalidConfig`](dlock_core::ErrorKind::InvalidConfig) if the URL or a file is wrong.
    pub fn from_url(url: &StoreUrl) -> Result<Self> {
        let (dialer, entry, protections) = crate::config::read(driver(), url)?;
        let op_timeout = Config::op_timeout_of(url)?;
        let prefix = url.param("prefix").unwrap_or_default().to_owned();
        Ok(Self { op_timeout, is_read_only: url.is_read_only(), prefix, ..Self::new(dialer, entry, protections) })
    }

    /// Takes the address, the database, the credentials and the TLS settings from a client of the `redis` crate. The
    /// address may be any node of a cluster. The backend opens its own connections.
    ///
    /// # Errors
    /// [`InvalidConfig`](dlock_core::ErrorKind::InvalidConfig) if the address is neither TCP nor a Unix socket.
    pub fn from_client(client: &Client) -> Result<Self> {
        let (dialer, address) = Dialer::of_client(client)?;
        Ok(Self::new(dialer, Entry::Seeds(vec![address]), Protections::of_environment()?))
    }

    /// Asks these Sentinels for the primary of `service`. The builder's own address is then unused, but its other
    /// settings apply to the primary.
    ///
    /// # Errors
    /// [`InvalidConfig`](dlock_core::ErrorKind::InvalidConfig) if `sentinels` is empty.
    pub fn sentinels(mut self, service: impl Into<String>, sentinels: &[Client]) -> Result<Self> {
        if sentinels.is_empty() {
            return Err(Error::invalid_config("the list of Sentinels is empty; name at least one"));
        }
        let servers = sentinels.iter().map(Dialer::of_client).collect::<Result<_>>()?;
        self.entry = Entry::Sentinels(Sentinels::new(service.into(), servers));
        Ok(self)
    }

    /// Calls `provider` before each new connection, for passwords that expire, such as the access tokens of a cloud. If
    /// the server closes a connection whose token has expired, the backend connects again and keeps its locks.
    pub fn credentials<F, E>(mut self, provider: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Credentials, E>> + Send + 'static,
        E: Into<Box<dyn StdError + Send + Sync>>,
    {
        self.dialer.login = Login::Provider(Arc::new(move || provider().map_err(|error| error.into()).boxed()));
        self
    }

    /// A grant or a renewal counts only when this many replicas have it. By default, a client of Sentinels or of a
    /// cluster waits for all replicas that respond. The [crate documentation](crate#replicas) explains the difference.
    pub fn wait_replicas(mut self, replicas: u16) -> Self {
        self.protections.wait_replicas = Some(replicas);
        self
    }

    /// The timeout for opening a connection. Replicas get a fifth of this time to confirm a write. The default is 5
    /// s.
    pub fn op_timeout(mut self, op_timeout: Duration) -> Self {
        self.op_timeout = op_timeout;
        self
    }

    /// Returns a driver that uses this builder's credentials, TLS, Sentinels and `wait_replicas` for each URL that
    /// names one of its servers. See [`driver_with`](crate::driver_with).
    pub fn into_driver(self) -> Driver {
        let can_change = self.dialer.login.can_change();
        driver_that(move |of_url| Ok(self.apply_to(of_url))).with_changing_credentials(move |_| can_change)
    }

    pub(crate) fn apply_to(&self, mut of_url: Self) -> Self {
        if self.entry.overlaps(&of_url.entry) {
            if self.dialer.database() != 0 && of_url.dialer.database() == 0 {
                tracing::warn!("the locks are in the URL's database 0, and not in that of the program's own client");
            }
            of_url.dialer = self.dialer.completed_by(of_url.dialer);
            of_url.protections.wait_replicas = of_url.protections.wait_replicas.max(self.protections.wait_replicas);
            if matches!(self.entry, Entry::Sentinels(_)) {
                of_url.entry = self.entry.clone();
            }
        } else {
            tracing::warn!(
                "the URL names another Redis server than the program's own client, so only the URL's settings apply"
            );
        }
        of_url
    }

    /// Connects.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// The same errors as [`RedisBackend::connect`].
    pub async fn connect(self) -> Result<RedisBackend> {
        if self.op_timeout.is_zero() {
            return Err(Error::invalid_config("op_timeout is zero; use a duration such as 5s"));
        }
        let context = Context::new(self.dialer, self.op_timeout, self.protections, self.is_read_only);
        Ok(RedisBackend::new(Connection::open(context, self.entry).await?, self.catalog, self.prefix))
    }
}

impl fmt::Debug for RedisBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("RedisBuilder");
        debug.field("op_timeout", &self.op_timeout).field("protections", &self.protections).finish_non_exhaustive()
    }
}

impl RedisBackend {
    /// Connects to a server, a cluster, or the primary that Sentinels name. The [crate documentation](crate#url) lists
    /// the forms of the URL. This waits for the [pause](crate#the-pause) of a new server.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// - [`Unavailable`](dlock_core::ErrorKind::Unavailable): the server does not reply within the URL's `op_timeout`.
    /// - [`Unauthorized`](dlock_core::ErrorKind::Unauthorized): the server rejects the credentials, or the user may not
    ///   subscribe, publish or run scripts.
    /// - [`InvalidConfig`](dlock_core::ErrorKind::InvalidConfig): the URL is wrong, or leads to a replica or another
    ///   wrong kind of server. The error for a replica is [passing](dlock_core::Error::is_passing), because a failover
    ///   may be its cause. A server that may [evict any key](crate#eviction) is refused too.
    /// - [`Unsupported`](dlock_core::ErrorKind::Unsupported): the server lacks RESP3 or scripts.
    pub async fn connect(url: &StoreUrl) -> Result<Self> {
        RedisBuilder::from_url(url)?.connect().await
    }

    /// Connects with the settings of a program's own client. [`RedisBuilder`] has more options.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// The same errors as [`RedisBackend::connect`].
    pub async fn from_client(client: &redis::Client) -> Result<Self> {
        RedisBuilder::from_client(client)?.connect().await
    }
}
