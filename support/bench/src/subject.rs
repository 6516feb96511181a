//! [`Subject`]: a lock implementation that the benchmark measures.

use async_trait::async_trait;
use std::sync::Arc;

/// Any error from a client.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A `Result` whose error type defaults to a boxed error.
pub type Result<T, E = BoxError> = std::result::Result<T, E>;

/// A lock implementation to measure: a lock library, or a lock built from raw store requests.
#[async_trait]
pub trait Subject: Send + Sync {
    /// Connects a client that all tasks of a process share.
    async fn client(&self) -> Result<Arc<dyn Client>>;
}

/// A connected client.
#[async_trait]
pub trait Client: Send + Sync {
    /// Waits until the lock is held.
    async fn acquire(&self, key: &str) -> Result<Box<dyn HeldLock>>;

    /// Closes all connections and sessions, and removes their data from the store.
    async fn close(&self) -> Result<()> {
        Ok(())
    }
}

/// A held lock.
#[async_trait]
pub trait HeldLock: Send {
    /// Releases the lock, and returns when the store has confirmed it.
    async fn release(self: Box<Self>) -> Result<()>;
}

/// Counts the requests that a store receives.
#[async_trait]
pub trait RequestCounter: Send + Sync {
    /// Starts a count.
    async fn start(&self) -> Result<Box<dyn RunningCount>>;
}

/// A running count of requests.
#[async_trait]
pub trait RunningCount: Send {
    /// Stops counting, and returns the number of requests from all clients.
    async fn stop(self: Box<Self>) -> Result<u64>;
}
