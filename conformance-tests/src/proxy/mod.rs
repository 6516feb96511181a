//! [`Proxy`]: a proxy between clients and their server that can inject faults.

mod connection;
mod forwarder;
mod framing;
mod gateway;
mod in_process;
mod link;
mod rule;
#[doc(hidden)]
pub mod wire;

pub use framing::Framing;
pub use link::Direction;
pub use rule::{Action, Requests, Rule};

use crate::unchecked::stop;
use connection::Connection;
use dlock_core::backend::locked;
use forwarder::Forwarder;
use link::Link;
use std::fmt;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::{AbortHandle, JoinSet};
use wire::Meter;

/// A proxy between clients and their server that can lose, delay, hold back and repeat requests and replies. All
/// connections close when the last clone of the proxy is dropped.
///
/// [`Proxy::any_protocol`] and [`Proxy::tcp`] forward connections to a server. [`Proxy::in_process`] is for stores
/// without TCP. A wrapper around such a store makes each call through [`Proxy::carry`].
#[derive(Clone)]
pub struct Proxy {
    link: Arc<Link>,
    tcp: Option<Arc<Tcp>>,
    /// Whether the suite has found that no request shows its key.
    pub(crate) misses_keys: bool,
}

struct Tcp {
    address: SocketAddr,
    framing: Option<Framing>,
    /// Keeps the port reserved while the proxy refuses connections.
    _port: TcpSocket,
    serving: AbortHandle,
}

impl Drop for Tcp {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

impl Proxy {
    /// Starts a proxy for the server at `upstream` (`host:port`), whatever its protocol is. The proxy takes the bytes
    /// that a client sends at once for a request, and the next bytes from the server for its reply. It does not
    /// support [`Action::Twice`].
    ///
    /// # Errors
    /// Fails if no port is free.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub async fn any_protocol(upstream: impl Into<String>) -> io::Result<Self> {
        Self::listen(None, Link::to(upstream.into())).await
    }

    /// Like [`Proxy::any_protocol`], for a protocol that the proxy can parse. A fault then hits the right reply, even
    /// if a connection carries several requests at a time.
    ///
    /// # Errors
    /// Fails if no port is free.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub async fn tcp(framing: Framing, upstream: impl Into<String>) -> io::Result<Self> {
        Self::listen(Some(framing), Link::to(upstream.into())).await
    }

    async fn listen(framing: Option<Framing>, link: Link) -> io::Result<Self> {
        let port = bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?;
        let address = port.local_addr()?;
        let link = Arc::new(link);
        let serving = tokio::spawn(serve(link.clone(), address, framing)).abort_handle();
        link.applied(false).await;
        Ok(Self { link, tcp: Some(Arc::new(Tcp { address, framing, _port: port, serving })), misses_keys: false })
    }

    /// Creates a proxy that does not listen on a port. Use [`Proxy::carry`] to make calls through it.
    pub fn in_process() -> Self {
        let link = Arc::new(Link::default());
        Self { link, tcp: None, misses_keys: false }
    }

    pub(crate) fn is_tcp(&self) -> bool {
        self.tcp.is_some()
    }

    pub(crate) fn has_unknown_protocol(&self) -> bool {
        self.tcp.as_ref().is_some_and(|tcp| tcp.framing.is_none())
    }

    /// The address that clients connect to.
    ///
    /// # Panics
    /// Panics if this is an in-process proxy.
    pub fn address(&self) -> SocketAddr {
        self.tcp.as_ref().expect("an in-process proxy has no address").address
    }

    /// Applies `action` to the `nth` upcoming request that matches. `nth` starts at 0.
    pub fn on(&self, requests: Requests, nth: usize, action: Action) -> Rule {
        if self.misses_keys && requests.needs_text() {
            stop(
                "no request shows its key to the proxy; let Harness::proxied_client send keys as text or hex digits, \
                 without TLS",
            );
        }
        self.link.add(Rule::new(requests, nth, action))
    }

    /// Starts counting the matching requests. [`Rule::seen`] returns the count.
    pub fn count(&self, requests: Requests) -> Rule {
        self.on(requests, usize::MAX, Action::Pass)
    }

    /// Resets all connections, and refuses new ones until [`Proxy::heal`] is called.
    pub async fn cut(&self) {
        self.link.change(|state| state.cut = true);
        if self.tcp.is_some() {
            self.link.applied(true).await;
        }
    }

    /// Resets all connections. Until [`Proxy::heal`] is called, it answers new ones with an error that no backend
    /// lists.
    pub(crate) async fn fail_as_a_gateway(&self) {
        self.cut().await;
        self.link.change(|state| {
            state.cut = false;
            state.is_failing_gateway = true;
        });
    }

    /// Holds back all data in one direction until [`Proxy::heal`] is called.
    pub fn freeze(&self, way: Direction) {
        self.link.change(|state| state.of(way).frozen = true);
    }

    /// Holds back all data in both directions. Clients can connect, but get no replies.
    pub fn freeze_both(&self) {
        self.freeze(Direction::Up);
        self.freeze(Direction::Down);
    }

    /// Delays all data in one direction by this duration.
    pub fn delay(&self, way: Direction, by: Duration) {
        self.link.change(|state| state.of(way).delay = by);
    }

    /// Until [`Proxy::heal`] is called, faults close their connections normally, as a gateway or a server that shuts
    /// down does.
    pub(crate) fn close_normally(&self) {
        self.link.change(|state| state.closes_normally = true);
    }

    /// Returns the open TCP connections, the oldest one first.
    pub(crate) fn connections(&self) -> Vec<Connection> {
        locked(&self.link.connections).values().cloned().collect()
    }

    /// Until [`Proxy::heal`] is called, new TCP connections don't reach the server. The open ones keep working.
    pub(crate) fn hold_new_connections(&self) {
        self.link.change(|state| state.holds_new_connections = true);
    }

    /// Undoes [`Proxy::cut`], [`Proxy::freeze`] and [`Proxy::delay`], and waits until clients can connect again.
    pub async fn heal(&self) {
        self.link.change(|state| *state = link::State::default());
        if self.tcp.is_some() {
            self.link.applied(false).await;
        }
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy")
            .field("address", &self.tcp.as_ref().map(|tcp| tcp.address))
            .field("link", &self.link)
            .finish()
    }
}

/// Two sockets share the port: one reserves it, and the other accepts connections.
fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    #[cfg(unix)]
    socket.set_reuseport(true)?;
    socket.bind(address)?;
    Ok(socket)
}

async fn serve(link: Arc<Link>, address: SocketAddr, framing: Option<Framing>) {
    loop {
        let cuts = link.until(|state| !state.cut).await.cuts;
        let listener: TcpListener =
            bind(address).and_then(|socket| socket.listen(1024)).expect("another socket keeps the port");
        link.apply(false);
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                biased;
                _ = link.until(|state| state.cuts != cuts) => break,
                accepted = listener.accept() => if let Ok((client, _)) = accepted {
                    connections.spawn(Forwarder::carry(link.clone(), framing, client, Meter::new(link.clone()), cuts));
                },
                Some(_) = connections.join_next() => {}
            }
        }
        drop(listener);
        // `Proxy::cut` also closes the open connections.
        while connections.join_next().await.is_some() {}
        link.apply(true);
    }
}
