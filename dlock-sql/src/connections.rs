//! [`Connections`]: runs statements on the connections of a pool.

use crate::dialect::Dialect;
use crate::error::{Problem, classify, has_state, is_cut_off, pool_exhausted};
use crate::login::Login;
use crate::options::SqlOptions;
use crate::reply::Reply;
use crate::statements::{Arg, Query};
use crate::target::Target;
use dlock_core::{Clock, Moment, locked};
use sqlx::pool::{PoolConnection, PoolOptions};
use sqlx::{Connection, Pool};
use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Once, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

#[derive(Debug)]
pub(crate) struct Connections<DB: Dialect> {
    pub(crate) pool: Pool<DB>,
    /// `None` if the pool belongs to the application. dlock then returns each connection at once, and leaves the pool open.
    pub(crate) login: Option<Login>,
    /// One permit for each connection of the pool. Statements wait here in order of arrival.
    permits: Arc<Semaphore>,
    /// Idle connections that the client keeps for its next statements instead of returning them to the pool: see [`KEEP`].
    kept: Mutex<Vec<Borrowed<DB>>>,
    /// How many statements the server has answered.
    answers: AtomicU64,
    /// The number of [`Reserved`] connections.
    reserved: AtomicU32,
    pub(crate) runtime: Handle,
    /// The default time limit for statements.
    pub(crate) op_timeout: Duration,
    /// Whether a connection is known to keep its prepared statements and bells. Behind a transaction pooler for PostgreSQL, it does not.
    pub(crate) has_sessions: AtomicBool,
    /// Whether statements first try to do without a setting. At the mere sight of one, RDS Proxy stops sharing the connection.
    avoids_settings: AtomicBool,
    /// Signals that the server has answered [`PREPARE_AFTER`] statements.
    pub(crate) is_busy: Notify,
    /// Signals that a server is read-only. The task that receives notifications then checks its connection.
    pub(crate) demoted: Notify,
    read_only_warning: Once,
}

/// A connection that the client has taken from the pool.
#[derive(Debug)]
struct Borrowed<DB: Dialect> {
    connection: PoolConnection<DB>,
    /// The time at which the connection goes back to the pool.
    until: Moment,
    /// When the server last answered on this connection.
    answered: Moment,
}

/// A connection whose session has state. It is closed unless it is [given back](Self::give_back).
#[derive(Debug)]
pub(crate) struct Reserved<DB: Dialect> {
    connections: Arc<Connections<DB>>,
    borrowed: Option<Borrowed<DB>>,
    _permit: OwnedSemaphorePermit,
}

