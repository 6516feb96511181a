//! [`SqlStore`]: stores lock records in a table.

use crate::adopt::adopt;
use crate::config::{LONGEST_POLL_INTERVAL, POLL_INTERVAL};
use crate::connections::listen::Listener;
use crate::database::SqlDatabase;
use crate::diagnosis::Replication;
use crate::gate::SqlGates;
use crate::lock_table::LockTable;
use crate::notes::Notes;
use crate::options::SqlOptions;
use crate::statements::inbox::Version;
use crate::statements::reply::{listed, snapshot};
use crate::statements::swap::Swap;
use crate::statements::{Arg, NOTE_MARK, PAGE};
use async_trait::async_trait;
use dlock_core::__private::gate::Gates;
use dlock_core::backend::record::{
    Change, Failovers, GrantPause, Inboxes, Purge, Purger, RecordBackend, RecordStore, Snapshot, SwapOutcome,
    WaiterNotifier,
};
use dlock_core::backend::{Capabilities, NoteStore, Wake};
use dlock_core::{Clock, Error, HolderId, LockKey, Moment, Result, Ttl};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use sqlx::{MySql, Pool, Postgres};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A queue entry expires within 15 s of the last write (rule E5), at which the lease in front of it was still valid.
const QUEUE_OUTLASTS_LEASE: Duration = Duration::from_secs(17);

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
pub struct SqlStore<DB: SqlDatabase> {
    table: Arc<LockTable<DB>>,
    notes: Arc<Notes<DB>>,
    gates: Arc<SqlGates<DB>>,
    listener: Option<Arc<Listener>>,
    purger: Purger,
}

impl<DB: SqlDatabase> Clone for SqlStore<DB> {
    fn clone(&self) -> Self {
        Self {
            table: self.table.clone(),
            notes: self.notes.clone(),
            gates: self.gates.clone(),
            listener: self.listener.clone(),
            purger: self.purger.clone(),
        }
    }
}

impl<DB: SqlDatabase> SqlStore<DB> {
    /// Stores locks through an existing `sqlx` 0.9 connection pool. In MySQL, the pool's connections must have
    /// `autocommit` on. With PostgreSQL, the store opens one more connection while it waits, to receive
    /// notifications. To combine the pool with a URL or a `Config`, use [`driver_with`](crate::driver_with).
    ///
    /// Prefer [`connect`](Self::connect), because locks can't be renewed while your program uses all connections of
    /// the pool, or blocks its runtime, even if the client has its `own_thread`. The store skips connections that are
    /// in a transaction, and keeps the table that it finds now: see
    /// [the limits of a shared pool](crate#sharing-your-pool). [`close`](RecordStore::close) leaves the pool open.
    ///
    /// ```no_run
    /// # mod dlocks { pub use dlock_core::*; pub use dlock_sql as sql; }
    /// use dlocks::Locks;
    /// use dlocks::sql::{PostgresBackend, PostgresStore, SqlOptions};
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
    /// The same errors as [`connect`](Self::connect). Fails if the pool's only connection is in a transaction, unless
    /// [`SqlOptions::allow_two_holders`] accepts that. The table must then exist, even with [`SqlOptions::create`].
    pub async fn from_pool(pool: Pool<DB>, options: SqlOptions) -> Result<Self> {
        Self::open(adopt(pool, options.with_environment()?, false).await?).await
    }

    /// Deletes the rows of locks that have not been used for `unused_for` (at least an hour), and returns the number of
    /// deleted rows. With [`SqlOptions::purge_after`], the client purges periodically.
    ///
    /// If a client crashed while holding or waiting for a lock, that lock's row is not deleted until a later call.
    /// Fencing tokens keep increasing even after a row is deleted.
    ///
    /// # Cancel safety
    /// Cancel-safe: the rows that were not deleted stay for the next call.
    ///
    /// # Errors
    /// Fails if the database does not respond, or if this user is not allowed to delete rows.
    pub async fn purge_unused(&self, unused_for: Duration) -> Result<u64> {
        self.purger.purge(self, "", unused_for).await
    }

