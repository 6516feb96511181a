//! [`Idle`]: the connections that a client keeps between its statements, and when it closes them.

use crate::dialect::Dialect;
use dlock_core::backend::locked;
use dlock_core::{Clock, Moment};
use sqlx::pool::PoolConnection;
use sqlx::{Connection, Pool};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::runtime::Handle;

/// How long the client keeps a connection for further statements. The pool pings the server each time a connection
/// comes back, so returning it after each statement would double the number of round trips. Only the pool closes old
/// connections.
const KEEP: Duration = Duration::from_secs(300);

/// A kept connection needs no ping before a statement if the server has answered on it within this time. Gateways drop
/// connections only after minutes.
const TRUST: Duration = Duration::from_secs(20);

/// A background task pings a kept connection that has been idle for this long. Renewals with the default TTL come
/// earlier.
const KEEP_ALIVE: Duration = Duration::from_secs(12);

/// The client closes all connections but one if it has not needed them for this long.
pub(crate) const SPARE: Duration = Duration::from_secs(2);

/// After this time without a statement, the client closes its last connection, so that a serverless database can sleep.
pub(crate) const SILENT: Duration = Duration::from_secs(120);

/// The time limit for a ping that a statement may wait for.
pub(crate) const PING: Duration = Duration::from_secs(1);

/// The time limit for the background task's ping. On a slow line, a shorter one would close the only connection.
const SLOW_PING: Duration = Duration::from_secs(5);

/// A connection that the client has taken from the pool.
#[derive(Debug)]
pub(crate) struct Borrowed<DB: Dialect> {
    pub(crate) connection: PoolConnection<DB>,
    /// The names of the statements that its session is known to have.
    pub(crate) prepared: Vec<u64>,
    /// The time at which the connection goes back to the pool.
    until: Moment,
}

impl<DB: Dialect> Borrowed<DB> {
    /// Closes the connection without waiting. The pool would ping it without a time limit, so a dead connection would
    /// occupy a slot in the pool forever.
    pub(crate) fn discard(self) {
        drop(self.connection.detach());
    }
}

#[derive(Debug)]
struct Kept<DB: Dialect> {
    borrowed: Borrowed<DB>,
    /// When its last statement ended.
    used: Moment,
    /// When the server last answered a statement or a ping.
    answered: Moment,
}

#[derive(Debug)]
pub(crate) struct Idle<DB: Dialect> {
    pool: Pool<DB>,
    /// If the pool belongs to the application, each connection goes back at once.
    is_own_pool: bool,
    /// The last one is used first, so that the others become spare.
    kept: Mutex<Vec<Kept<DB>>>,
    runtime: Handle,
}

impl<DB: Dialect> Idle<DB> {
    pub(crate) fn new(pool: Pool<DB>, is_own_pool: bool) -> Arc<Self> {
        let this = Arc::new(Self { pool, is_own_pool, kept: Mutex::default(), runtime: Handle::current() });
        if is_own_pool {
            this.runtime.spawn(Self::tend(Arc::downgrade(&this)));
        }
        this
    }

