//! [`Throttle`]: a relay that gives a server a low capacity.
//!
//! The relay passes a fixed amount of [`Cost`] per second.

use crate::harness::Message;
use dlock_bench::Result;
use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep_until};

/// The most bytes in one turn of a connection.
const TURN: usize = 256;
/// A turn may begin this far in the past, so that a late timer costs no capacity.
const SLACK: Duration = Duration::from_millis(10);

/// A table saves unused capacity for this long. DynamoDB's five minutes would hide the limit from a short run.
const BURST: Duration = Duration::from_secs(1);
const THROTTLED: &str = r#"{"__type":"com.amazonaws.dynamodb.v20120810#ProvisionedThroughputExceededException"}"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cost {
    /// The bytes of requests, which works for every protocol. So a batch costs in proportion to its size. The
    /// connections take turns, and nothing is refused: further requests wait in their sockets, as they do at a busy
    /// server.
    Bytes,
    /// The writes to DynamoDB. The relay throttles further ones, as a provisioned table does.
    Writes,
}

#[derive(Clone)]
pub(super) struct Throttle {
    pub(super) port: u16,
    state: Arc<Mutex<State>>,
}

struct State {
    cost: usize,
    cost_per_second: f64,
    busy_until: Instant,
}

impl Throttle {
    /// Starts a relay that has no limit yet.
    pub(super) async fn start(server: u16, cost: Cost) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let state = State { cost: 0, cost_per_second: f64::INFINITY, busy_until: Instant::now() };
        let throttle = Self { port: listener.local_addr()?.port(), state: Arc::new(Mutex::new(state)) };
        let serving = throttle.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                // An error closes the connection, which the client notices.
                tokio::spawn(serving.clone().serve(client, server, cost));
            }
        });
        Ok(throttle)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn limit(&self, cost_per_second: f64) {
        self.state().cost_per_second = cost_per_second;
    }

    /// Returns the cost of the requests that have passed, and counts from zero again.
    pub(super) fn take_cost(&self) -> f64 {
        std::mem::take(&mut self.state().cost) as f64
    }

    /// Returns the time at which these bytes may pass.
    fn reserve(&self, bytes: usize) -> Instant {
        let mut state = self.state();
        let time = Duration::from_secs_f64(bytes as f64 / state.cost_per_second);
        state.cost += bytes;
        state.busy_until = state.busy_until.max(Instant::now() - SLACK) + time;
        state.busy_until
    }

    async fn serve(self, mut client: TcpStream, server: u16, cost: Cost) -> Result<()> {
        let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, server)).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        if cost == Cost::Writes {
            return self.serve_table(BufReader::new(client), BufReader::new(server)).await;
        }
        let (requests, mut to_client) = client.split();
        let (mut replies, to_server) = server.split();
        tokio::select! {
            ended = self.pass(requests, to_server) => Ok(ended?),
            ended = tokio::io::copy(&mut replies, &mut to_client) => Ok(ended.map(drop)?),
        }
    }

    async fn serve_table(self, mut client: BufReader<TcpStream>, mut server: BufReader<TcpStream>) -> Result<()> {
        loop {
            let request = Message::read(&mut client).await?;
            if ["PutItem", "UpdateItem", "DeleteItem"].contains(&request.operation()) && !self.take_write_unit() {
                let reply =
                    format!("HTTP/1.1 400 Bad Request\r\ncontent-length: {}\r\n\r\n{THROTTLED}", THROTTLED.len());
                client.write_all(reply.as_bytes()).await?;
            } else {
                request.write(&mut server).await?;
                Message::forward(&mut server, &mut client).await?;
            }
        }
    }

    fn take_write_unit(&self) -> bool {
        let mut state = self.state();
        let now = Instant::now();
        let busy_until = state.busy_until.max(now - BURST) + Duration::from_secs_f64(1.0 / state.cost_per_second);
        if busy_until <= now {
            state.cost += 1;
            state.busy_until = busy_until;
        }
        busy_until <= now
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