    pub(crate) async fn open(table: Arc<LockTable<DB>>) -> Result<Self> {
        let is_usual_session = table.explained(table.check().await).await?;
        if let Some(ttl) = table.options.ttl_to_await {
            table.wait_out_pause(ttl).await;
        }
        let listener = DB::start(&table, is_usual_session).await?.map(Arc::new);
        let gates = Arc::new(SqlGates::new(table.clone()));
        let mut store = Self { notes: Arc::new(Notes::new(&table)), table, gates, listener, purger: Purger::default() };
        if let Some(unused_for) = store.table.options.purge_after {
            store.purger = Purger::start(store.clone(), "", unused_for);
        }
        Ok(store)
    }

    async fn write(&self, change: &Change<Version>, kept: Option<&str>) -> Result<SwapOutcome<Version>> {
        let swap = Swap::new(change, kept);
        let statement = if change.expected.is_some() { &self.table.sql.update } else { &self.table.sql.insert };
        let reply = self.table.write(statement, &swap.args(), change.answer_by).await?;
        self.table.check_server_in_background();
        swap.outcome(&reply)
    }

    fn scan_with(&self, sql: &str, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<Version>)>> {
        let table = self.table.clone();
        let sql = format!("{sql} AND l.key NOT LIKE '%{NOTE_MARK}'");
        let prefix = prefix.to_owned();
        let locks = async move {
            let sent = Clock::system().now();
            let seconds = (table.options.clock_margin + QUEUE_OUTLASTS_LEASE).as_secs().cast_signed();
            let reply = table.run(&sql, &[Arg::Key(prefix.as_bytes()), Arg::Int(Some(seconds))], Moment::MAX).await?;
            let locks: Vec<_> = reply.rows.into_iter().filter_map(|row| listed(row, sent)).collect();
            Ok::<_, Error>(stream::iter(locks))
        };
        stream::once(locks).try_flatten().boxed()
    }
}

#[async_trait]
impl<DB: SqlDatabase> RecordStore for SqlStore<DB> {
    type Version = Version;

    fn name(&self) -> &'static str {
        DB::URL_SCHEMES[0]
    }

    fn capabilities(&self) -> Capabilities {
        let wake = if self.listener.is_some() { Wake::Event } else { Wake::Poll(LONGEST_POLL_INTERVAL) };
        self.table.options.capabilities(wake)
    }

    fn clock_margin(&self) -> Duration {
        self.table.options.clock_margin
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<Version>> {
        self.table.read(key, answer_by).await
    }

    fn may_pause_grants(&self) -> bool {
        self.table.connections.server.may_pause(Clock::system().now())
    }

    async fn grant_pause(&self, ttl: Ttl, answer_by: Moment) -> Result<Option<GrantPause>> {
        self.table.grant_pause(ttl, answer_by).await
    }

    fn failovers(&self) -> Option<&dyn Failovers> {
        self.table.connections.server.is_on().then_some(&*self.table)
    }

    fn gates(&self) -> Option<&dyn Gates<Version>> {
        self.gates.are_usable().then_some(&*self.gates)
    }

    async fn swap(&self, change: &Change<Version>) -> Result<SwapOutcome<Version>> {
        self.write(change, None).await
    }

    fn inboxes(&self) -> Option<&dyn Inboxes<Version>> {
        Some(self)
    }

    fn max_batch_size(&self) -> usize {
        if self.table.updates_many.load(Ordering::Relaxed) { 100 } else { 1 }
    }

    async fn swap_many(&self, changes: &[Change<Version>]) -> Result<Vec<SwapOutcome<Version>>> {
        let outcomes = crate::batch::swap(&self.table, changes).await?;
        self.table.check_server_in_background();
        Ok(outcomes)
    }

    fn max_bulk_size(&self) -> usize {
        if self.table.updates_many.load(Ordering::Relaxed) { 512 } else { 1 }
    }

    async fn read_many(&self, keys: &[LockKey], answer_by: Moment) -> Result<Vec<Result<Snapshot<Version>>>> {
        crate::batch::read(&self.table, keys, answer_by).await
    }

    fn notifier(&self) -> WaiterNotifier {
        self.table.notifier.clone()
    }

    fn origin(&self) -> Option<String> {
        self.listener.as_ref().map(|_| self.table.origin.clone())
    }

    fn poll_interval(&self) -> Option<Duration> {
        (!self.listener.as_ref().is_some_and(|listener| listener.is_listening())).then_some(POLL_INTERVAL)
    }

    async fn wait_for_change(
        &self,
        _key: &LockKey,
        _waiter: &HolderId,
        _since: Option<&Version>,
        at_most: Duration,
    ) -> Result<()> {
        let _waiting = self.listener.as_ref().map(|listener| listener.begin_wait());
        let is_notified = self.poll_interval().is_none();
        let poll = if is_notified { Duration::MAX } else { POLL_INTERVAL.mul_f64(rand::random_range(0.5..1.0)) };
        Clock::system().sleep(at_most.min(poll)).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<Version>)>> {
        self.scan_with(&self.table.sql.scan, prefix)
    }

    fn scan_used(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<Version>)>> {
        self.scan_with(&self.table.sql.scan_used, prefix)
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(&*self.notes)
    }

    async fn diagnose(&self) -> Result<dlock_core::Diagnosis> {
        let settings = self.table.run(&self.table.sql.settings, &[], Moment::MAX).await?;
        let found = self.table.find().await?;
        let replication = Replication { failover: self.table.failover(), ..DB::replication(&self.table).await? };
        let mut diagnosis = crate::diagnosis::judge(&settings, &self.table.options.table, &found, &replication);
        crate::schema::index::Index::of(&self.table, &found).judge(&mut diagnosis).await?;
        Ok(diagnosis)
    }

    async fn close(&self) -> Result<()> {
        self.purger.stop();
        self.listener.iter().for_each(|listener| listener.close());
        self.table.connections.close().await;
        Ok(())
    }
}

