//! [`Connection`]: sends requests to the servers.

use crate::config::Settings;
use crate::error::{closed, denied, no_answer, no_greeting, not_connected, not_sent};
use async_nats::connection::State;
use async_nats::{
    Client, ConnectOptions, Event, HeaderMap, Message, ReconnectToServer, Request, RequestErrorKind, Server,
    ServerAddr, ServerError, Subscriber,
};
use dlock_core::__private::is_urgent;
use dlock_core::backend::record::WaiterNotifier;
use dlock_core::backend::{locked, random_id};
use dlock_core::{Clock, Effect, Moment, Result};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// A client's connection. If the connection breaks, the driver opens a new one to any server of the cluster.
#[derive(Debug)]
pub(crate) struct Connection {
    client: Client,
    pub(crate) clock: Clock,
    op_timeout: Duration,
    /// A pattern that matches the subjects on which this client receives replies.
    inbox: String,
    problems: watch::Receiver<Problems>,
    /// Whether the client is no longer needed. The driver then stops trying to reconnect.
    is_closed: Arc<AtomicBool>,
    choice: Arc<Mutex<Choice>>,
    /// The number of received bytes at which the client last replaced a silent connection.
    replaced_at: AtomicU64,
    /// Fires when a request is slow or has failed, so that the server may be sick.
    pub(crate) doubts: Arc<Notify>,
}

/// Tells the driver which server to connect to. On its own, it may go back to the server that has just fallen silent.
#[derive(Debug)]
struct Choice {
    next: Option<ServerAddr>,
    /// `None` if the driver has chosen the present server.
    present: Option<ServerAddr>,
}

impl Choice {
    fn choose(&mut self, pool: Vec<Server>) -> Option<ServerAddr> {
        self.present = self.next.take().or_else(|| {
            let present = self.present.as_ref()?;
            let best = pool.into_iter().min_by_key(|one| (one.addr == *present, one.failed_attempts, random_id()));
            best.map(|server| server.addr)
        });
        self.present.clone()
    }
}

/// The connection problems that the driver has reported.
#[derive(Debug, Default)]
struct Problems {
    /// How many times the connection has broken. Requests in flight at that time never get a reply.
    disconnects: u64,
    /// The number of errors so far.
    errors: usize,
    /// The most recent errors since the client connected. Each pending request searches this list for an error that
    /// mentions the request's subject.
    last_errors: VecDeque<String>,
    /// Whether the user lacks the permission to receive replies. The server reports this only once per connection.
    is_inbox_denied: bool,
}

/// The maximum number of errors in [`Problems::last_errors`]. The driver's own queue has the same length.
const MAX_ERRORS: usize = 128;

impl Problems {
    fn add(&mut self, error: String) {
        self.errors += 1;
        if self.last_errors.len() == MAX_ERRORS {
            self.last_errors.pop_front();
        }
        self.last_errors.push_back(error);
    }
}

/// The longest pause between two attempts to connect.
const MAX_RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// The interval at which the client checks whether it is connected again.
const CONNECTED_CHECK: Duration = Duration::from_millis(10);

/// A request waits for this share of `op_timeout` before the client tries the other servers.
const PATIENCE_SHARE: u32 = 5;

