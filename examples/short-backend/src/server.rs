//! [`Server`]: sends one request within a time limit.

use dlock_core::backend::locked;
use dlock_core::{Clock, Effect, Error, ErrorKind, Moment, Result};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, Cmd, FromRedisValue, RedisResult};
use std::sync::Mutex;

#[derive(Debug)]
pub(crate) struct Server {
    client: Client,
    /// A request takes a connection, and returns it only after a reply. So no request waits behind one that hangs, and
    /// a timeout or a dropped future closes the connection.
    idle: Mutex<Vec<MultiplexedConnection>>,
}

impl Server {
    pub(crate) fn new(url: &str) -> Result<Self> {
        let client = Client::open(url)
            .map_err(|error| Error::invalid_config("the URL is not a Redis URL").with_source(error))?;
        Ok(Self { client, idle: Mutex::default() })
    }

    pub(crate) async fn send<T: FromRedisValue>(&self, command: &Cmd, answer_by: Moment) -> Result<T> {
        let error = match Clock::system().timeout_at(answer_by, self.exchange(command)).await {
            Some(Ok(reply)) => return Ok(reply),
            // A reply that is cut off can't be parsed.
            Some(Err(error)) if error.is_io_error() || error.kind() == redis::ErrorKind::Parse => {
                Error::new(ErrorKind::Unavailable, "the connection failed").with_source(error)
            }
            Some(Err(error)) => Error::new(ErrorKind::Unexpected, "the request failed").with_source(error),
            None => Error::new(ErrorKind::Unavailable, "no answer in time"),
        };
        // The other connections are probably broken too.
        self.disconnect();
        // The server may have carried out the request, or may still do so. dlock then repeats or withdraws it.
        Err(error.with_effect(Effect::Unknown))
    }

    async fn exchange<T: FromRedisValue>(&self, command: &Cmd) -> RedisResult<T> {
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
