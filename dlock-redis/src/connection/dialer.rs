//! [`Dialer`]: opens a connection to an address, and logs in.

use super::socket::Socket;
use super::tls::Tls;
use crate::credentials::Login;
use crate::error::from_redis;
use crate::topology::address::Address;
use dlock_core::{Error, Result};
use redis::io::tcp::socket2::TcpKeepalive;
use redis::{
    AsyncConnectionConfig, Client, ConnectionAddr, ConnectionInfo, ProtocolVersion, PushInfo, RedisResult,
    ServerErrorKind,
};
use std::convert::Infallible;
use std::time::Duration;

/// Gateways forget a connection after a minute or more without traffic.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// The settings that all servers of a deployment share.
#[derive(Clone)]
pub(crate) struct Dialer {
    /// The user, the database and the TCP settings. A program's own client also keeps its TLS settings here.
    settings: ConnectionInfo,
    /// The TLS settings of a URL.
    tls: Option<Tls>,
    pub(crate) login: Login,
    /// The second try, if the server demands a password and the first try had none.
    pub(crate) if_password_is_needed: Option<Box<Dialer>>,
}

impl Dialer {
    pub(crate) fn new(settings: ConnectionInfo, tls: Option<Tls>, login: Login) -> Self {
        // Notifications arrive on the connection that carries the requests, which only RESP3 allows.
        let redis = settings.redis_settings().clone().set_protocol(ProtocolVersion::RESP3);
        let mut tcp = settings.tcp_settings().clone().set_nodelay(true);
        if tcp.keepalive().is_none() {
            tcp = tcp.set_keepalive(TcpKeepalive::new().with_time(KEEPALIVE));
        }
        let settings = settings.set_redis_settings(redis).set_tcp_settings(tcp);
        Self { settings, tls, login, if_password_is_needed: None }
    }

    /// The address and the settings of a program's own client.
    pub(crate) fn of_client(client: &Client) -> Result<(Self, Address)> {
        let settings = client.get_connection_info();
        let address = match settings.addr().clone() {
            ConnectionAddr::Tcp(host, port) => Address::Tcp { host, port },
            ConnectionAddr::TcpTls { host, port, .. } => {
                crate::connection::tls::choose_provider()?;
                Address::Tcp { host, port }
            }
            ConnectionAddr::Unix(path) => Address::Unix(path),
            _ => return Err(Error::invalid_config("the client's address is not supported; use TCP or a Unix socket")),
        };
        Ok((Self::new(settings.clone(), None, Login::InSettings), address))
    }

    /// Returns a copy that logs in as `other` does.
    pub(crate) fn with_login_of(&self, other: &Self) -> Self {
        let redis = other.settings.redis_settings().clone().set_db(0);
        Self::new(self.settings.clone().set_redis_settings(redis), self.tls.clone(), other.login.clone())
    }

    pub(crate) fn database(&self) -> i64 {
        self.settings.redis_settings().db()
    }

    /// Returns a copy for the database of a URL. If this dialer has no login or no TLS, the copy has those of the URL.
    pub(crate) fn completed_by(&self, of_url: Self) -> Self {
        let has_login = !matches!(self.login, Login::InSettings) || self.settings.redis_settings().password().is_some();
        let mut dialer = if has_login { self.clone() } else { self.with_login_of(&of_url) };
        let redis = dialer.settings.redis_settings().clone().set_db(of_url.database());
        dialer.settings = dialer.settings.set_redis_settings(redis);
        dialer.if_password_is_needed =
            of_url.if_password_is_needed.as_deref().map(|second| Box::new(self.completed_by(second.clone())));
        if !matches!(dialer.settings.addr(), ConnectionAddr::TcpTls { .. }) {
            dialer.tls = dialer.tls.or(of_url.tls);
        }
        dialer
    }

    /// Connects and logs in, without a time limit. `on_push` receives the server's messages.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub(crate) async fn dial(
        &self,
        address: &Address,
        on_push: impl Fn(PushInfo) + Send + Sync + 'static,
    ) -> Result<Socket> {
        let config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        let config = config.set_push_sender(move |push| {
            on_push(push);
            Ok::<_, Infallible>(())
        });
        let socket = match (self.try_login(address, &config).await?, &self.if_password_is_needed) {
            (Err(error), Some(second)) if error.code() == Some("NOAUTH") => second.try_login(address, &config).await?,
            (socket, _) => socket,
        };
        socket.map_err(from_redis)
    }

    /// The outer error means that the password is not available.
    async fn try_login(&self, address: &Address, config: &AsyncConnectionConfig) -> Result<RedisResult<Socket>> {
        let redis = self.login.apply(self.settings.redis_settings().clone()).await?;
        let settings = self.settings.clone().set_redis_settings(redis);
        Ok(match Box::pin(self.open(address.clone(), settings.clone(), config)).await {
            Err(error) if self.database() != 0 && error.kind() == ServerErrorKind::ResponseError.into() => {
                Box::pin(self.open_and_select(address.clone(), settings, config)).await
            }
            opened => opened,
        })
    }

    /// The `redis` crate drops the code of a refused `SELECT`, which tells a busy server from a missing permission. So
    /// after such a refusal, the dialer sends that command itself.
    async fn open_and_select(
        &self,
        address: Address,
        settings: ConnectionInfo,
        config: &AsyncConnectionConfig,
    ) -> RedisResult<Socket> {
        let redis = settings.redis_settings().clone().set_db(0);
        let mut socket = self.open(address, settings.set_redis_settings(redis), config).await?;
        redis::cmd("SELECT").arg(self.database()).exec_async(&mut socket.connection).await?;
        Ok(socket)
    }

    async fn open(
        &self,
        address: Address,
        settings: ConnectionInfo,
        config: &AsyncConnectionConfig,
    ) -> RedisResult<Socket> {
        let address = match (address, &self.tls, settings.addr().clone()) {
            (Address::Tcp { host, port }, Some(tls), _) => return tls.open(&host, port, &settings, config).await,
            (Address::Tcp { host, port }, None, ConnectionAddr::TcpTls { insecure, tls_params, .. }) => {
                ConnectionAddr::TcpTls { host, port, insecure, tls_params }
            }
            (Address::Tcp { host, port }, None, _) => ConnectionAddr::Tcp(host, port),
            (Address::Unix(path), ..) => ConnectionAddr::Unix(path),
        };
        let client = Client::open(settings.set_addr(address))?;
        Ok(Socket { connection: client.get_multiplexed_async_connection_with_config(config).await?, _driver: None })
    }
}
