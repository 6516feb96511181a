//! [`SqlStore`]: stores lock records in a table.

use crate::bells::Bells;
use crate::columns::Columns;
use crate::config::POLL_INTERVAL;
use crate::connections::{self, Connections};
use crate::database::{Arg, Reply, Row, SqlDatabase, Statements};
use crate::error::{Caller, Problem, classify, explain, no_row};
use crate::listen::notifications;
use crate::login::Login;
use crate::options::{LEAST_IDLE, SqlOptions};
use crate::purge::{self, Abandoned};
use crate::schema::{self, Found, VERSION};
use crate::target::{Target, environment};
use async_trait::async_trait;
use dlock_core::record::{
    Change, ClockReading, HandOver, Record, RecordBackend, RecordStore, Snapshot, StoreTime, SwapOutcome,
    WaiterNotifier,
};
use dlock_core::{Capabilities, Clock, Error, HolderId, LockKey, Moment, Result, StoreUrl, Wake};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use sqlx::{MySql, Pool, Postgres};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::task::JoinSet;

/// How often a read is repeated after a conflict.
const MAX_REPEATS: u32 = 20;

/// Stores lock records in PostgreSQL.
pub type PostgresStore = SqlStore<Postgres>;

/// Stores lock records in MySQL or MariaDB.
pub type MySqlStore = SqlStore<MySql>;

/// Locks in PostgreSQL. To create this backend, pass a [`PostgresStore`] to [`RecordBackend::with_store`].
pub type PostgresBackend = RecordBackend<PostgresStore>;

/// Locks in MySQL or MariaDB. To create this backend, pass a [`MySqlStore`] to [`RecordBackend::with_store`].
pub type MySqlBackend = RecordBackend<MySqlStore>;

/// Stores lock records in a database table. Clones share the connection pool.
#[derive(Debug)]
pub struct SqlStore<DB: SqlDatabase>(pub(crate) Arc<StoreInner<DB>>);

impl<DB: SqlDatabase> Clone for SqlStore<DB> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

#[derive(Debug)]
pub(crate) struct StoreInner<DB: SqlDatabase> {
    pub(crate) connections: Arc<Connections<DB>>,
    pub(crate) options: SqlOptions,
    pub(crate) sql: Statements,
    pub(crate) notifier: WaiterNotifier,
    /// The name by which other clients wake this client's waiters.
    pub(crate) origin: String,
    /// Set if the database is MySQL, and the client may use its named locks.
    pub(crate) bells: OnceLock<Arc<Bells>>,
    pub(crate) abandoned: tokio::sync::Mutex<Abandoned>,
    /// Whether the server supports `update_many`, which needs MariaDB 10.6 or newer.
    updates_many: AtomicBool,
    /// The background tasks, which end when the store is dropped.
    tasks: Mutex<JoinSet<()>>,
}

impl<DB: SqlDatabase> Drop for StoreInner<DB> {
    fn drop(&mut self) {
        self.bells.get().into_iter().for_each(|bells| bells.close());
    }
}

impl<DB: SqlDatabase> SqlStore<DB> {
    /// Connects to the database that a `postgres://` or `mysql://` URL specifies.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// Fails if the URL is wrong, or if the database does not reply within `op_timeout`. Also fails if the table is missing or has a
    /// different schema version.
    pub async fn connect(url: &StoreUrl) -> Result<Self> {
        let store = Self::of(url)?;
        store.explained(store.open().await).await?;
        Ok(store)
    }

    /// Stores locks through an existing `sqlx` 0.9 connection pool. In MySQL, the pool's connections must have `autocommit` on.
    /// With PostgreSQL, the store opens one more connection to receive notifications.
    ///
    /// Locks can't be renewed while the rest of the program uses all connections of the pool. If this can happen, give the locks
    /// their own pool. [`close`](RecordStore::close) leaves the pool open.
    ///
    /// ```no_run
    /// use dlock_core::Locks;
    /// use dlock_sql::{PostgresBackend, PostgresStore, SqlOptions};
    /// # async fn connected(pool: sqlx::PgPool) -> dlock_core::Result<Locks> {
    /// let store = PostgresStore::from_pool(pool, SqlOptions::new().table("app.locks")?).await?;
    /// Locks::new(PostgresBackend::with_store(store))
    /// # }
    /// ```
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// The same errors as [`connect`](Self::connect).
    pub async fn from_pool(pool: Pool<DB>, options: SqlOptions) -> Result<Self> {
        let store = Self::new(pool, options, None);
        store.open().await?;
        Ok(store)
    }

