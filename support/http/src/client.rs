//! [`HttpClient`]: sends requests over pooled connections.

use crate::connector::{Connector, ProxyError, is_forwarded};
use crate::error::{PROXY_LOGIN, address_of, from_http, no_answer};
use crate::proxy::Proxy;
use crate::reply::Reply;
use crate::tls::{Tls, TlsSettings};
use dlock_core::backend::input::TlsOptions;
use dlock_core::backend::locked;
use dlock_core::{Clock, Moment, Result};
use http::header::PROXY_AUTHORIZATION;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use std::fmt;
use std::sync::Mutex;
use std::time::Duration;

/// Sends HTTP/1.1 requests over reused connections.
pub struct HttpClient {
    tls: TlsSettings,
    proxy: Proxy,
    headers: HeaderMap,
    clock: Clock,
    pool: Mutex<Pool>,
}

struct Pool {
    client: Client<HttpsConnector<Connector>, Full<Bytes>>,
    /// When the most recent reply arrived. Initially, this is the pool's creation time.
    last_reply: Moment,
}

/// The client closes idle connections after this time, because many proxies silently drop connections that are idle for
/// a minute.
const IDLE: Duration = Duration::from_secs(50);
/// A connection is considered dead only if the client has waited at least this long for a reply.
const SHORTEST_SILENCE: Duration = Duration::from_millis(50);

impl HttpClient {
    /// Creates a client, which connects when it is first used. `https` addresses need TLS settings.
    ///
    /// # Errors
    /// [`InvalidConfig`](dlock_core::ErrorKind::InvalidConfig) if a certificate or a key can't be read.
    pub fn new(tls: Option<&Tls>) -> Result<Self> {
        Self::with_options(tls.map(Tls::options).transpose()?.as_ref())
    }

    /// Like [`new`](Self::new), but with the TLS settings of a URL.
    ///
    /// # Errors
    /// [`InvalidConfig`](dlock_core::ErrorKind::InvalidConfig) if no CA certificate is given and the operating system
    /// has none.
    pub fn with_options(tls: Option<&TlsOptions>) -> Result<Self> {
        let tls = TlsSettings::new(tls)?;
        let proxy = Proxy::default();
        let clock = Clock::system();
        let pool = Mutex::new(Pool::new(&tls, &proxy, clock.now()));
        Ok(Self { tls, proxy, headers: HeaderMap::new(), clock, pool })
    }

    /// Sends requests through a proxy. By default, the client uses none, whatever the environment says.
    #[must_use]
    pub fn with_proxy(mut self, proxy: Proxy) -> Self {
        self.proxy = proxy;
        self.reconnect();
        self
    }

    /// Adds these headers to each request. A name may have several values. A request's own headers replace those of the
    /// same name.
    #[must_use]
    pub fn with_headers(mut self, headers: HeaderMap) -> Self {
        self.headers = headers;
        self
    }

    /// Makes the next requests open new connections. Call this if the server's address may have changed.
    pub fn reconnect(&self) {
        *locked(&self.pool) = Pool::new(&self.tls, &self.proxy, self.clock.now());
    }

    /// Sends a request, and returns the complete reply, even if its status reports an error.
    ///
    /// # Cancel safety
    /// If the future is dropped, the server may still carry out the request.
    ///
    /// # Errors
    /// [`Unavailable`](dlock_core::ErrorKind::Unavailable) if there is no complete reply by `answer_by`.
    /// [`Error::effect`](dlock_core::Error::effect) says whether the server may have carried out the request.
    pub async fn send(&self, request: Request<Bytes>, answer_by: Moment) -> Result<Reply> {
        let uri = request.uri().clone();
        let reply = async {
            let (response, sent, received) = self.open(request).await?;
            let (head, body) = response.into_parts();
            let body = body.collect().await.map_err(|error| from_http(error, true))?.to_bytes();
            Ok(Reply { status: head.status, headers: head.headers, body, sent, received })
        };
        let reply = self.clock.timeout_at(answer_by, reply).await.unwrap_or_else(|| Err(no_answer()));
        reply.map_err(|error| error.with_address(address_of(&uri)))
    }