#[async_trait]
impl<DB: SqlDatabase> Inboxes<Version> for SqlStore<DB> {
    fn inbox<'a>(&self, version: &'a Version) -> &'a [String] {
        &version.inbox
    }

    async fn post(&self, key: &LockKey, text: &str, answer_by: Moment) -> Result<Option<Snapshot<Version>>> {
        let sent = Clock::system().now();
        let reply = self.table.write(&self.table.sql.post, &[Arg::key(key), Arg::Text(text)], answer_by).await?;
        self.table.check_server_in_background();
        reply.rows.last().map(|row| snapshot(row, sent)).transpose()
    }

    async fn swap_and_keep(&self, change: &Change<Version>, text: &str) -> Result<SwapOutcome<Version>> {
        self.write(change, Some(text)).await
    }
}

#[async_trait]
impl<DB: SqlDatabase> Purge for SqlStore<DB> {
    fn scan_unused(
        &self,
        prefix: &str,
        unused_for: Duration,
    ) -> BoxStream<'static, Result<(LockKey, Snapshot<Version>)>> {
        // The databases can't subtract much longer times from a date.
        let seconds = i64::from(u32::try_from(unused_for.as_secs()).unwrap_or(u32::MAX));
        let pages = stream::try_unfold((self.table.clone(), Some(Vec::new())), move |(table, after)| async move {
            let Some(after) = after else { return Ok::<_, Error>(None) };
            let sent = Clock::system().now();
            let args = [Arg::Key(&after), Arg::Int(Some(seconds))];
            let rows = table.run(&table.sql.unused, &args, Moment::MAX).await?.rows;
            let next = rows.get(PAGE - 1).and_then(|last| last.key.clone());
            let readable: Vec<_> = rows.into_iter().filter_map(|row| listed(row, sent)).filter(Result::is_ok).collect();
            Ok(Some((stream::iter(readable), (table, next))))
        });
        let prefix = prefix.to_owned();
        pages.try_flatten().try_filter(move |(key, _)| std::future::ready(key.as_str().starts_with(&prefix))).boxed()
    }

    async fn delete(&self, key: &LockKey, version: &Version) -> Result<bool> {
        let args = [Arg::key(key), Arg::Int(Some(version.version))];
        Ok(self.table.run(&self.table.sql.purge, &args, Moment::MAX).await?.affected > 0)
    }

    async fn delete_all(&self, records: BoxStream<'_, Result<(LockKey, Version)>>) -> Result<u64> {
        let mut batches = records.ready_chunks(PAGE);
        let mut deleted = 0;
        while let Some(batch) = batches.next().await {
            let batch = batch.into_iter().collect::<Result<Vec<_>>>()?;
            match crate::batch::delete(&self.table, &batch).await? {
                Some(count) => deleted += count,
                None => {
                    for (key, version) in &batch {
                        deleted += u64::from(self.delete(key, version).await?);
                    }
                }
            }
        }
        Ok(deleted)
    }
}