impl Connection {
    /// Connects to the server `first`, or else to any of the URL. After each reconnection, all waiters are woken,
    /// because notifications may have been lost.
    pub(crate) async fn open(
        settings: &Settings,
        options: ConnectOptions,
        notifier: WaiterNotifier,
        first: Option<ServerAddr>,
        answer_by: Moment,
    ) -> Result<Self> {
        let reported = watch::Sender::new(Problems::default());
        let problems = reported.subscribe();
        let inbox_denied = format!("Permissions Violation for Subscription to \"{}.", settings.inbox);
        let options = options.event_callback(move |event| {
            reported.send_modify(|problems| match event {
                Event::Connected => {
                    notifier.notify_all();
                    problems.last_errors.clear();
                }
                Event::Disconnected => {
                    problems.disconnects += 1;
                    problems.is_inbox_denied = false;
                }
                Event::ServerError(ServerError::Other(error)) => {
                    problems.is_inbox_denied |= error.starts_with(&inbox_denied);
                    problems.add(error);
                }
                Event::ServerError(error) => problems.add(error.to_string()),
                Event::ClientError(error) => problems.add(error.to_string()),
                _ => {}
            });
            std::future::ready(())
        });
        let is_closed = Arc::new(AtomicBool::new(false));
        let has_ended = is_closed.clone();
        let options = options.reconnect_delay_callback(move |attempts| match attempts {
            _ if has_ended.load(Ordering::Relaxed) => Duration::MAX,
            0 | 1 => Duration::ZERO,
            _ => Duration::from_millis(1 << attempts.min(8)).min(MAX_RECONNECT_DELAY),
        });
        let mut servers = settings.servers.clone();
        servers.extend(first.clone().filter(|first| !settings.servers.contains(first)));
        let next = first.or_else(|| servers.first().filter(|_| servers.len() == 1).cloned());
        let choice = Arc::new(Mutex::new(Choice { next, present: None }));
        let chooser = choice.clone();
        let options = options.reconnect_to_server_callback(move |pool, _| {
            std::future::ready(locked(&chooser).choose(pool).map(|addr| ReconnectToServer { addr, delay: None }))
        });
        let clock = Clock::system();
        // The driver's timeout applies to each server separately, so limit the total time here.
        let client = clock.timeout_at(answer_by, options.connect(servers)).await;
        let client = client.ok_or_else(no_greeting)?.map_err(crate::error::from_connect)?;
        let inbox = format!("{}.>", settings.inbox);
        Ok(Self {
            client,
            clock,
            op_timeout: settings.op_timeout,
            inbox,
            problems,
            is_closed,
            choice,
            replaced_at: AtomicU64::new(u64::MAX),
            doubts: Arc::default(),
        })
    }

    /// The further servers of the URL, and those that the cluster has announced.
    pub(crate) async fn other_servers(&self) -> Vec<ServerAddr> {
        let pool = self.client.server_pool().await.unwrap_or_default();
        let choice = locked(&self.choice);
        pool.into_iter().map(|server| server.addr).filter(|server| choice.present.as_ref() != Some(server)).collect()
    }

    /// Connects to this server instead. The requests in flight fail.
    pub(crate) async fn move_to(&self, server: ServerAddr) {
        locked(&self.choice).next = Some(server);
        // This fails only if the connection is closed.
        let _ = self.client.force_reconnect().await;
    }

    fn received_bytes(&self) -> u64 {
        self.client.statistics().in_bytes.load(Ordering::Relaxed)
    }

    /// Connects again if nothing has arrived while a renewal waited in vain. The driver's pings can be too rare for a
    /// lock with a TTL of its own (rule K1).
    async fn replace_if_silent(&self, sent: Moment, received: u64) {
        let is_long = self.clock.now().since(sent) >= self.op_timeout / PATIENCE_SHARE;
        let is_silent = is_long && self.received_bytes() == received;
        if is_silent && self.replaced_at.swap(received, Ordering::Relaxed) != received {
            // This fails only if the connection is closed.
            let _ = self.client.force_reconnect().await;
        }
    }

    async fn keep_doubting(&self) -> Infallible {
        loop {
            self.clock.sleep(self.op_timeout / PATIENCE_SHARE).await;
            self.doubts.notify_waiters();
        }
    }

    pub(crate) fn server_version(&self) -> String {
        self.client.server_info().version
    }

    pub(crate) fn is_clustered(&self) -> bool {
        // A single leaf node reports its own name as a cluster.
        let server = self.client.server_info();
        server.cluster.is_some_and(|cluster| cluster != server.server_name)
    }

    /// The JetStream domain of the server to which the client is connected.
    pub(crate) fn domain(&self) -> Option<String> {
        self.client.server_info().domain
    }

    /// Waits until the client is connected, or fails at `answer_by`. Returns an id that changes whenever the client
    /// reconnects or the server restarts.
    ///
    /// [`request`](Self::request) calls this function itself. Without a connection, the driver would send the request
    /// later, when the caller may already have given up.
    ///
    /// This function fails if the user is not allowed to receive replies. Otherwise, the client could acquire a lock
    /// and never learn that it holds the lock.
    pub(crate) async fn wait_until_connected(&self, answer_by: Moment) -> Result<String> {
        let answer_by = self.limit(answer_by);
        while self.client.connection_state() != State::Connected {
            if self.clock.now() >= answer_by {
                return Err(not_connected(self.problems.borrow().last_errors.back().map_or("", String::as_str)));
            }
            self.clock.sleep(CONNECTED_CHECK).await;
        }
        if self.problems.borrow().is_inbox_denied {
            // The server checks this permission only when the client subscribes, so connect again. If an administrator
            // has granted the permission in the meantime, the next request succeeds.
            let _ = self.client.force_reconnect().await;
            return Err(denied(&self.inbox));
        }
        // While the client reconnects, the driver may still report the previous server. So the id also contains a
        // counter.
        Ok(format!("{} {}", self.client.server_info().server_id, self.problems.borrow().disconnects))
    }

