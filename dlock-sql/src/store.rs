//! [`SqlStore`]: stores lock records in a table.

use crate::bells::Bells;
use crate::columns::Columns;
use crate::config::POLL_INTERVAL;
use crate::database::SqlDatabase;
use crate::listen::{Listener, notifications};
use crate::lock_table::LockTable;
use crate::notes::Notes;
use crate::options::SqlOptions;
use crate::reply::{Reply, listed, reading, snapshot};
use crate::statements::{Arg, NOTE_MARK, PAGE};
use crate::waking::Waking;
use async_trait::async_trait;
use dlock_core::backend::NoteStore;
use dlock_core::record::{
    Change, HandOver, Purge, Purger, Record, RecordBackend, RecordStore, Snapshot, SwapOutcome, WaiterNotifier,
};
use dlock_core::{Capabilities, Clock, Error, HolderId, LockKey, Moment, Result, Wake};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use sqlx::{MySql, Pool, Postgres};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// After this many updates without a conflict, a client stops sending a read with each one. The next conflict costs a round trip more.
const CALM_WRITES: u64 = 100;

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
    notes: Notes<DB>,
    waking: Arc<Waking<DB>>,
    purger: Purger,
}

impl<DB: SqlDatabase> Clone for SqlStore<DB> {
    fn clone(&self) -> Self {
        let notes = Notes(self.table.clone());
        Self { table: self.table.clone(), notes, waking: self.waking.clone(), purger: self.purger.clone() }
    }
}

impl<DB: SqlDatabase> SqlStore<DB> {
    /// Stores locks through an existing `sqlx` 0.9 connection pool. In MySQL, the pool's connections must have `autocommit` on.
    /// With PostgreSQL, the store opens one more connection to receive notifications. To combine the pool with a URL or a `Config`,
    /// use [`driver_with`](crate::driver_with).
    ///
    /// Locks can't be renewed while the rest of the program uses all connections of the pool. If this can happen, give the locks
    /// their own pool. [`close`](RecordStore::close) leaves the pool open.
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
    /// The same errors as [`connect`](Self::connect).
    pub async fn from_pool(pool: Pool<DB>, options: SqlOptions) -> Result<Self> {
        Self::open(LockTable::new(pool, options, None)).await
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
        self.purger.purge(self, "", unused_for).await
    }

    pub(crate) async fn open(table: Arc<LockTable<DB>>) -> Result<Self> {
        let is_usual_session = table.explained(table.check().await).await?;
        let waking = Arc::new(DB::start(&table, is_usual_session).await?);
        let mut store = Self { notes: Notes(table.clone()), table, waking, purger: Purger::default() };
        if let Some(unused_for) = store.table.options.purge_after {
            store.purger = Purger::start(store.clone(), "", unused_for);
        }
        Ok(store)
    }

    fn scan_with(&self, sql: String, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<i64>)>> {
        let table = self.table.clone();
        let sql = format!("{sql} AND l.key NOT LIKE '%{NOTE_MARK}'");
        let prefix = prefix.to_owned();
        let locks = async move {
            let sent = Clock::system().now();
            let reply = table.run(&sql, &[Arg::Key(prefix.as_bytes())], Moment::MAX).await?;
            let locks: Vec<_> = reply.rows.into_iter().filter_map(|row| listed(row, sent)).collect();
            Ok::<_, Error>(stream::iter(locks))
        };
        stream::once(locks).try_flatten().boxed()
    }

    /// Sends `plain`, or else `ringing` if the change ends an entry whose bell can ring in the same request.
    async fn write(
        &self,
        change: &Change<i64>,
        plain: &str,
        ringing: Option<&str>,
        args: &[Arg<'_>],
        has_written: fn(&Reply) -> bool,
    ) -> Result<Reply> {
        if let Some(bells) = self.bells() {
            bells.count_write();
            if let Some(sql) = ringing
                && let Some(reply) = bells.write_and_ring(change, sql, args, has_written).await
            {
                return reply;
            }
        }
        self.table.write(plain, args, change.answer_by).await
    }

    fn bells(&self) -> Option<&Arc<Bells<DB>>> {
        self.waking.bells.as_ref()
    }
}

impl<DB: SqlDatabase> dlock_core::record::HasNew for SqlStore<DB> {}

#[async_trait]
impl<DB: SqlDatabase> RecordStore for SqlStore<DB> {
    type Version = i64;

