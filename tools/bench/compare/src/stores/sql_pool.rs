//! [`Pool`]: the connections of the SQL locks that dlock is compared with on many keys.
//!
//! The pool of sqlx sends a ping after each use, which would cost these locks a round trip.

use dlock_bench::Result;
use sqlx::Connection;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};

/// The connections of dlock's pool, and of a bare row lock's.
pub(super) const SMALL: usize = 5;
/// How long a bare row lock pauses if its key is held.
pub(super) const PAUSE: Duration = Duration::from_millis(5);

pub(super) struct Pool<C> {
    returned: mpsc::UnboundedSender<C>,
    idle: Mutex<mpsc::UnboundedReceiver<C>>,
}

impl<C: Connection> Pool<C> {
    pub(super) async fn connect(url: &str, size: usize) -> Result<Arc<Self>> {
        let (returned, idle) = mpsc::unbounded_channel();
        let pool = Arc::new(Self { returned, idle: Mutex::new(idle) });
        // More logins at once would overflow the listen queue of a server.
        for numbers in Vec::from_iter(0..size).chunks(SMALL) {
            let logins = futures_util::future::try_join_all(numbers.iter().map(|_| C::connect(url))).await?;
            logins.into_iter().for_each(|connection| pool.put(connection));
        }
        Ok(pool)
    }

    pub(super) async fn take(&self) -> Result<C> {
        Ok(self.idle.lock().await.recv().await.ok_or("the pool is closed")?)
    }

    pub(super) fn put(&self, connection: C) {
        let _ = self.returned.send(connection);
    }
}