impl<DB: Dialect> Reserved<DB> {
    /// Runs a statement that may wait in the server for the time `waits`.
    pub(crate) async fn run(&mut self, sql: &str, args: &[Arg<'_>], waits: Duration) -> sqlx::Result<Reply> {
        let answer_by = Clock::system().now() + waits + self.connections.op_timeout;
        self.send(DB::query(sql, args, false)?, answer_by).await
    }

    pub(crate) async fn send(&mut self, query: Query<DB>, answer_by: Moment) -> sqlx::Result<Reply> {
        let clock = Clock::system();
        let borrowed = self.borrowed.as_mut().ok_or(sqlx::Error::PoolClosed)?;
        let reply =
            clock.timeout_at(answer_by, DB::send(&mut borrowed.connection, query)).await.ok_or_else(timed_out)?;
        borrowed.answered = clock.now();
        reply
    }

    pub(crate) fn is_trusted(&self) -> bool {
        self.borrowed.as_ref().is_some_and(|borrowed| Clock::system().now() < borrowed.answered + TRUST)
    }

    pub(crate) fn give_back(mut self) {
        self.borrowed.take().into_iter().for_each(|borrowed| self.connections.keep(borrowed));
    }
}

impl<DB: Dialect> Drop for Reserved<DB> {
    fn drop(&mut self) {
        self.borrowed.take().into_iter().for_each(|borrowed| drop(borrowed.connection.detach()));
        self.connections.reserved.fetch_sub(1, Ordering::Relaxed);
    }
}

/// How long the client keeps a connection for further statements. The pool pings the server each time a connection comes back, so
/// returning it after each statement would double the number of round trips. Only the pool closes old and unused connections.
const KEEP: Duration = Duration::from_secs(300);

/// A kept connection needs no ping before a statement if the server has answered on it within this time. Gateways drop connections
/// only after minutes.
const TRUST: Duration = Duration::from_secs(20);

/// A background task pings a kept connection that has been idle for this long. Renewals with the default TTL come earlier.
const KEEP_ALIVE: Duration = Duration::from_secs(12);

/// The client pings the server before it uses a connection that has been in the pool for this long.
const PING_AFTER: Duration = Duration::from_secs(1);

/// Preparing a statement costs a round trip per connection, so a client sends this many statements as text.
const PREPARE_AFTER: u64 = 100;

/// The time limit for a ping.
const PING: Duration = Duration::from_secs(1);

/// The pool connects when it is first used.
pub(crate) fn pool<DB: Dialect>(target: &Target, op_timeout: Duration) -> Pool<DB> {
    let pool = PoolOptions::<DB>::new()
        .max_connections(target.pool)
        .acquire_timeout(op_timeout)
        .test_before_acquire(false)
        .after_connect(|connection, _| DB::on_connect(connection))
        .before_acquire(move |connection, meta| {
            Box::pin(async move {
                if meta.idle_for > PING_AFTER {
                    // Keep the ping timeout short, so that there is still time to open a new connection (rule K1).
                    let answer = tokio::time::timeout(PING.min(op_timeout / 5), connection.ping()).await;
                    answer.map_err(|_| timed_out())??;
                }
                Ok(true)
            })
        });
    pool.connect_lazy_with(DB::connect_options(target))
}

fn timed_out() -> sqlx::Error {
    sqlx::Error::Io(ErrorKind::TimedOut.into())
}

impl<DB: Dialect> Connections<DB> {
    /// Must be called on the client's runtime, which runs the statements.
    pub(crate) fn new(pool: Pool<DB>, login: Option<Login>, options: &SqlOptions) -> Arc<Self> {
        let this = Arc::new(Self {
            permits: Arc::new(Semaphore::new(pool.options().get_max_connections() as usize)),
            kept: Mutex::default(),
            answers: AtomicU64::new(0),
            reserved: AtomicU32::new(0),
            runtime: Handle::current(),
            has_sessions: AtomicBool::new(false),
            avoids_settings: AtomicBool::new(options.pooler),
            is_busy: Notify::new(),
            demoted: Notify::new(),
            read_only_warning: Once::new(),
            pool,
            login,
            op_timeout: options.op_timeout,
        });
        if this.login.is_some() {
            this.runtime.spawn(Self::keep_alive(Arc::downgrade(&this)));
        }
        this
    }

    async fn keep_alive(this: Weak<Self>) {
        loop {
            Clock::system().sleep((TRUST - KEEP_ALIVE) / 2).await;
            let Some(this) = this.upgrade().filter(|this| !this.pool.is_closed()) else { return };
            this.return_overdue();
            while this.ping_one().await.is_some() {}
        }
    }

    /// Returns `None` if no further connection needs a ping.
    async fn ping_one(&self) -> Option<()> {
        let clock = Clock::system();
        let _permit = self.permits.try_acquire().ok()?;
        let is_due = |borrowed: &mut Borrowed<DB>| borrowed.answered + KEEP_ALIVE <= clock.now();
        let mut borrowed = locked(&self.kept).extract_if(.., is_due).next()?;
        match clock.timeout_at(clock.now() + PING, borrowed.connection.ping()).await {
            Some(Ok(())) => self.keep(borrowed),
            _ => {
                drop(borrowed.connection.detach());
                self.return_kept();
            }
        }
        Some(())
    }

    /// Replaces [`Moment::MAX`] with the end of `op_timeout`.
    pub(crate) fn limit(&self, answer_by: Moment) -> Moment {
        if answer_by == Moment::MAX { Clock::system().now() + self.op_timeout } else { answer_by }
    }

