//! [`Throttle`]: a relay that gives a server a low capacity.
//!
//! The relay passes a fixed number of request bytes per second, which works for every protocol. So a batch costs in proportion to its
//! size. The connections take turns, and nothing is refused: further requests wait in their sockets, as they do at a busy server.

use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep_until};

/// The most bytes in one turn of a connection.
const TURN: usize = 256;
/// A turn may begin this far in the past, so that a late timer costs no capacity.
const SLACK: Duration = Duration::from_millis(10);

#[derive(Clone)]
pub(super) struct Throttle {
    pub(super) port: u16,
    state: Arc<Mutex<State>>,
}

struct State {
    bytes: usize,
    bytes_per_second: f64,
    busy_until: Instant,
}

impl Throttle {
    /// Starts a relay that has no limit yet.
    pub(super) async fn start(server: u16) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let state = State { bytes: 0, bytes_per_second: f64::INFINITY, busy_until: Instant::now() };
        let throttle = Self { port: listener.local_addr()?.port(), state: Arc::new(Mutex::new(state)) };
        let serving = throttle.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                // An error closes the connection, which the client notices.
                tokio::spawn(serving.clone().serve(client, server));
            }
        });
        Ok(throttle)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn limit(&self, bytes_per_second: f64) {
        self.state().bytes_per_second = bytes_per_second;
    }

    /// Returns the bytes of the requests, and counts from zero again.
    pub(super) fn take_bytes(&self) -> f64 {
        std::mem::take(&mut self.state().bytes) as f64
    }

    /// Returns the time at which these bytes may pass.
    fn reserve(&self, bytes: usize) -> Instant {
        let mut state = self.state();
        let time = Duration::from_secs_f64(bytes as f64 / state.bytes_per_second);
        state.bytes += bytes;
        state.busy_until = state.busy_until.max(Instant::now() - SLACK) + time;
        state.busy_until
    }

    async fn serve(self, mut client: TcpStream, server: u16) -> io::Result<()> {
        let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, server)).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let (requests, mut to_client) = client.split();
        let (mut replies, to_server) = server.split();
        tokio::select! {
            ended = self.pass(requests, to_server) => ended,
            ended = tokio::io::copy(&mut replies, &mut to_client) => ended.map(drop),
        }
    }

    async fn pass(&self, mut requests: ReadHalf<'_>, mut to_server: WriteHalf<'_>) -> io::Result<()> {
        let mut bytes = [0; TURN];
        while let length @ 1.. = requests.read(&mut bytes).await? {
            sleep_until(self.reserve(length)).await;
            to_server.write_all(&bytes[..length]).await?;
        }
        Ok(())
    }
}
