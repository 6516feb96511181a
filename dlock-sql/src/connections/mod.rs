//! [`Connections`]: runs statements on the connections of a pool.

mod exchange;
mod idle;
pub(crate) mod listen;
mod locked_rows;
pub(crate) mod login;
mod permits;
pub(crate) mod prepared;
mod session;
pub(crate) mod shared_pool;

pub(crate) use exchange::Statement;
pub(crate) use session::{Session, SharedSession};

use crate::dialect::Dialect;
use crate::error::{Problem, classify, is_cut_off, is_locked, pool_exhausted};
use crate::options::SqlOptions;
use crate::promotion::ServerWatch;
use crate::statements::Arg;
use crate::statements::reply::Reply;
use crate::url::target::Target;
use dlock_core::__private::is_urgent;
use dlock_core::backend::locked;
use dlock_core::{Clock, Moment};
use idle::{Borrowed, Idle, PING, SILENT};
use locked_rows::LockedRows;
use login::Login;
use permits::Permits;
use session::Slot;
use shared_pool::Precondition;
use sqlx::pool::PoolOptions;
use sqlx::{Connection, Pool};
use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, RwLock};
use tokio_util::sync::CancellationToken;

#[derive(Debug)]
pub(crate) struct Connections<DB: Dialect> {
    pub(crate) pool: Pool<DB>,
    /// `None` if the pool belongs to the application. dlock then returns each connection at once, and leaves the pool
    /// open.
    pub(crate) login: Option<Login>,
    permits: Permits,
    pub(crate) idle: Arc<Idle<DB>>,
    /// Statements borrow these connections before they open another one.
    shared: Mutex<Vec<Weak<Slot<DB>>>>,
    /// Read while a connection runs a short statement that no caller waits for. Others wait for that connection, and
    /// open no further one.
    pub(crate) errands: RwLock<()>,
    /// How many statements the server has answered.
    answers: AtomicU64,
    pub(crate) runtime: Handle,
    /// The default time limit for statements.
    pub(crate) op_timeout: Duration,
    table: String,
    /// Replaces `table` once the client has looked up its schema.
    pub(crate) found_table: OnceLock<String>,
    /// Begins each request on the application's pool.
    pub(crate) precondition: Mutex<Option<Precondition>>,
    /// Whether the statements run in the application's transaction, as in a test.
    pub(crate) joins_transaction: AtomicBool,
    pub(crate) server: ServerWatch,
    locked_rows: LockedRows,
    /// Whether the client may leave gates and prepared statements in its sessions.
    pub(crate) has_sessions: AtomicBool,
    prepares: AtomicBool,
    /// Whether statements first try to do without a setting. At the mere sight of one, RDS Proxy stops sharing the
    /// connection.
    avoids_settings: AtomicBool,
    /// Signals that a server is read-only. The task that receives notifications then checks its connection.
    pub(crate) demoted: Notify,
    pub(crate) closed: CancellationToken,
    /// The warnings that this client has logged.
    warnings: Mutex<Vec<&'static str>>,
}

pub(crate) const SEEMS_POOLED: &str =
    "the server can't order this client's waiters; behind a pooler, add pooler=true to the URL";

/// The client pings the server before it uses a connection that has been in the pool for this long.
const PING_AFTER: Duration = Duration::from_secs(1);

/// How long the server lets a statement wait for another transaction. It must give up before the client does, because
/// it would not notice that the client has gone. The limit is the same for all requests, so that they are one entry in
/// `pg_stat_statements`.
pub(crate) fn lock_wait(op_timeout: Duration) -> Duration {
    (op_timeout / 5).min(Duration::from_secs(3))
}

