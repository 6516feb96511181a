//! No API: lets dlock's own fixtures and chaos tests use a [`Proxy`] as a network between two programs.

use super::Proxy;
use super::connection::Connection;
use super::link::{Direction, Link, State};
use dlock_core::backend::locked;
use std::io;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The faults of all connections. By default, the proxy forwards everything immediately.
#[derive(Clone, Copy, Debug, Default)]
pub struct Disturbance {
    /// The proxy resets all connections, and refuses new ones.
    pub disconnected: bool,
    /// The proxy holds back what the clients send.
    pub holds_requests: bool,
    /// The proxy holds back what the server sends.
    pub holds_replies: bool,
    /// When the server sends a reply, the proxy drops the reply and resets the connection.
    pub loses_replies: bool,
    /// The delay in each direction.
    pub delay: Duration,
}

/// What has passed a proxy.
#[derive(Debug, Default)]
pub struct Traffic {
    /// The number of connections so far.
    pub connections: AtomicUsize,
    /// The number of connections that their clients have not closed.
    pub open: AtomicUsize,
    /// The largest value of `open` so far.
    pub most_open: AtomicUsize,
    /// How often a client has sent something first, or after a reply.
    pub exchanges: AtomicUsize,
    /// All bytes from the clients, unless this is `None`.
    pub sent: Mutex<Option<Vec<u8>>>,
    /// The proxy discards the data of connections with a smaller number, and closes neither side.
    pub silent_below: AtomicUsize,
}

/// Starts a proxy whose delays are not rounded to whole milliseconds, and also apply to the end of a connection.
///
/// # Errors
/// Fails if no port is free.
pub async fn start(upstream: String) -> io::Result<Proxy> {
    let proxy = Proxy::listen(None, Link::wire(upstream)).await?;
    proxy.close_normally();
    Ok(proxy)
}

/// Returns the proxy's counters.
pub fn traffic(proxy: &Proxy) -> &Traffic {
    &proxy.link.traffic
}

/// Sends new connections to another server.
pub fn lead_to(proxy: &Proxy, upstream: String) {
    *locked(&proxy.link.upstream) = upstream;
}

/// Replaces the faults of all connections.
pub fn disturb(proxy: &Proxy, disturbance: Disturbance) {
    proxy.link.change(|state| {
        let Disturbance { disconnected, holds_requests, holds_replies, loses_replies, delay } = disturbance;
        *state = State::default();
        state.cut = disconnected;
        state.loses_replies = loses_replies;
        state.closes_normally = !disconnected && !loses_replies;
        for (way, is_frozen) in [(Direction::Up, holds_requests), (Direction::Down, holds_replies)] {
            state.of(way).frozen = is_frozen;
            state.of(way).delay = delay;
        }
    });
}

/// Counts the [`Traffic`] of one connection.
pub(super) struct Meter {
    link: Arc<Link>,
    number: usize,
    pub(super) connection: Connection,
    is_open: AtomicBool,
    waits_for_reply: AtomicBool,
}

impl Meter {
    pub(super) fn new(link: Arc<Link>) -> Self {
        let traffic = &link.traffic;
        let number = traffic.connections.fetch_add(1, SeqCst);
        traffic.most_open.fetch_max(traffic.open.fetch_add(1, SeqCst) + 1, SeqCst);
        let connection = Connection::default();
        locked(&link.connections).insert(number, connection.clone());
        Self { link, number, connection, is_open: AtomicBool::new(true), waits_for_reply: AtomicBool::new(false) }
    }

    pub(super) fn is_silent(&self) -> bool {
        self.connection.is_silent() || self.number < self.link.traffic.silent_below.load(SeqCst)
    }

    pub(super) fn count(&self, way: Direction, bytes: &[u8]) {
        let has_waited = self.waits_for_reply.swap(way == Direction::Up, SeqCst);
        if way == Direction::Up {
            self.link.traffic.exchanges.fetch_add(usize::from(!has_waited), SeqCst);
            locked(&self.link.traffic.sent).iter_mut().for_each(|sent| sent.extend_from_slice(bytes));
        }
    }

    pub(super) fn close(&self) {
        locked(&self.link.connections).remove(&self.number);
        self.link.traffic.open.fetch_sub(usize::from(self.is_open.swap(false, SeqCst)), SeqCst);
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.close();
    }
}
