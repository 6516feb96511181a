//! [`Tls`]: opens TLS connections with the settings of a URL.

#[cfg(not(feature = "tls-no-provider"))]
pub(crate) use missing::{Tls, choose_provider};
#[cfg(feature = "tls-no-provider")]
pub(crate) use present::{Tls, choose_provider};

#[cfg(feature = "tls-no-provider")]
mod present {
    use crate::connection::socket::Socket;
    use dlock_core::backend::first_success;
    use dlock_core::backend::input::{TlsOptions, crypto_provider};
    use dlock_core::{Clock, Result, StoreUrl};
    use redis::aio::MultiplexedConnection;
    use redis::io::tcp::socket2::SockRef;
    use redis::{AsyncConnectionConfig, ConnectionInfo, RedisResult};
    use std::io;
    use std::net::IpAddr;
    use std::sync::Arc;
    use tokio::net::{TcpStream, lookup_host};
    use tokio_rustls::TlsConnector;
    use tokio_rustls::client::TlsStream;
    use tokio_util::task::AbortOnDropHandle;

    /// The `redis` crate does not accept a rustls configuration, so this type opens the stream.
    #[derive(Clone)]
    pub(crate) struct Tls {
        connector: TlsConnector,
        options: Arc<TlsOptions>,
        /// The first host of the URL.
        url_host: String,
    }

    impl Tls {
        /// Reads the certificate files of a URL.
        pub(crate) fn from_url(url: &StoreUrl) -> Result<Self> {
            let options = TlsOptions::from_url(url)?;
            let connector = TlsConnector::from(Arc::new(options.client_config()?));
            let url_host = url.hosts().first().map(|host| host.name.clone()).unwrap_or_default();
            Ok(Self { connector, options: Arc::new(options), url_host })
        }

        pub(crate) async fn open(
            &self,
            host: &str,
            port: u16,
            settings: &ConnectionInfo,
            config: &AsyncConnectionConfig,
        ) -> RedisResult<Socket> {
            let is_address = |host: &str| host.parse::<IpAddr>().is_ok();
            let stream = match self.handshake(host, port, host, settings).await {
                // Clusters and Sentinels name their servers by IP address, but the certificates often have only the
                // name in the URL.
                Err(error)
                    if error.kind() == io::ErrorKind::InvalidData
                        && is_address(host)
                        && !is_address(&self.url_host) =>
                {
                    self.handshake(host, port, &self.url_host, settings).await?
                }
                stream => stream?,
            };
            let (connection, driver) =
                MultiplexedConnection::new_with_config(settings.redis_settings(), stream, config.clone()).await?;
            Ok(Socket { connection, _driver: Some(AbortOnDropHandle::new(tokio::spawn(driver))) })
        }

        /// Connects to `host`, and checks that the server's certificate is valid for `name`.
        async fn handshake(
            &self,
            host: &str,
            port: u16,
            name: &str,
            settings: &ConnectionInfo,
        ) -> io::Result<TlsStream<TcpStream>> {
            let name = self.options.server_name(name).map_err(io::Error::other)?;
            let attempts: Vec<_> = lookup_host((host, port)).await?.map(TcpStream::connect).collect();
            let stream = first_success(&Clock::system(), attempts).await;
            let stream = stream
                .map_err(|mut errors| errors.pop().unwrap_or_else(|| io::Error::other("the host has no address")))?;
            stream.set_nodelay(true)?;
            if let Some(keepalive) = settings.tcp_settings().keepalive() {
                SockRef::from(&stream).set_tcp_keepalive(keepalive)?;
            }
            self.connector.connect(name, stream).await
        }
    }

    /// For a program's own client, the `redis` crate uses the process's crypto provider, and panics if it can't tell
    /// which that is.
    pub(crate) fn choose_provider() -> Result<()> {
        let _ = (*crypto_provider()?).clone().install_default();
        Ok(())
    }
}

#[cfg(not(feature = "tls-no-provider"))]
mod missing {
    use crate::connection::socket::Socket;
    use dlock_core::{Error, ErrorKind, Result, StoreUrl};
    use redis::{AsyncConnectionConfig, ConnectionInfo, RedisResult};

    #[derive(Clone)]
    pub(crate) enum Tls {}

    impl Tls {
        pub(crate) fn from_url(_: &StoreUrl) -> Result<Self> {
            Err(Error::new(ErrorKind::Unsupported, "rediss URLs need the cargo feature \"tls\" of dlock-redis"))
        }

        pub(crate) fn open(
            &self,
            _: &str,
            _: u16,
            _: &ConnectionInfo,
            _: &AsyncConnectionConfig,
        ) -> std::future::Ready<RedisResult<Socket>> {
            match *self {}
        }
    }

    pub(crate) fn choose_provider() -> Result<()> {
        Ok(())
    }
}
