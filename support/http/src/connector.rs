//! [`Connector`]: opens connections, directly or through a proxy.

use crate::proxy::Proxy;
use crate::tls::TlsSettings;
use dlock_core::backend::input::TlsOptions;
use http::Uri;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::Intercept;
use std::error::Error as StdError;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};
use tower_service::Service;

type BoxError = Box<dyn StdError + Send + Sync>;

/// The time limit for connecting. It is short, so that an unreachable server is detected quickly.
const CONNECT: Duration = Duration::from_secs(2);
/// The idle time before the first TCP keepalive probe. Also used as the interval between probes.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

#[derive(Clone, Default)]
pub(crate) struct Connector {
    pub(crate) proxy: Proxy,
}

/// A connection to the server or to a proxy.
pub(crate) struct Stream {
    inner: <HttpsConnector<HttpConnector> as Service<Uri>>::Response,
    /// Whether a proxy reads the requests, which must then contain the server's address.
    is_forwarded: bool,
}

/// The client could not connect through the proxy.
#[derive(Debug)]
pub(crate) struct ProxyError {
    /// The proxy's address, without a user or a password.
    pub(crate) proxy: String,
    source: BoxError,
}

/// Whether the proxy forwards each request to this server, instead of opening a tunnel. Many proxies allow tunnels only
/// for `https`.
pub(crate) fn is_forwarded(server: &Uri, proxy: &Intercept) -> bool {
    server.scheme_str() == Some("http") && matches!(proxy.uri().scheme_str(), Some("http" | "https"))
}

fn tcp() -> HttpConnector {
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(CONNECT));
    connector.set_keepalive(Some(KEEP_ALIVE));
    connector.set_keepalive_interval(Some(KEEP_ALIVE));
    connector
}

fn with_default_port(uri: &Uri, port: u16) -> Result<Uri, BoxError> {
    Ok(format!("http://{}:{}", uri.host().unwrap_or_default(), uri.port_u16().unwrap_or(port)).parse()?)
}

async fn connect_through(proxy: &Intercept, server: Uri) -> Result<Stream, BoxError> {
    let address = proxy.uri().clone();
    let is_forwarded = is_forwarded(&server, proxy);
    let inner = if matches!(address.scheme_str(), Some("socks5" | "socks5h")) {
        let mut socks = SocksV5::new(with_default_port(&address, 1080)?, tcp());
        if let Some((user, password)) = proxy.raw_auth() {
            socks = socks.with_auth(user.to_owned(), password.to_owned());
        }
        let port = if server.scheme_str() == Some("https") { 443 } else { 80 };
        MaybeHttpsStream::Http(socks.call(with_default_port(&server, port)?).await?)
    } else {
        // The server's TLS settings don't apply to the proxy.
        let tls = (address.scheme_str() == Some("https")).then(TlsOptions::default);
        let mut connector = TlsSettings::new(tls.as_ref())?.wrap(tcp());
        if is_forwarded {
            connector.call(address).await?
        } else {
            let mut tunnel = Tunnel::new(address, connector);
            if let Some(login) = proxy.basic_auth() {
                tunnel = tunnel.with_auth(login.clone());
            }
            tunnel.call(server).await?
        }
    };
    Ok(Stream { inner, is_forwarded })
}

impl Service<Uri> for Connector {
    type Response = Stream;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Stream, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let proxy = self.proxy.of(&server);
        Box::pin(async move {
            let Some(proxy) = proxy else {
                return Ok(Stream { inner: MaybeHttpsStream::Http(tcp().call(server).await?), is_forwarded: false });
            };
            connect_through(&proxy, server).await.map_err(|source| ProxyError::new(&proxy, source).into())
        })
    }
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        self.inner.connected().proxy(self.is_forwarded)
    }
}

impl Read for Stream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buffer)
    }
}

impl Write for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

impl ProxyError {
    pub(crate) fn new(proxy: &Intercept, source: impl Into<BoxError>) -> Self {
        // The authority still contains a part of a password that has an unescaped `@`.
        let authority = proxy.uri().authority().and_then(|authority| authority.as_str().rsplit('@').next());
        Self { proxy: authority.unwrap_or_default().to_owned(), source: source.into() }
    }
}

impl fmt::Display for ProxyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("proxy error")
    }
}

impl StdError for ProxyError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(&*self.source)
    }
}
