//! [`Server`]: sends one request with a timeout, on one of a limited number of connections.

use dlock_core::backend::locked;
use dlock_core::{Clock, Effect, Error, ErrorKind, Moment, Result};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, Cmd, FromRedisValue, RedisError, RedisResult, Value};
use std::fmt;
use std::sync::Mutex;
use tokio::sync::Semaphore;

/// The most requests in flight, for holders and for others each. So a client has at most twice this many connections.
/// All clients together must stay below the server's limit, but too few connections can't renew many locks in time.
const IN_FLIGHT: usize = 40;

pub(crate) struct Server {
    client: Client,
    /// A request takes a connection, and returns it only after a reply. So no request is sent behind one that hangs.
    idle: Mutex<Vec<MultiplexedConnection>>,
    last_used: Mutex<Option<MultiplexedConnection>>,
    holder_slots: Semaphore,
    other_slots: Semaphore,
}

/// A derived `Debug` would print the driver's options, which contain the password.
impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").finish_non_exhaustive()
    }
}

impl Server {
    pub(crate) fn new(url: &str) -> Result<Self> {
        // The error has no source, because a driver's message may quote the URL with its password.
        let client = Client::open(url).map_err(|_| Error::invalid_config("the URL is wrong; write redis://HOST"))?;
        let slots = || Semaphore::new(IN_FLIGHT);
        Ok(Self { client, idle: Mutex::default(), last_used: None.into(), holder_slots: slots(), other_slots: slots() })
    }

    pub(crate) async fn send<T: FromRedisValue>(&self, command: &Cmd, answer_by: Moment) -> Result<T> {
        self.send_in(&self.other_slots, command, answer_by).await
    }

    /// Sends a renewal or a release. These have their own slots, so that thousands of waiters can't make them late.
    pub(crate) async fn send_for_holder(&self, command: &Cmd, answer_by: Moment) -> Result<bool> {
        self.send_in(&self.holder_slots, command, answer_by).await
    }

    async fn send_in<T: FromRedisValue>(&self, slots: &Semaphore, command: &Cmd, answer_by: Moment) -> Result<T> {
        let clock = Clock::system();
        let Some(Ok(_slot)) = clock.timeout_at(answer_by, slots.acquire()).await else {
            return Err(Error::new(ErrorKind::Unavailable, "all connections are busy; check the server's load"));
        };
        let reply = clock.timeout_at(answer_by, self.exchange(command)).await;
        if reply.as_ref().is_none_or(needs_reconnect) {
            // The other connections probably have the same problem.
            self.disconnect();
        }
        let reply = reply.ok_or_else(|| in_doubt(ErrorKind::Unavailable, "no response in time"))?.map_err(classify)?;
        T::from_redis_value(reply).map_err(|_| in_doubt(ErrorKind::Corrupt, FOREIGN_DATA))
    }

    async fn exchange(&self, command: &Cmd) -> RedisResult<Value> {
        let idle = locked(&self.idle).pop();
        let mut connection = if let Some(connection) = idle { connection } else { self.connect().await? };
        let reply = command.query_async(&mut connection).await;
        if !needs_reconnect(&reply) {
            *locked(&self.last_used) = Some(connection.clone());
            locked(&self.idle).push(connection);
        }
        reply
    }

    /// A server at its connection limit still serves the open connections, so share one of them if a new one fails.
    /// If your driver can't share a connection, wait for an idle one instead.
    async fn connect(&self) -> RedisResult<MultiplexedConnection> {
        let without_timeouts = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        let new = self.client.get_multiplexed_async_connection_with_config(&without_timeouts).await;
        new.or_else(|error| locked(&self.last_used).clone().ok_or(error))
    }

    pub(crate) fn disconnect(&self) {
        locked(&self.idle).clear();
        *locked(&self.last_used) = None;
    }
}

/// Whether the connection is broken, or leads to a former primary. Other errors of the server leave it usable.
fn needs_reconnect(reply: &RedisResult<Value>) -> bool {
    reply.as_ref().is_err_and(|error| matches!(error.code(), None | Some("READONLY" | "MASTERDOWN")))
}

const FOREIGN_DATA: &str = "the stored data is not a lock; give the locks a database of their own";

/// Only `Unavailable` counts as an outage. The other kinds tell the user what to repair.
fn classify(error: RedisError) -> Error {
    use redis::ErrorKind::{AuthenticationFailed, Parse};
    // Inside a script, a missing permission has no code of its own, and its wording depends on the server's version.
    let is_denied = ["user executing the script", "ACL failure"].iter().any(|text| error.to_string().contains(text));
    let classified = match (error.kind(), if is_denied { Some("NOPERM") } else { error.code() }) {
        (AuthenticationFailed, _) | (_, Some("NOAUTH" | "WRONGPASS" | "NOPERM")) => {
            Error::new(ErrorKind::Unauthorized, "the server rejected the credentials; check the password and the ACL")
        }
        (_, Some("WRONGTYPE")) => Error::new(ErrorKind::Corrupt, FOREIGN_DATA),
        (_, Some("OOM" | "READONLY" | "LOADING" | "BUSY" | "MISCONF" | "NOREPLICAS" | "MASTERDOWN")) => {
            Error::new(ErrorKind::Unavailable, "the server can't serve the request at the moment")
        }
        // A reply that is cut off can't be parsed.
        (kind, _) if kind == Parse || error.is_io_error() => in_doubt(ErrorKind::Unavailable, "the connection failed"),
        _ => in_doubt(ErrorKind::Unexpected, "the request failed"),
    };
    classified.with_source(error)
}

/// The server may have carried out the request, or may still do so. dlock then repeats or withdraws it.
fn in_doubt(kind: ErrorKind, message: &'static str) -> Error {
    Error::new(kind, message).with_effect(Effect::Unknown)
}
