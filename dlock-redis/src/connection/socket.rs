//! [`Socket`]: one open connection to a server.

use redis::aio::MultiplexedConnection;
use tokio_util::task::AbortOnDropHandle;

/// An open connection. It closes when this value is dropped.
pub(crate) struct Socket {
    pub(crate) connection: MultiplexedConnection,
    /// Reads and writes a TLS stream. The `redis` crate runs this task for the streams that it opens itself.
    pub(crate) _driver: Option<AbortOnDropHandle<()>>,
}