    /// Sends a request, and passes each line of the reply to `is_last` as soon as the line arrives. Returns when
    /// `is_last` returns `true`, or when the reply ends. The reply must begin within `limit`, but may then take any
    /// time.
    ///
    /// # Cancel safety
    /// If the future is dropped, the server may still carry out the request.
    ///
    /// # Errors
    /// [`Unavailable`](dlock_core::ErrorKind::Unavailable) if the reply does not begin in time, or if the connection
    /// breaks.
    pub async fn read_lines(
        &self,
        request: Request<Bytes>,
        limit: Duration,
        mut is_last: impl FnMut(&[u8]) -> bool + Send,
    ) -> Result<()> {
        let opened = self.clock.timeout_at(self.clock.now() + limit, self.open(request)).await;
        let mut body = opened.ok_or_else(no_answer)??.0.into_body();
        let mut line = Vec::new();
        while let Some(frame) = body.frame().await {
            let data = frame.map_err(|error| from_http(error, true))?.into_data().unwrap_or_default();
            for part in data.split_inclusive(|byte| *byte == b'\n') {
                line.extend_from_slice(part);
                if line.ends_with(b"\n") {
                    if is_last(&line) {
                        return Ok(());
                    }
                    line.clear();
                }
            }
        }
        Ok(())
    }

    /// Sends a request, and waits for the headers of the reply. Also returns two local times: when the request was
    /// sent, and when the headers arrived.
    async fn open(&self, mut request: Request<Bytes>) -> Result<(Response<Incoming>, Moment, Moment)> {
        let own = std::mem::replace(request.headers_mut(), self.headers.clone());
        request.headers_mut().extend(own);
        let forwarder = self.proxy.of(request.uri()).filter(|proxy| is_forwarded(request.uri(), proxy));
        if let Some(login) = forwarder.as_ref().and_then(|proxy| proxy.basic_auth()) {
            request.headers_mut().insert(PROXY_AUTHORIZATION, login.clone());
        }
        let mut pending = PendingRequest { client: self, sent: self.clock.now(), is_done: false };
        let response = locked(&self.pool).client.request(request.map(Full::new));
        let response = response.await.map_err(|error| {
            let was_sent = !error.is_connect();
            from_http(error, was_sent)
        });
        let received = self.clock.now();
        pending.is_done = true;
        let response = response?;
        locked(&self.pool).last_reply = received;
        if let Some(proxy) = forwarder.filter(|_| response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED) {
            return Err(from_http(ProxyError::new(&proxy, PROXY_LOGIN), false));
        }
        Ok((response, pending.sent, received))
    }
}

impl Pool {
    fn new(tls: &TlsSettings, proxy: &Proxy, now: Moment) -> Self {
        let mut builder = Client::builder(TokioExecutor::new());
        builder.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE);
        Self { client: builder.build(tls.wrap(Connector { proxy: proxy.clone() })), last_reply: now }
    }
}

struct PendingRequest<'a> {
    client: &'a HttpClient,
    sent: Moment,
    is_done: bool,
}

impl Drop for PendingRequest<'_> {
    /// Replaces all connections if no reply has arrived since this request was sent. If a firewall has silently dropped
    /// the connections, other requests would time out too.
    fn drop(&mut self) {
        let Self { client, sent, is_done } = self;
        let now = client.clock.now();
        if *is_done || now.since(*sent) < SHORTEST_SILENCE {
            return;
        }
        let mut pool = locked(&client.pool);
        if pool.last_reply <= *sent {
            tracing::debug!("the server is silent; connecting again");
            *pool = Pool::new(&client.tls, &client.proxy, now);
        }
    }
}

impl fmt::Debug for HttpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpClient").finish_non_exhaustive()
    }
}