    /// Sends a request and returns its reply. Fails if no reply arrives before `answer_by` or the operation timeout,
    /// whichever comes first. Returns `None` if no server currently handles the subject.
    ///
    /// # Cancel safety
    /// If the future is dropped, a server may still carry out the request.
    pub(crate) async fn request(
        &self,
        subject: &str,
        headers: HeaderMap,
        payload: Vec<u8>,
        answer_by: Moment,
    ) -> Result<Option<Message>> {
        let answer_by = self.limit(answer_by);
        self.wait_until_connected(answer_by).await?;
        let mut problems = self.problems.clone();
        let Problems { disconnects, errors, .. } = *problems.borrow_and_update();
        let request = Request::new().headers(headers).payload(payload.into()).timeout(None);
        let sent = self.clock.now();
        let received = self.received_bytes();
        let reply = self.client.send_request(subject.to_owned(), request);
        // A server removes its own domain from a subject before it checks the permissions.
        let in_domain = subject.strip_prefix("$JS.").and_then(|rest| rest.split_once(".API."));
        let quoted = in_domain.map_or_else(|| format!("\"{subject}\""), |(_, end)| format!("{end}\""));
        // If the user lacks a permission, the server sends an asynchronous error instead of a reply. The error contains
        // the subject in quotes.
        let is_denied = |problems: &Problems| {
            let new_errors = problems.errors - errors;
            problems.last_errors.iter().rev().take(new_errors).any(|error| error.contains(&quoted))
        };
        let has_failed = |problems: &Problems| {
            problems.disconnects != disconnects || problems.is_inbox_denied || is_denied(problems)
        };
        let reply = tokio::select! {
            biased;
            reply = self.clock.timeout_at(answer_by, reply) => reply,
            never = self.keep_doubting() => match never {},
            Ok(was_denied) = async { problems.wait_for(has_failed).await.map(|problems| is_denied(&problems)) } => {
                if was_denied {
                    return Err(denied(subject));
                }
                // Wait until the client has reconnected, so that the caller can retry the request immediately. If the
                // user is not allowed to receive replies, `wait_until_connected` returns an error that says so.
                self.wait_until_connected(answer_by).await.map_err(|error| error.with_effect(Effect::Unknown))?;
                return Err(no_answer());
            }
        };
        match reply {
            Some(Ok(reply)) => Ok(Some(reply)),
            Some(Err(error)) => match error.kind() {
                RequestErrorKind::NoResponders => Ok(None),
                RequestErrorKind::InvalidSubject | RequestErrorKind::MaxPayloadExceeded => Err(not_sent(error)),
                RequestErrorKind::TimedOut | RequestErrorKind::Other => Err(closed(error)),
            },
            None => {
                if is_urgent() {
                    self.replace_if_silent(sent, received).await;
                }
                Err(no_answer())
            }
        }
    }

    /// Queues a message for the driver to send. The message may get lost.
    pub(crate) async fn publish(&self, subject: String, payload: String) {
        if let Err(error) = self.client.publish(subject, payload.into()).await {
            tracing::debug!(%error, "could not publish a notification");
        }
    }

    /// Waits until the driver has sent all queued messages. If the connection is lost, this also waits for the client
    /// to reconnect.
    pub(crate) async fn flush(&self) {
        if let Err(error) = self.client.flush().await {
            tracing::debug!(%error, "could not send a notification");
        }
    }

    pub(crate) async fn subscribe(&self, subject: String) -> Result<Subscriber> {
        self.client.subscribe(subject).await.map_err(not_sent)
    }

    /// Tells the driver to close the connection, and does not wait until it is closed.
    pub(crate) async fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        // `drain` fails if the connection is already closed.
        let _ = self.client.drain().await;
    }

    fn limit(&self, answer_by: Moment) -> Moment {
        answer_by.min(self.clock.now() + self.op_timeout)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }
}