/// The pool connects when it is first used.
pub(crate) fn pool<DB: Dialect>(target: &Target, options: &SqlOptions) -> Pool<DB> {
    let op_timeout = options.op_timeout;
    let lock_wait = if options.pooler { None } else { Some(lock_wait(op_timeout)) };
    let pool = PoolOptions::<DB>::new()
        .max_connections(target.pool)
        .acquire_timeout(op_timeout)
        .idle_timeout(SILENT)
        .test_before_acquire(false)
        .after_connect(move |connection, _| DB::on_connect(connection, lock_wait))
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
        Arc::new(Self {
            permits: Permits::new(pool.options().get_max_connections() as usize),
            idle: Idle::new(pool.clone(), login.is_some()),
            shared: Mutex::default(),
            errands: RwLock::new(()),
            answers: AtomicU64::new(0),
            runtime: Handle::current(),
            has_sessions: AtomicBool::new(false),
            prepares: AtomicBool::new(true),
            avoids_settings: AtomicBool::new(options.pooler),
            demoted: Notify::new(),
            closed: CancellationToken::new(),
            warnings: Mutex::default(),
            pool,
            login,
            op_timeout: options.op_timeout,
            table: options.table.clone(),
            found_table: OnceLock::new(),
            precondition: Mutex::default(),
            joins_transaction: AtomicBool::new(false),
            server: ServerWatch::new(),
            locked_rows: LockedRows::new(),
        })
    }

    /// Replaces [`Moment::MAX`] with the end of `op_timeout`.
    pub(crate) fn limit(&self, answer_by: Moment) -> Moment {
        if answer_by == Moment::MAX { Clock::system().now() + self.op_timeout } else { answer_by }
    }

    /// Reports a failure that no caller sees, because the client goes on without the statement.
    pub(crate) fn warn_once(&self, warning: &'static str, cause: &dyn std::fmt::Display) {
        let mut warnings = locked(&self.warnings);
        if !warnings.contains(&warning) {
            warnings.push(warning);
            drop(warnings);
            tracing::warn!(%cause, "{warning}");
        }
    }

    pub(crate) fn do_without_sessions(&self, warning: &'static str, cause: &dyn std::fmt::Display) {
        self.has_sessions.store(false, Ordering::Relaxed);
        self.warn_once(warning, cause);
    }

    /// Runs a statement. Returns by `answer_by`. If that is [`Moment::MAX`], `op_timeout` applies instead.
    ///
    /// The statement runs in its own task. Otherwise, an unpolled future could tie up a connection that is needed for
    /// renewals.
    ///
    /// # Cancel safety
    /// If the future is dropped, the statement still runs.
    pub(crate) async fn run(self: &Arc<Self>, sql: &str, args: &[Arg<'_>], answer_by: Moment) -> sqlx::Result<Reply> {
        let answer_by = self.limit(answer_by);
        if let Some(plain) = self.avoids_settings.load(Ordering::Relaxed).then(|| DB::without_settings(sql)).flatten() {
            let statement = self.statement(&plain, args).for_pooler();
            match self.spawn(statement, answer_by).await {
                Err(error) if DB::needs_settings(&error) => self.avoids_settings.store(false, Ordering::Relaxed),
                reply => return reply,
            }
        }
        self.spawn(self.statement(sql, args), answer_by).await
    }

    /// Like [`run`](Self::run), but avoids a further connection for a statement that is not urgent.
    pub(crate) async fn run_errand(self: &Arc<Self>, sql: &str, answer_by: Moment) -> sqlx::Result<Reply> {
        let clock = Clock::system();
        let patience = clock.now() + PING.min(answer_by.since(clock.now()) / 2);
        while self.would_connect() && clock.now() < patience {
            clock.sleep(Duration::from_millis(5)).await;
        }
        let _errand = self.errands.read().await;
        self.spawn(self.statement(sql, &[]), self.limit(answer_by)).await
    }

    pub(crate) async fn spawn(self: &Arc<Self>, query: Statement, answer_by: Moment) -> sqlx::Result<Reply> {
        let this = self.clone();
        let is_urgent = is_urgent();
        let task = self.runtime.spawn(async move { this.send(query, is_urgent, answer_by).await });
        task.await.unwrap_or(Err(sqlx::Error::WorkerCrashed))
    }

    async fn send(self: &Arc<Self>, query: Statement, is_urgent: bool, answer_by: Moment) -> sqlx::Result<Reply> {
        let clock = Clock::system();
        if let Some((mut shared, mut session)) = self.borrow_shared() {
            let reply = session.send(query, answer_by).await;
            if is_reusable(&reply) {
                *shared = Some(session);
            }
            return reply;
        }
        // Leave a quarter of the time for the statement itself. Otherwise, in a long backlog, each statement would
        // start just before its time limit, time out, and close a healthy connection.
        let time = answer_by.since(clock.now());
        let start_by = answer_by - time / 4;
        let answers_before = self.answers.load(Ordering::Relaxed);
        let Some(permit) = clock.timeout_at(start_by, self.permits.acquire(is_urgent)).await.flatten() else {
            // Wait until the time limit. Otherwise, the caller would retry with too little time left.
            clock.sleep_until(answer_by).await;
            // If the server has answered other statements, the size of the pool is the cause.
            let is_healthy = self.answers.load(Ordering::Relaxed) != answers_before;
            return Err(if is_healthy { pool_exhausted() } else { self.no_connection() });
        };
        // The server may be down, or the application may use all of its pool. Report that before the caller's own time
        // limit hides the cause. On a slow line, dlock's own pool needs most of the time to connect.
        let borrow_by = answer_by - if self.login.is_none() { time / 8 } else { time / 20 };
        let own = if self.login.is_some() { Some(self.borrow(borrow_by).await?) } else { None };
        let sent = clock.now();
        // A statement that has waited still gets its whole time, without its caller. Otherwise, it would close a
        // healthy connection, and on a slow line, a new one would take too long (rule K1).
        let this = self.clone();
        let mut reply = Box::pin(async move {
            let _permit = permit;
            let (borrowed, reply) = match own {
                Some(mut borrowed) => {
                    let reply = this.exchange(&mut borrowed, &query, sent + time).await;
                    (borrowed, reply)
                }
                None => Box::pin(this.send_outside_transactions(&query, borrow_by, time)).await?,
            };
            this.put_away(borrowed, &reply);
            reply
        });
        if let Some(reply) = clock.timeout_at(answer_by, &mut reply).await {
            return reply;
        }
        self.idle.return_silent_since(sent);
        self.runtime.spawn(reply);
        Err(timed_out())
    }

    /// Keeps, returns or closes a connection, depending on its last reply.
    fn put_away(self: &Arc<Self>, borrowed: Borrowed<DB>, reply: &sqlx::Result<Reply>) {
        match reply {
            reply if is_reusable(reply) => self.idle.keep(borrowed),
            Err(error) if DB::needs_settings(error) => self.idle.keep(borrowed),
            Err(error) if is_wrong_server(error) => {
                borrowed.discard();
                if self.login.is_none() {
                    self.discard_idle_outside_transactions();
                }
            }
            Err(error) if error.as_database_error().is_some() => self.idle.return_to_pool(borrowed),
            _ => borrowed.discard(),
        }
    }

    /// Whether more than `count` connections are open, or one more could be opened.
    pub(crate) async fn has_more_than(self: &Arc<Self>, count: usize) -> bool {
        if self.pool.size() as usize > count {
            return true;
        }
        let Some(permit) = self.permits.try_acquire() else { return false };
        let this = self.clone();
        let open = self.runtime.spawn(async move {
            let spare = this.borrow(Clock::system().now() + PING.min(this.op_timeout / 5)).await;
            let is_open = spare.map(|spare| this.idle.keep(spare)).is_ok();
            drop(permit);
            is_open
        });
        open.await.unwrap_or(false)
    }

    fn is_exhausted(&self) -> bool {
        self.pool.size() >= self.pool.options().get_max_connections() && self.pool.num_idle() == 0
    }

    /// The error for a statement that got no connection in time.
    fn no_connection(&self) -> sqlx::Error {
        if self.is_exhausted() && self.login.is_none() { pool_exhausted() } else { sqlx::Error::PoolTimedOut }
    }

    /// Whether a statement would have to open a connection of dlock's own pool.
    fn would_connect(&self) -> bool {
        self.login.is_some() && self.idle.is_empty() && self.pool.num_idle() == 0
    }

    /// Takes a kept connection, or else a connection from the pool.
    async fn borrow(&self, limit: Moment) -> sqlx::Result<Borrowed<DB>> {
        let clock = Clock::system();
        if self.would_connect() {
            drop(
                clock
                    .timeout_at(clock.now() + (PING / 2).min(limit.since(clock.now()) / 4), self.errands.write())
                    .await,
            );
        }
        if let Some(borrowed) = self.idle.take() {
            return Ok(borrowed);
        }
        self.refresh_login();
        let mut from_pool = Box::pin(self.pool.acquire());
        loop {
            match clock.timeout_at(limit.min(clock.now() + PING), &mut from_pool).await {
                Some(Err(sqlx::Error::PoolTimedOut)) => return Err(self.no_connection()),
                Some(connection) => return Ok(self.idle.borrowed(connection?)),
                None if clock.now() >= limit => return Err(self.no_connection()),
                None => {}
            }
            // The server may accept no further connection, and the pool does not know of those that have become idle
            // since.
            if let Some(borrowed) = self.idle.take() {
                return Ok(borrowed);
            }
        }
    }

    pub(crate) fn refresh_login(&self) {
        if let Some(login) = &self.login {
            login.refresh(&self.pool);
        }
    }

    /// Closes the pool if dlock created it. Connections that are in use are closed when their statement has ended.
    pub(crate) async fn close(&self) {
        self.closed.cancel();
        if self.login.is_some() {
            // `Pool::close` marks the pool as closed at once. Its future then waits for all connections to come back.
            let closed = self.pool.close();
            self.idle.return_overdue();
            Clock::system().timeout_at(Clock::system().now() + self.op_timeout, closed).await;
        }
    }
}

fn is_reusable(reply: &sqlx::Result<Reply>) -> bool {
    reply.as_ref().err().is_none_or(|error| classify(error).0 == Problem::Conflict || is_locked(error))
}

/// Whether the server is read-only or cut off.
fn is_wrong_server(error: &sqlx::Error) -> bool {
    classify(error).0 == Problem::ReadOnly || is_cut_off(error)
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
