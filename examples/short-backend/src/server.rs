//! [`Server`]: sends one request within a time limit, on one of a limited number of connections.

use dlock_core::backend::locked;
use dlock_core::{Clock, Effect, Error, ErrorKind, Moment, Result};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, Cmd, FromRedisValue, RedisError, RedisResult, Value};
use std::fmt;
use std::sync::Mutex;
use tokio::sync::Semaphore;

/// The most requests in flight, for holders and for others each. So a client has at most twice this many connections.
/// All clients together must stay below the server's limit. Redis allows 10,000, but for PostgreSQL's 100, use 5.
const IN_FLIGHT: usize = 40;

pub(crate) struct Server {
    client: Client,
    /// A request takes a connection, and returns it only after a reply. So no request is sent behind one that hangs,
    /// and a timeout or a dropped future closes the connection.
    idle: Mutex<Vec<MultiplexedConnection>>,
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
        Ok(Self { client, idle: Mutex::default(), holder_slots: slots(), other_slots: slots() })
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
        let reply = match clock.timeout_at(answer_by, self.exchange(command)).await {
            Some(reply) => reply.map_err(classify),
            None => Err(in_doubt(ErrorKind::Unavailable, "no answer in time")),
        };
        // The other connections are probably broken too.
        let reply = reply.inspect_err(|_| self.disconnect())?;
        T::from_redis_value(reply).map_err(|_| in_doubt(ErrorKind::Corrupt, FOREIGN_DATA))
    }

    async fn exchange(&self, command: &Cmd) -> RedisResult<Value> {
        let idle = locked(&self.idle).pop();
        let without_limits = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        let mut connection = match idle {
            Some(connection) => connection,
            None => self.client.get_multiplexed_async_connection_with_config(&without_limits).await?,
        };
        let reply = command.query_async(&mut connection).await?;
        locked(&self.idle).push(connection);
        Ok(reply)
    }

    pub(crate) fn disconnect(&self) {
        locked(&self.idle).clear();
    }
}

const FOREIGN_DATA: &str = "the stored data is not a lock; give the locks a database of their own";

/// Only `Unavailable` counts as an outage. The other kinds tell the user what to repair.
fn classify(error: RedisError) -> Error {
    use redis::ErrorKind::{AuthenticationFailed, Parse};
    let classified = match (error.kind(), error.code()) {
        (AuthenticationFailed, _) | (_, Some("NOAUTH" | "WRONGPASS" | "NOPERM")) => {
            Error::new(ErrorKind::Unauthorized, "the server refused the credentials; check the password and the rights")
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
