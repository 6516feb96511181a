//! [`Forwarder`]: forwards one connection through the proxy.

use super::framing::{Framing, ProtocolParser, ServerUnit};
use super::gateway;
use super::link::{Direction, Link};
use super::rule::{Action, Rule};
use super::wire::Meter;
use dlock_core::backend::locked;
use std::collections::{HashMap, VecDeque};
use std::future::pending;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

pub(super) struct Forwarder {
    link: Arc<Link>,
    state: Mutex<ConnectionState>,
    /// Whether the connection is stalled: it stays open, but the proxy forwards no more data.
    stalled: watch::Sender<bool>,
}

struct ConnectionState {
    parser: Box<dyn ProtocolParser>,
    /// What to do with each expected reply, by request id.
    awaited: HashMap<u64, VecDeque<Awaited>>,
    /// Whether the server has closed the connection.
    is_over: bool,
}

enum Awaited {
    /// The rule's action says whether to forward, cut or drop the reply.
    By(Rule),
    /// Drop the reply to the second copy of a request.
    Copy,
}

/// An error that tells the proxy to reset the connection.
struct Reset;

impl From<io::Error> for Reset {
    fn from(_: io::Error) -> Self {
        Reset
    }
}

/// The data received from one side, with arrival times.
type Input = mpsc::UnboundedReceiver<io::Result<(Instant, Vec<u8>)>>;

/// Reads data as soon as it arrives, because delays are measured from its arrival.
async fn read_ahead(
    mut from: ReadHalf<'_>,
    way: Direction,
    meter: &Meter,
    input: mpsc::UnboundedSender<io::Result<(Instant, Vec<u8>)>>,
) -> Result<(), Reset> {
    let mut bytes = Vec::with_capacity(1 << 16);
    let ended = loop {
        bytes.clear();
        match from.read_buf(&mut bytes).await {
            Ok(1..) if meter.is_silent() => {}
            Ok(1..) => {
                meter.count(way, &bytes);
                if input.send(Ok((Instant::now(), bytes.clone()))).is_err() {
                    return Ok(());
                }
            }
            ended => break ended,
        }
    };
    if way == Direction::Up {
        meter.close();
    }
    if meter.is_silent() {
        pending::<()>().await;
    }
    if let Err(error) = ended {
        let _has_ended = input.send(Err(error));
    }
    Ok(())
}

/// Removes the first bytes of a buffer. In a debug build, `drain` and `collect` would copy them one by one.
fn take(buffer: &mut Vec<u8>, length: usize) -> Vec<u8> {
    let bytes = buffer[..length].to_vec();
    buffer.drain(..length);
    bytes
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.state().end();
    }
}

impl Forwarder {
    /// Forwards a client's connection until one side closes it, a case resets it, or the number of cuts is no longer
    /// `cuts`.
    pub(super) async fn carry(
        link: Arc<Link>,
        framing: Option<Framing>,
        mut client: TcpStream,
        meter: Meter,
        cuts: u64,
    ) {
        if link.state().is_failing_gateway {
            let _client_has_left = gateway::refuse(framing, &mut client).await;
            return;
        }
        let ended = async {
            link.until(|state| !state.holds_new_connections).await;
            let upstream = locked(&link.upstream).clone();
            let mut server = TcpStream::connect(upstream).await?;
            server.set_nodelay(true)?;
            client.set_nodelay(true)?;
            let state = Mutex::new(ConnectionState {
                parser: Framing::parser(framing),
                awaited: HashMap::new(),
                is_over: false,
            });
            let forwarder = Forwarder { link: link.clone(), state, stalled: watch::Sender::new(false) };
            let (from_client, to_client) = client.split();
            let (from_server, to_server) = server.split();
            let (client_input, client_sent) = mpsc::unbounded_channel();
            let (server_input, server_sent) = mpsc::unbounded_channel();
            tokio::try_join!(
                read_ahead(from_client, Direction::Up, &meter, client_input),
                read_ahead(from_server, Direction::Down, &meter, server_input),
                forwarder.to_server(client_sent, to_server),
                forwarder.to_client(server_sent, to_client)
            )
        };
        let reset = tokio::select! {
            biased;
            _ = link.until(|state| state.cuts != cuts) => true,
            () = meter.connection.until_reset() => true,
            ended = ended => ended.is_err(),
        };
        if reset && !link.state().closes_normally {
            // Without a reset, the client would see the connection close normally.
            #[allow(deprecated, reason = "`set_zero_linger` needs a newer tokio, and a zero linger never blocks")]
            let _ = client.set_linger(Some(std::time::Duration::ZERO));
        }
    }