    pub(crate) fn query(&self, sql: &str, args: &[Arg<'_>]) -> sqlx::Result<Query<DB>> {
        let is_busy = self.answers.load(Ordering::Relaxed) >= PREPARE_AFTER;
        DB::query(sql, args, is_busy && self.has_sessions.load(Ordering::Relaxed))
    }

    /// Runs a statement. Returns by `answer_by`. If that is [`Moment::MAX`], `op_timeout` applies instead.
    ///
    /// The statement runs in its own task. Otherwise, an unpolled future could tie up a connection that is needed for renewals.
    ///
    /// # Cancel safety
    /// If the future is dropped, the statement still runs.
    pub(crate) async fn run(self: &Arc<Self>, sql: &str, args: &[Arg<'_>], answer_by: Moment) -> sqlx::Result<Reply> {
        let answer_by = self.limit(answer_by);
        if let Some(plain) = self.avoids_settings.load(Ordering::Relaxed).then(|| DB::without_settings(sql)).flatten() {
            match self.spawn(self.query(&plain, args)?, answer_by).await {
                Err(error) if DB::needs_settings(&error) => self.avoids_settings.store(false, Ordering::Relaxed),
                reply => return reply,
            }
        }
        self.spawn(self.query(sql, args)?, answer_by).await
    }

    async fn spawn(self: &Arc<Self>, query: Query<DB>, answer_by: Moment) -> sqlx::Result<Reply> {
        let this = self.clone();
        let task = self.runtime.spawn(async move { this.send(query, answer_by).await });
        task.await.unwrap_or(Err(sqlx::Error::WorkerCrashed))
    }

    async fn send(self: &Arc<Self>, query: Query<DB>, answer_by: Moment) -> sqlx::Result<Reply> {
        let clock = Clock::system();
        // Leave a quarter of the time for the statement itself. Otherwise, in a long backlog, each statement would start just before its
        // time limit, time out, and close a healthy connection.
        let start_by = answer_by - answer_by.since(clock.now()) / 4;
        let answers_before = self.answers.load(Ordering::Relaxed);
        let Some(_permit) = clock.timeout_at(start_by, self.permits.acquire()).await else {
            // Wait until the time limit. Otherwise, the caller would retry with too little time left.
            clock.sleep_until(answer_by).await;
            // If the server has answered other statements, the size of the pool is the cause.
            let is_healthy = self.answers.load(Ordering::Relaxed) != answers_before;
            return Err(if is_healthy { pool_exhausted() } else { self.no_connection() });
        };
        // The application may use all of its pool. Report that before the caller's own time limit hides the cause.
        let borrow_by = if self.login.is_none() { answer_by - answer_by.since(start_by) / 2 } else { answer_by };
        let mut borrowed = match clock.timeout_at(borrow_by, self.borrow()).await {
            None | Some(Err(sqlx::Error::PoolTimedOut)) => return Err(self.no_connection()),
            Some(borrowed) => borrowed?,
        };
        let Some(reply) = clock.timeout_at(answer_by, DB::send(&mut borrowed.connection, query)).await else {
            // Close the connection instead of returning it. The pool would ping it without a time limit, so a dead connection would
            // occupy a slot in the pool forever.
            drop(borrowed.connection.detach());
            self.return_kept();
            return Err(timed_out());
        };
        match &reply {
            Ok(_) => {
                if self.answers.fetch_add(1, Ordering::Relaxed) == PREPARE_AFTER {
                    self.is_busy.notify_one();
                }
                self.keep(borrowed);
            }
            Err(error) if classify(error).0 == Problem::ReadOnly || is_cut_off(error) => {
                // Reads still work, so a waiter would otherwise see a free lock, and no reason why it does not get it.
                if has_state(error, &["25006"]) {
                    let warning = "the database refuses writes, because it or this user is read-only";
                    self.read_only_warning.call_once(|| tracing::warn!("{warning}"));
                }
                drop(borrowed.connection.detach());
                self.leave_server();
            }
            Err(error) if classify(error).0 == Problem::Conflict => self.keep(borrowed),
            Err(_) => {
                self.return_to_pool(borrowed);
                self.return_kept();
            }
        }
        reply
    }

    /// Takes a connection for the caller alone. Fails unless another one is open for statements, because the server may refuse more.
    pub(crate) async fn reserve(self: &Arc<Self>) -> sqlx::Result<Reserved<DB>> {
        let _permit = self.permits.clone().acquire_owned().await.map_err(|_| sqlx::Error::PoolClosed)?;
        let borrowed = Some(self.borrow().await?);
        let count = self.reserved.fetch_add(1, Ordering::Relaxed) + 1;
        let reserved = Reserved { connections: self.clone(), borrowed, _permit };
        if self.pool.size() <= count {
            // Without a permit, the spare connection could take the pool's last slot from a statement.
            let _permit = self.permits.acquire().await.map_err(|_| sqlx::Error::PoolClosed)?;
            match self.borrow().await {
                Ok(spare) => self.keep(spare),
                Err(error) => {
                    reserved.give_back();
                    return Err(error);
                }
            }
        }
        Ok(reserved)
    }

    /// The error for a statement that got no connection in time.
    fn no_connection(&self) -> sqlx::Error {
        let is_exhausted = self.pool.size() >= self.pool.options().get_max_connections() && self.pool.num_idle() == 0;
        if is_exhausted && self.login.is_none() { pool_exhausted() } else { sqlx::Error::PoolTimedOut }
    }

    /// Takes a kept connection, or else a connection from the pool.
    async fn borrow(&self) -> sqlx::Result<Borrowed<DB>> {
        // Return overdue connections first. If this process was paused, the server may have closed them in the meantime.
        self.return_overdue();
        if let Some(borrowed) = locked(&self.kept).pop() {
            return Ok(borrowed);
        }
        self.refresh_login();
        let mut from_pool = Box::pin(self.pool.acquire());
        let connection = loop {
            if let Some(connection) = Clock::system().timeout_at(Clock::system().now() + PING, &mut from_pool).await {
                break connection?;
            }
            // The server may accept no further connection, and the pool does not know of those that have become idle since.
            if let Some(borrowed) = locked(&self.kept).pop() {
                return Ok(borrowed);
            }
        };
        let answered = Clock::system().now();
        let until = if self.login.is_some() { answered + KEEP } else { Moment::MIN };
        Ok(Borrowed { connection, until, answered })
    }

    pub(crate) fn refresh_login(&self) {
        if let Some(login) = &self.login {
            login.refresh(&self.pool);
        }
    }

    /// Keeps a connection for the next statement, unless it is time to return the connection to the pool.
    fn keep(&self, borrowed: Borrowed<DB>) {
        locked(&self.kept).push(Borrowed { answered: Clock::system().now(), ..borrowed });
        self.return_overdue();
    }

    fn return_overdue(&self) {
        let now = if self.pool.is_closed() { Moment::MAX } else { Clock::system().now() };
        let overdue: Vec<_> = locked(&self.kept)
            .extract_if(.., |borrowed| borrowed.until.min(borrowed.answered + TRUST) <= now)
            .collect();
        overdue.into_iter().for_each(|borrowed| self.return_to_pool(borrowed));
    }

    /// Lets the pool check all kept connections. What has broken one connection has probably broken the others.
    pub(crate) fn return_kept(&self) {
        let kept = std::mem::take(&mut *locked(&self.kept));
        kept.into_iter().for_each(|borrowed| self.return_to_pool(borrowed));
    }

    fn return_to_pool(&self, mut borrowed: Borrowed<DB>) {
        // The pool pings the server. If there is no reply in time, the connection is closed.
        let returned = borrowed.connection.return_to_pool();
        self.runtime.spawn(async move { tokio::time::timeout(PING, returned).await });
    }

    /// Closes all idle connections after the client finds that the server is read-only or cut off. The next statement then resolves
    /// the host name again.
    fn leave_server(&self) {
        let kept = std::mem::take(&mut *locked(&self.kept)).into_iter().map(|borrowed| borrowed.connection);
        for idle in kept.chain(std::iter::from_fn(|| self.pool.try_acquire())) {
            drop(idle.detach());
        }
        self.demoted.notify_one();
    }

    /// Closes the pool if dlock created it. Connections that are in use are closed when their statement has ended.
    pub(crate) async fn close(&self) {
        if self.login.is_some() {
            // `Pool::close` marks the pool as closed at once. Its future then waits for all connections to come back.
            let closed = self.pool.close();
            self.return_overdue();
            Clock::system().timeout_at(Clock::system().now() + self.op_timeout, closed).await;
        }
    }
}

impl<DB: Dialect> Drop for Connections<DB> {
    fn drop(&mut self) {
        // Dropping a pooled connection spawns a task, which panics outside a runtime. So close the connections instead.
        locked(&self.kept).drain(..).for_each(|borrowed| drop(borrowed.connection.detach()));
    }
}

#[cfg(test)]
mod tests {
    use crate::{PostgresBackend, PostgresStore, SqlOptions};
    use dlock_core::Locks;
    use std::sync::Arc;
    use std::time::Duration;

    #[tokio::test]
    async fn an_exhausted_pool_of_the_application_is_named() {
        let server = dlock_fixtures::PostgresServer::start();
        let pool = sqlx::postgres::PgPoolOptions::new().max_connections(1).connect(&server.url()).await.unwrap();
        let store = PostgresStore::from_pool(pool.clone(), SqlOptions::new().create(true)).await.unwrap();
        let builder = Locks::builder(Arc::new(PostgresBackend::with_store(store)));
        let locks = builder.op_timeout(Duration::from_secs(4)).outage(Duration::from_secs(1)).build().unwrap();
        let _transaction = pool.begin().await.unwrap();
        let error = locks.lock("k").acquire().await.unwrap_err();
        assert!(error.is_retryable() && error.chain().contains("connections of the pool"), "{}", error.chain());
    }
}