    pub(crate) fn borrowed(&self, connection: PoolConnection<DB>) -> Borrowed<DB> {
        Borrowed {
            connection,
            prepared: Vec::new(),
            until: if self.is_own_pool { Clock::system().now() + KEEP } else { Moment::MIN },
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        locked(&self.kept).is_empty()
    }

    pub(crate) fn take(&self) -> Option<Borrowed<DB>> {
        // If this process was paused, the server may have closed the connections in the meantime.
        self.return_overdue();
        locked(&self.kept).pop().map(|kept| kept.borrowed)
    }

    /// Keeps a connection for the next statement, unless it is time to return the connection to the pool.
    pub(crate) fn keep(&self, borrowed: Borrowed<DB>) {
        let now = Clock::system().now();
        locked(&self.kept).push(Kept { borrowed, used: now, answered: now });
        self.return_overdue();
    }

    async fn tend(this: Weak<Self>) {
        loop {
            Clock::system().sleep(SPARE / 2).await;
            let Some(this) = this.upgrade().filter(|this| !this.pool.is_closed()) else { return };
            this.close_unneeded(Clock::system().now());
            this.return_overdue();
            this.ping().await;
        }
    }

    fn close_unneeded(&self, now: Moment) {
        let mut kept = locked(&self.kept);
        let last_used = kept.last().map(|last| last.used);
        let is_unneeded =
            |kept: &mut Kept<DB>| now.since(kept.used) >= if Some(kept.used) == last_used { SILENT } else { SPARE };
        let mut unneeded: Vec<_> = kept.extract_if(.., is_unneeded).map(|kept| kept.borrowed.connection).collect();
        let in_pool = self.pool.num_idle().saturating_sub(usize::from(kept.is_empty()));
        unneeded.extend(std::iter::from_fn(|| self.pool.try_acquire()).take(in_pool));
        for connection in unneeded {
            let closed = connection.detach().close();
            self.runtime.spawn(async move { tokio::time::timeout(PING, closed).await });
        }
    }

    async fn ping(&self) {
        let clock = Clock::system();
        let Some(mut kept) = locked(&self.kept).pop_if(|kept| kept.answered + KEEP_ALIVE <= clock.now()) else {
            return;
        };
        if matches!(clock.timeout_at(clock.now() + SLOW_PING, kept.borrowed.connection.ping()).await, Some(Ok(()))) {
            locked(&self.kept).insert(0, Kept { answered: clock.now(), ..kept });
        } else {
            kept.borrowed.discard();
        }
        self.return_overdue();
    }

    pub(crate) fn return_overdue(&self) {
        let now = if self.pool.is_closed() { Moment::MAX } else { Clock::system().now() };
        let is_overdue = |kept: &mut Kept<DB>| kept.borrowed.until.min(kept.answered + TRUST) <= now;
        let overdue: Vec<_> = locked(&self.kept).extract_if(.., is_overdue).collect();
        overdue.into_iter().for_each(|kept| self.return_to_pool(kept.borrowed));
    }

    /// Lets the pool check all kept connections. What has broken one connection has probably broken the others.
    pub(crate) fn return_all(&self) {
        self.return_silent_since(Moment::MAX);
    }

    /// The same for the connections that have not answered since a statement was sent in vain.
    pub(crate) fn return_silent_since(&self, sent: Moment) {
        let silent: Vec<_> = locked(&self.kept).extract_if(.., |kept| kept.answered <= sent).collect();
        silent.into_iter().for_each(|kept| self.return_to_pool(kept.borrowed));
    }

    pub(crate) fn return_to_pool(&self, mut borrowed: Borrowed<DB>) {
        // The pool pings the server. If there is no reply in time, the connection is closed.
        let returned = borrowed.connection.return_to_pool();
        self.runtime.spawn(async move { tokio::time::timeout(PING, returned).await });
    }

    /// Closes all idle connections, so that the next statement resolves the host name again.
    pub(crate) fn discard_all(&self) {
        let kept = std::mem::take(&mut *locked(&self.kept)).into_iter().map(|kept| kept.borrowed.connection);
        kept.chain(std::iter::from_fn(|| self.pool.try_acquire())).for_each(|idle| drop(idle.detach()));
    }
}

impl<DB: Dialect> Drop for Idle<DB> {
    fn drop(&mut self) {
        // Dropping a pooled connection spawns a task, which panics outside a runtime. So close the connections instead.
        locked(&self.kept).drain(..).for_each(|kept| kept.borrowed.discard());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn spare_connections_close_soon_and_the_last_one_later() {
        let server = dlock_fixtures::PostgresServer::start();
        let pool = sqlx::PgPool::connect_lazy(&server.url()).unwrap();
        let idle = Idle { pool: pool.clone(), is_own_pool: true, kept: Mutex::default(), runtime: Handle::current() };
        let connections = [pool.acquire().await, pool.acquire().await, pool.acquire().await];
        let start = Clock::system().now();
        connections.into_iter().for_each(|connection| idle.keep(idle.borrowed(connection.unwrap())));
        let end = Clock::system().now();
        for (now, open) in [(start, 3), (end + SPARE, 1), (start + SILENT / 2, 1), (end + SILENT, 0)] {
            idle.close_unneeded(now);
            assert_eq!(pool.size(), open);
        }
    }
}