    fn state(&self) -> MutexGuard<'_, ConnectionState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits forever if the proxy has stalled the connection.
    async fn wait_if_stalled(&self) {
        if *self.stalled.borrow() {
            pending::<()>().await;
        }
    }

    async fn to_server(&self, mut from: Input, mut to: WriteHalf<'_>) -> Result<(), Reset> {
        let mut buffer = Vec::new();
        let mut held = None;
        let mut arrived = Instant::now();
        loop {
            loop {
                let unit = self.state().parser.next_from_client(&buffer);
                let Some(unit) = unit else { break };
                let bytes = take(&mut buffer, unit.length);
                self.link.passes(Direction::Up, arrived).await;
                self.wait_if_stalled().await;
                if unit.cancels.is_some_and(|id| self.state().is_held(id)) {
                    continue;
                }
                let rule = unit.request.and_then(|id| self.link.rule_for(&bytes).map(|rule| (id, rule)));
                match rule {
                    None => to.write_all(&bytes).await?,
                    Some((id, rule)) => {
                        self.request(id, &rule, &bytes, &mut to).await?;
                        held = held.or(Some(rule).filter(|rule| rule.action() == Action::Hold));
                    }
                }
            }
            if let Some(Ok((at, bytes))) = from.recv().await {
                arrived = at;
                buffer.extend(bytes);
            } else {
                self.wait_if_stalled().await;
                if let Some(rule) = &held {
                    // Keep the connection open, because a server may drop the request of a client that has
                    // disconnected.
                    rule.answered().await;
                }
                self.link.end_passes(Direction::Up).await;
                // Ignore the error, because the server may already have closed the connection.
                let _ = to.shutdown().await;
                return Ok(());
            }
        }
    }

    /// Forwards, delays, repeats or drops a request, according to its rule.
    async fn request(&self, id: u64, rule: &Rule, bytes: &[u8], to: &mut WriteHalf<'_>) -> Result<(), Reset> {
        let half = bytes.len() / 2;
        match rule.action() {
            Action::Refuse | Action::LoseRequest => {
                rule.trigger();
                return Err(Reset);
            }
            Action::CutRequest => {
                to.write_all(&bytes[..half]).await?;
                rule.trigger();
                return Err(Reset);
            }
            Action::Hold => {
                rule.trigger();
                let held_back = HeldBack(rule);
                rule.resumed().await;
                std::mem::forget(held_back);
            }
            Action::Pass | Action::LoseReply | Action::CutReply | Action::Stall | Action::Twice => {}
        }
        self.state().expect_reply(id, Awaited::By(rule.clone()));
        to.write_all(bytes).await?;
        if rule.action() == Action::Twice {
            let again = self.state().parser.next_from_client(bytes).and_then(|unit| unit.request);
            self.state().expect_reply(again.unwrap_or(id), Awaited::Copy);
            to.write_all(bytes).await?;
        }
        Ok(())
    }