    /// Creates or upgrades the tables in the database at the given URL. Returns a message for `dlock init`.
    ///
    /// # Cancel safety
    /// If the future is dropped, MySQL may have created only some of the tables. Call `init` again to create the rest.
    ///
    /// # Errors
    /// Fails if the database does not reply within `op_timeout`, or if the user is not allowed to create tables.
    pub async fn init(url: &StoreUrl) -> Result<String> {
        let store = Self::of(url)?;
        let before = store.explained(store.migrate().await).await?;
        let found = store.find_table().await?;
        store.close().await?;
        let summary = schema::summary(&store.0.options.table, before)?;
        Ok(match found.full_name.filter(|name| *name != store.0.options.table) {
            Some(name) => format!("{summary}; its full name is {name}"),
            None => summary,
        })
    }

    /// Deletes the rows of locks that have not been used for `unused_for` (at least an hour), and returns the number of deleted
    /// rows. With [`SqlOptions::purge_after`], the client purges periodically.
    ///
    /// If a client crashed while holding or waiting for a lock, that lock's row is not deleted until a later call. Fencing tokens
    /// keep increasing even after a row is deleted.
    ///
    /// # Cancel safety
    /// Cancel-safe: each row is deleted by its own statement.
    ///
    /// # Errors
    /// Fails if the database does not reply, or if this user is not allowed to delete rows.
    pub async fn purge_unused(&self, unused_for: Duration) -> Result<u64> {
        purge::purge(self, unused_for.max(LEAST_IDLE)).await
    }

    fn of(url: &StoreUrl) -> Result<Self> {
        let url = &crate::driver().translate(url)?;
        let options = SqlOptions::of(url)?;
        let target = Target::of(url, &environment)?;
        Ok(Self::new(connections::pool(&target, options.op_timeout), options, Some(Login::new(url, &target))))
    }

    /// Adds the cause to the error of a first request.
    async fn explained<T>(&self, result: Result<T>) -> Result<T> {
        match (result, &self.0.connections.login) {
            (Err(error), Some(login)) => Err(login.explain(error).await),
            (result, _) => result,
        }
    }

    fn new(pool: Pool<DB>, options: SqlOptions, login: Option<Login>) -> Self {
        Self(Arc::new(StoreInner {
            connections: Arc::new(Connections::new(pool, login, options.op_timeout)),
            sql: DB::statements(&options.table),
            options,
            notifier: WaiterNotifier::default(),
            origin: format!("{:012x}", dlock_core::backend::random_id() >> 16),
            bells: OnceLock::new(),
            abandoned: tokio::sync::Mutex::default(),
            updates_many: AtomicBool::new(true),
            tasks: Mutex::default(),
        }))
    }

    async fn open(&self) -> Result<()> {
        let StoreInner { options, sql, .. } = &*self.0;
        if options.create {
            self.migrate().await?;
        }
        let found = self.find_table().await?;
        found.refuse_second_table()?;
        // This read checks that the table exists, that this user can read it, and that the server is the primary.
        self.run(&sql.read, &[Arg::Key(b"")], Moment::MAX).await?;
        schema::check(&options.table, found.version)?;
        if let Some(error) = found.second_table() {
            tracing::warn!(error, "the database has two tables of locks");
        }
        DB::start(self).await?;
        if let Some(unused_for) = options.purge_after {
            self.spawn(purge::keep_purging(Arc::downgrade(&self.0), unused_for));
        }
        Ok(())
    }

    /// Returns the previous schema version, or 0 if there was no table.
    async fn migrate(&self) -> Result<i64> {
        let StoreInner { options, sql, connections, .. } = &*self.0;
        let before = self.find_table().await?;
        before.refuse_second_table()?;
        let statement = match &before.full_name {
            _ if before.version >= VERSION => return Ok(before.version),
            // With the short name, `CREATE TABLE` would make a second table in the user's own schema.
            Some(name) => DB::statements(name).migrate,
            None if options.names_schema => sql.migrate.clone(),
            None => sql.create_only_table.clone(),
        };
        if let Err(error) = connections.run(&statement, &[], Moment::MAX).await {
            // Another client may have created or updated the tables in the meantime.
            let after = self.find_table().await?;
            after.refuse_second_table()?;
            if after.version < VERSION {
                return Err(self.explain(error, Caller::Init));
            }
        }
        Ok(before.version)
    }

    async fn find_table(&self) -> Result<Found> {
        let reply = self.run(&self.0.sql.schema_version, &[], Moment::MAX).await?;
        Ok(Found::of(reply, self.0.options.names_schema))
    }

    fn scan_with(&self, sql: String, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<i64>)>> {
        let this = self.clone();
        let prefix = prefix.to_owned();
        let locks = async move {
            let sent = Clock::system().now();
            let reply = this.run(&sql, &[Arg::Key(prefix.as_bytes())], Moment::MAX).await?;
            let locks: Vec<_> = reply.rows.into_iter().filter_map(|row| listed(row, sent)).collect();
            Ok::<_, Error>(stream::iter(locks))
        };
        stream::once(locks).try_flatten().boxed()
    }