    fn name(&self) -> &'static str {
        DB::URL_SCHEMES[0]
    }

    fn capabilities(&self) -> Capabilities {
        self.table.options.capabilities(if self.waking.listener.is_some() {
            Wake::Event
        } else {
            Wake::Poll(POLL_INTERVAL)
        })
    }

    fn clock_margin(&self) -> Duration {
        self.table.options.clock_margin
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<i64>> {
        self.table.take_prefetched(key);
        let snapshot = self.table.read(key, answer_by).await?;
        self.bells().into_iter().for_each(|bells| bells.seen(key, &snapshot.record));
        Ok(snapshot)
    }

    fn take_prefetched(&self, key: &LockKey) -> Option<Snapshot<i64>> {
        self.table.take_prefetched(key)
    }

    async fn swap(&self, change: &Change<i64>) -> Result<SwapOutcome<i64>> {
        let sent = Clock::system().now();
        let version = dlock_core::backend::random_id().cast_signed();
        let sql = &self.table.sql;
        let record = change.next.encode();
        let columns = Columns::of(&change.next);
        let waiters;
        let mut args = columns.args(version, &record, change.key.as_str());
        // A new record has no waiters to notify.
        let mut statement = &sql.insert;
        if let Some(expected) = change.expected {
            args.push(Arg::Int(Some(expected)));
            let is_calm = self.table.calm_writes.fetch_add(1, Ordering::Relaxed) >= CALM_WRITES;
            statement = if is_calm { &sql.update_only } else { &sql.update };
            let is_contended = !change.granted.is_empty() || !change.next.queue.is_empty();
            if let Some(update_and_notify) = sql.update_and_notify.as_ref().filter(|_| is_contended) {
                waiters = serde_json::json!(notifications(change, &self.table.origin)).to_string();
                args.push(Arg::Text(&waiters));
                statement = update_and_notify;
            }
        }
        let ringing = (change.expected.is_some() && !change.granted.is_empty()).then_some(&*sql.bell.update);
        let reply = self.write(change, statement, ringing, &args, |reply| reply.affected > 0).await?;
        if reply.affected == 0 {
            self.table.calm_writes.store(0, Ordering::Relaxed);
            return Ok(SwapOutcome::Conflict(reply.rows.first().map(|present| snapshot(present, sent)).transpose()?));
        }
        self.bells().into_iter().for_each(|bells| bells.written(&change.key, &change.next));
        Ok(SwapOutcome::Written { version: Some(version), reading: reading(reply.number, sent) })
    }

    fn can_hand_over(&self) -> bool {
        self.table.sql.hand_over.is_some()
    }

    async fn hand_over(&self, change: &Change<i64>, front: &HandOver) -> Result<Option<Snapshot<i64>>> {
        let Some(statement) = &self.table.sql.hand_over else { return Ok(None) };
        let sent = Clock::system().now();
        let columns = Columns::of(&change.next);
        let waiters = serde_json::json!(notifications(change, &self.table.origin)).to_string();
        let mut args = columns.args(dlock_core::backend::random_id().cast_signed(), &front.after, change.key.as_str());
        args.extend([Arg::Text(&front.before), Arg::Text(&waiters)]);
        let ringing = self.table.sql.bell.hand_over.as_deref();
        let reply = self.write(change, statement, ringing, &args, |reply| !reply.rows.is_empty()).await?;
        let stored = reply.rows.first().map(|row| snapshot(row, sent)).transpose();
        let stored = stored.map_err(|error| error.with_effect(dlock_core::Effect::Unknown))?;
        self.bells().into_iter().zip(&stored).for_each(|(bells, stored)| bells.seen(&change.key, &stored.record));
        Ok(stored)
    }

    fn max_batch_size(&self) -> usize {
        if self.table.updates_many.load(Ordering::Relaxed) { 100 } else { 1 }
    }

    async fn swap_many(&self, changes: &[Change<i64>]) -> Result<Vec<SwapOutcome<i64>>> {
        self.bells().into_iter().for_each(|bells| bells.count_write());
        let outcomes = crate::many::swap(&self.table, changes).await?;
        if let Some(bells) = self.bells() {
            let written =
                changes.iter().zip(&outcomes).filter(|(_, outcome)| matches!(outcome, SwapOutcome::Written { .. }));
            written.for_each(|(change, _)| bells.seen(&change.key, &change.next));
        }
        Ok(outcomes)
    }

    fn max_bulk_size(&self) -> usize {
        if self.table.updates_many.load(Ordering::Relaxed) { 512 } else { 1 }
    }

    async fn read_many(&self, keys: &[LockKey], answer_by: Moment) -> Result<Vec<Result<Snapshot<i64>>>> {
        // These records are about to be written.
        self.bells().into_iter().for_each(|bells| bells.count_write());
        crate::many::read(&self.table, keys, answer_by).await
    }

    fn notifier(&self) -> WaiterNotifier {
        self.table.notifier.clone()
    }

    fn origin(&self) -> Option<String> {
        (self.waking.listener.is_some() || self.bells().is_some()).then(|| self.table.origin.clone())
    }

    fn expect_turn(&self, key: &LockKey, waiter: &HolderId, record: &Record) -> Option<Duration> {
        self.bells()?.expect_turn(key, waiter, record)
    }

    async fn wait_for_change(
        &self,
        _key: &LockKey,
        _waiter: &HolderId,
        _since: Option<&i64>,
        at_most: Duration,
    ) -> Result<()> {
        let is_notified = self.waking.listener.as_ref().is_some_and(Listener::begin_wait);
        let poll = if is_notified { Duration::MAX } else { POLL_INTERVAL.mul_f64(rand::random_range(0.5..1.0)) };
        Clock::system().sleep(at_most.min(poll)).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<i64>)>> {
        self.scan_with(self.table.sql.scan.clone(), prefix)
    }

    fn scan_used(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<i64>)>> {
        // Both databases accept this condition. It keeps records that dlock can't read, so that the listing reports them. The record
        // of a finished job or a crashed client keeps its holder after the expiry.
        let margin = self.table.options.clock_margin.as_secs() + 1;
        let is_held = format!("(expires IS NULL OR expires > {} - INTERVAL '{margin}' SECOND)", self.table.sql.now);
        let is_used = format!(
            r#"(record LIKE '%"holders"%' AND {is_held} OR record LIKE '%"queue"%' OR record NOT LIKE '{{"v":1,"last_token":%}}')"#
        );
        self.scan_with(format!("{} AND {is_used}", self.table.sql.scan), prefix)
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(&self.notes)
    }

    async fn diagnose(&self) -> Result<dlock_core::Diagnosis> {
        let settings = self.table.run(&self.table.sql.settings, &[], Moment::MAX).await?;
        Ok(crate::diagnosis::judge(
            &settings,
            &self.table.options.table,
            &self.table.find().await?,
            &DB::replication(&self.table).await?,
        ))
    }

    async fn close(&self) -> Result<()> {
        self.purger.stop();
        self.waking.close();
        self.table.connections.close().await;
        Ok(())
    }
}

#[async_trait]
impl<DB: SqlDatabase> Purge for SqlStore<DB> {
    fn scan_unused(&self, prefix: &str, unused_for: Duration) -> BoxStream<'static, Result<(LockKey, Snapshot<i64>)>> {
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

    async fn delete(&self, key: &LockKey, version: &i64) -> Result<bool> {
        let args = [Arg::key(key), Arg::Int(Some(*version))];
        Ok(self.table.run(&self.table.sql.purge, &args, Moment::MAX).await?.affected > 0)
    }
}