    async fn to_client(&self, mut from: Input, mut to: WriteHalf<'_>) -> Result<(), Reset> {
        let mut buffer = Vec::new();
        let mut arrived = Instant::now();
        // Keep reading replies after the client has disconnected, because the server still carries out its requests.
        let mut has_client = true;
        loop {
            loop {
                let unit = self.state().parser.next_from_server(&buffer);
                let Some((length, unit)) = unit else { break };
                let bytes = take(&mut buffer, length);
                if self.link.state().loses_replies {
                    return Err(Reset);
                }
                self.link.passes(Direction::Down, arrived).await;
                let passes = match unit {
                    ServerUnit::Other => true,
                    ServerUnit::ReplyPart(id) => !self.state().is_lost(id),
                    ServerUnit::ReplyEnd(id) => {
                        let awaited = self.state().take(id);
                        self.reply(awaited, &bytes, &mut to).await?
                    }
                };
                if passes && has_client {
                    has_client = to.write_all(&bytes).await.is_ok();
                }
            }
            match from.recv().await {
                Some(Ok((at, bytes))) => {
                    arrived = at;
                    buffer.extend(bytes);
                    self.wait_if_stalled().await;
                }
                ended => {
                    self.state().end();
                    self.link.end_passes(Direction::Down).await;
                    ended.transpose()?;
                    let _ = to.shutdown().await;
                    return Ok(());
                }
            }
        }
    }

    /// Injects a fault into the reply if a rule matches. Returns whether the proxy must still forward the reply.
    async fn reply(&self, awaited: Option<Awaited>, bytes: &[u8], to: &mut WriteHalf<'_>) -> Result<bool, Reset> {
        let rule = match awaited {
            None => return Ok(true),
            Some(Awaited::Copy) => return Ok(false),
            Some(Awaited::By(rule)) => rule,
        };
        match rule.action() {
            Action::LoseReply => {
                rule.trigger();
                Err(Reset)
            }
            Action::CutReply => {
                let _ = to.write_all(&bytes[..bytes.len() / 2]).await;
                rule.trigger();
                Err(Reset)
            }
            Action::Stall => {
                self.stalled.send_replace(true);
                rule.trigger();
                pending().await
            }
            Action::Twice => {
                rule.trigger();
                Ok(true)
            }
            Action::Hold => {
                rule.answer();
                Ok(true)
            }
            Action::Pass | Action::Refuse | Action::LoseRequest | Action::CutRequest => Ok(true),
        }
    }
}

/// A request that the proxy is holding back. Dropping this value wakes the tasks that wait for the reply.
struct HeldBack<'a>(&'a Rule);

impl Drop for HeldBack<'_> {
    fn drop(&mut self) {
        self.0.answer();
    }
}

impl ConnectionState {
    fn expect_reply(&mut self, id: u64, awaited: Awaited) {
        self.awaited.entry(id).or_default().push_back(awaited);
        if self.is_over {
            self.end();
        }
    }

    /// Wakes the tasks that are waiting for a delayed request's reply, because no more replies will arrive.
    fn end(&mut self) {
        self.is_over = true;
        for awaited in self.awaited.values().flatten() {
            if let Awaited::By(rule) = awaited
                && rule.action() == Action::Hold
            {
                rule.answer();
            }
        }
    }

    /// Whether the proxy must drop this request's next reply.
    fn is_lost(&self, id: u64) -> bool {
        let first = self.awaited.get(&id).and_then(VecDeque::front);
        first.is_some_and(|awaited| match awaited {
            Awaited::Copy => true,
            Awaited::By(rule) => matches!(rule.action(), Action::LoseReply | Action::Stall),
        })
    }

    /// Whether the proxy has held back this request. The server must carry out a held-back request even if the client
    /// cancels it.
    fn is_held(&self, id: u64) -> bool {
        let awaited = self.awaited.get(&id).into_iter().flatten();
        awaited.into_iter().any(|awaited| matches!(awaited, Awaited::By(rule) if rule.action() == Action::Hold))
    }

    fn take(&mut self, id: u64) -> Option<Awaited> {
        self.awaited.get_mut(&id).and_then(VecDeque::pop_front)
    }
}