    /// Whether the database notifies waiters.
    fn is_notified(&self) -> bool {
        self.0.connections.has_sessions.load(Ordering::Relaxed)
    }

    /// Runs a task until the store is closed or dropped.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.tasks.lock().expect("nothing panics while it is locked").spawn(task);
    }

    pub(crate) fn explain(&self, error: sqlx::Error, caller: Caller) -> Error {
        explain(error, caller, &self.0.options.table, &self.0.sql.create)
    }

    /// Runs a statement that may be repeated. At the isolation level `serializable`, even a read can conflict with a write.
    pub(crate) async fn run(&self, sql: &str, args: &[Arg<'_>], answer_by: Moment) -> Result<Reply> {
        let mut repeats = 0..MAX_REPEATS;
        loop {
            match self.0.connections.run(sql, args, answer_by).await {
                Err(error) if classify(&error).0 == Problem::Conflict && repeats.next().is_some() => {}
                reply => return reply.map_err(|error| self.explain(error, Caller::Store)),
            }
        }
    }

    /// After a conflict with another transaction, the reply reports zero updated rows.
    pub(crate) async fn write(&self, sql: &str, args: &[Arg<'_>], answer_by: Moment) -> Result<Reply> {
        self.0.bells.get().into_iter().for_each(|bells| bells.count_write());
        let error = match self.0.connections.run(sql, args, answer_by).await {
            Ok(reply) => return Ok(reply),
            Err(error) => error,
        };
        match classify(&error).0 {
            Problem::Conflict => return Ok(Reply::default()),
            Problem::Unsupported => {
                tracing::info!("this server can't update many rows in one statement, so each renewal is sent alone");
                self.0.updates_many.store(false, Ordering::Relaxed);
            }
            _ => {}
        }
        Err(self.explain(error, Caller::Store))
    }
}

impl<DB: SqlDatabase> dlock_core::record::HasNew for SqlStore<DB> {}

pub(crate) fn reading(micros: Option<i64>, sent: Moment) -> Option<ClockReading> {
    let micros = micros.and_then(|micros| u64::try_from(micros).ok()).filter(|micros| *micros > 0)?;
    let at = StoreTime(micros);
    let granularity = Duration::from_micros(1);
    Some(ClockReading { at, granularity, unix_micros: micros, sent, received: Clock::system().now() })
}

pub(crate) fn snapshot(row: &Row, sent: Moment) -> Result<Snapshot<i64>> {
    Snapshot::decode(row.version.zip(row.record.as_ref()), reading(row.number, sent))
}

/// Returns `None` if the row has no key, or has a key that dlock would not write.
pub(crate) fn listed(row: Row, sent: Moment) -> Option<Result<(LockKey, Snapshot<i64>)>> {
    let key = LockKey::new(std::str::from_utf8(row.key.as_deref()?).ok()?).ok()?;
    Some(match snapshot(&row, sent) {
        Ok(found) => Ok((key, found)),
        Err(error) => Err(error.during("list", Some(&key))),
    })
}

#[async_trait]
impl<DB: SqlDatabase> RecordStore for SqlStore<DB> {
    type Version = i64;

    fn name(&self) -> &'static str {
        DB::URL_SCHEMES[0]
    }

    fn capabilities(&self) -> Capabilities {
        self.0.options.capabilities(if self.is_notified() { Wake::Event } else { Wake::Poll(POLL_INTERVAL) })
    }

    fn clock_margin(&self) -> Duration {
        self.0.options.clock_margin
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<i64>> {
        let sent = Clock::system().now();
        let reply = self.run(&self.0.sql.read, &[Arg::key(key)], answer_by).await?;
        let snapshot = snapshot(reply.rows.first().ok_or_else(no_row)?, sent)?;
        self.0.bells.get().into_iter().for_each(|bells| bells.seen(key, &snapshot.record));
        Ok(snapshot)
    }

    async fn swap(&self, change: &Change<i64>) -> Result<SwapOutcome<i64>> {
        let sent = Clock::system().now();
        let version = dlock_core::backend::random_id().cast_signed();
        let sql = &self.0.sql;
        let record = change.next.encode();
        let columns = Columns::of(&change.next);
        let waiters;
        let mut args = columns.args(version, &record, &change.key);
        // A new record has no waiters to notify.
        let mut statement = &sql.insert;
        if let Some(expected) = change.expected {
            args.push(Arg::Int(Some(expected)));
            statement = &sql.update;
            let is_contended = !change.granted.is_empty() || !change.next.queue.is_empty();
            if let Some(update_and_notify) = sql.update_and_notify.as_ref().filter(|_| is_contended) {
                waiters = serde_json::json!(notifications(change)).to_string();
                args.push(Arg::Text(&waiters));
                statement = update_and_notify;
            }
        }
        let reply = self.write(statement, &args, change.answer_by).await?;
        match reply.rows.first() {
            Some(present) if present.version.is_some() => Ok(SwapOutcome::Conflict(Some(snapshot(present, sent)?))),
            _ if reply.affected == 0 => Ok(SwapOutcome::Conflict(None)),
            _ => {
                self.0.bells.get().into_iter().for_each(|bells| bells.written(&change.key, &change.next));
                Ok(SwapOutcome::Written { version: Some(version), reading: reading(reply.number, sent) })
            }
        }
    }

    fn can_hand_over(&self) -> bool {
        self.0.sql.hand_over.is_some()
    }

    async fn hand_over(&self, change: &Change<i64>, front: &HandOver) -> Result<Option<Snapshot<i64>>> {
        let Some(statement) = &self.0.sql.hand_over else { return Ok(None) };
        let sent = Clock::system().now();
        let columns = Columns::of(&change.next);
        let waiters = serde_json::json!(notifications(change)).to_string();
        let mut args = columns.args(dlock_core::backend::random_id().cast_signed(), &front.after, &change.key);
        args.extend([Arg::Text(&front.before), Arg::Text(&waiters)]);
        let reply = self.write(statement, &args, change.answer_by).await?;
        let stored = reply.rows.first().map(|row| snapshot(row, sent)).transpose();
        stored.map_err(|error| error.with_effect(dlock_core::Effect::Unknown))
    }

    fn max_batch_size(&self) -> usize {
        if self.0.updates_many.load(Ordering::Relaxed) { 100 } else { 1 }
    }

    async fn swap_many(&self, changes: &[Change<i64>]) -> Result<Vec<SwapOutcome<i64>>> {
        let outcomes = crate::many::swap(self, changes).await?;
        if let Some(bells) = self.0.bells.get() {
            let written =
                changes.iter().zip(&outcomes).filter(|(_, outcome)| matches!(outcome, SwapOutcome::Written { .. }));
            written.for_each(|(change, _)| bells.seen(&change.key, &change.next));
        }
        Ok(outcomes)
    }

    fn max_bulk_size(&self) -> usize {
        if self.0.updates_many.load(Ordering::Relaxed) { 512 } else { 1 }
    }

    async fn read_many(&self, keys: &[LockKey], answer_by: Moment) -> Result<Vec<Result<Snapshot<i64>>>> {
        // These records are about to be written.
        self.0.bells.get().into_iter().for_each(|bells| bells.count_write());
        crate::many::read(self, keys, answer_by).await
    }

    fn notifier(&self) -> WaiterNotifier {
        self.0.notifier.clone()
    }

    fn origin(&self) -> Option<String> {
        (self.is_notified() || self.0.bells.get().is_some()).then(|| self.0.origin.clone())
    }

    fn expect_turn(&self, key: &LockKey, waiter: &HolderId, record: &Record) -> Option<Duration> {
        self.0.bells.get()?.expect_turn(key, waiter, record)
    }

    async fn wait_for_change(
        &self,
        _key: &LockKey,
        _waiter: &HolderId,
        _since: Option<&i64>,
        at_most: Duration,
    ) -> Result<()> {
        let poll = if self.is_notified() { Duration::MAX } else { POLL_INTERVAL.mul_f64(rand::random_range(0.5..1.0)) };
        Clock::system().sleep(at_most.min(poll)).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<i64>)>> {
        self.scan_with(self.0.sql.scan.clone(), prefix)
    }

    fn scan_used(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<i64>)>> {
        // Both databases accept this condition. It keeps records that dlock can't read, so that the listing reports them. The record
        // of a finished job or a crashed client keeps its holder after the expiry.
        let margin = self.0.options.clock_margin.as_secs() + 1;
        let is_held = format!("(expires IS NULL OR expires > {} - INTERVAL '{margin}' SECOND)", self.0.sql.now);
        let is_used = format!(
            r#"(record LIKE '%"holders"%' AND {is_held} OR record LIKE '%"queue"%' OR record NOT LIKE '{{"v":1,"last_token":%}}')"#
        );
        self.scan_with(format!("{} AND {is_used}", self.0.sql.scan), prefix)
    }

    async fn diagnose(&self) -> Result<dlock_core::Diagnosis> {
        let settings = self.run(&self.0.sql.settings, &[], Moment::MAX).await?;
        Ok(crate::diagnosis::judge(
            &settings,
            &self.0.options.table,
            &self.find_table().await?,
            &DB::replication(self).await?,
        ))
    }

    async fn close(&self) -> Result<()> {
        self.0.tasks.lock().expect("nothing panics while it is locked").abort_all();
        self.0.bells.get().into_iter().for_each(|bells| bells.close());
        self.0.connections.close().await;
        Ok(())
    }
}
