//! [`LockTable`]: one client's access to the table of locks.

use crate::connections::login::Login;
use crate::connections::{Connections, lock_wait};
use crate::database::SqlDatabase;
use crate::dialect::Dialect;
use crate::error::{
    Caller, Problem, classify, conflict_of_tests, explain, is_conflict_of_tests, is_disconnected, is_locked, no_row,
};
use crate::options::SqlOptions;
use crate::promotion::marker;
use crate::schema::index::Index;
use crate::schema::{self, Found, VERSION};
use crate::statements::inbox::Version;
use crate::statements::reply::{Reply, snapshot};
use crate::statements::table_name::TableName;
use crate::statements::{Arg, Statements};
use dlock_core::__private::NoteTurns;
use dlock_core::backend::record::{Snapshot, WaiterNotifier};
use dlock_core::{Clock, Error, LockKey, Moment, Result};
use sqlx::Pool;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// How often a read is repeated after a conflict.
const MAX_REPEATS: u32 = 20;

#[derive(Debug)]
pub struct LockTable<DB: Dialect> {
    pub(crate) connections: Arc<Connections<DB>>,
    pub(crate) options: SqlOptions,
    pub(crate) name: TableName,
    pub(crate) sql: Statements,
    pub(crate) notifier: WaiterNotifier,
    /// The name by which other clients wake this client's waiters.
    pub(crate) origin: String,
    /// Whether the client may send `update_many`, which needs MariaDB 10.6 or newer.
    pub(crate) updates_many: AtomicBool,
    pub(crate) note_turns: NoteTurns,
    /// Locked while a task reads the marker of a new server.
    pub(crate) server_check: tokio::sync::Mutex<()>,
}

impl<DB: Dialect> LockTable<DB> {
    pub(crate) fn new(pool: Pool<DB>, options: SqlOptions, login: Option<Login>) -> Self {
        let name = TableName::plain(&options.table);
        Self {
            note_turns: NoteTurns::new(pool.options().get_max_connections() as usize),
            connections: Connections::new(pool, login, &options),
            sql: DB::statements(&name, options.pooler),
            name,
            options,
            notifier: WaiterNotifier::default(),
            origin: format!("{:012x}", dlock_core::backend::random_id() >> 16),
            updates_many: AtomicBool::new(true),
            server_check: tokio::sync::Mutex::default(),
        }
    }

    fn joins_transaction(&self) -> bool {
        self.connections.joins_transaction.load(Ordering::Relaxed)
    }

    /// Checks that the table exists, that this user can read it, and that the server is the primary. If all is well,
    /// that takes one request. Returns the answer to [`Statements::session`].
    pub(crate) async fn check(&self) -> Result<bool> {
        let Self { options, sql, .. } = self;
        // In PostgreSQL, reading a missing table would abort the transaction. Creating it there would block the
        // clients of parallel tests until the transaction ends, and MySQL would commit the transaction.
        if self.joins_transaction() {
            self.find().await?.refuse_setup_in_transaction(&options.table)?;
        } else if sql.promotion.is_some() && options.pauses_after_failover {
            self.connections.server.turn_on();
        }
        let checks = format!("{}; {}; {}", sql.session, sql.read, sql.schema_version);
        let args = [Arg::Key(marker::KEY)];
        let reply = match self.repeat(&checks, &args, Moment::MAX).await {
            Ok(reply) if reply.rows.get(2).is_some_and(|row| row.version >= Some(VERSION)) => reply,
            Err(error) if !matches!(classify(&error).0, Problem::Table | Problem::Column | Problem::Right) => {
                return Err(self.explain(error, Caller::Store));
            }
            _ => {
                if options.create {
                    self.migrate().await?;
                } else {
                    self.find().await?.refuse_second_table()?;
                }
                self.run(&checks, &args, Moment::MAX).await?
            }
        };
        let mut rows = reply.rows.into_iter();
        let session = rows.next().ok_or_else(no_row)?;
        let marker = rows.next().ok_or_else(no_row)?;
        let schema_version = rows.next();
        let is_usual_session = session.number == Some(1);
        // The sessions of a pooler or of the application's pool are not dlock's to keep.
        let has_sessions = self.connections.login.is_some() && !options.pooler;
        self.connections.has_sessions.store(has_sessions && session.version == Some(1), Ordering::Relaxed);
        // A replica would write the locked rows that the primary has skipped, and then miss all later changes of them.
        self.updates_many.store(session.token != Some(1), Ordering::Relaxed);
        let found = Found::of(schema_version, options.names_schema);
        schema::check(&options.table, found.version)?;
        if let Some(error) = found.second_table() {
            tracing::warn!(error, "the database has two tables of locks");
        }
        Box::pin(self.meet_server(reply.server, &marker)).await?;
        Ok(is_usual_session)
    }

    /// Creates or updates the tables, and closes the connections. Returns a message for `dlock init`.
    pub(crate) async fn init(&self) -> Result<String>
    where
        DB: SqlDatabase,
    {
        let before = self.explained(self.migrate().await).await?;
        let found = self.find().await?;
        let summary = schema::summary(&self.options.table, before);
        let summary = summary.map(|summary| match &found.full_name {
            Some(name) if *name != self.options.table => format!("{summary}; its full name is {name}"),
            _ => summary,
        });
        let message = match summary {
            Ok(summary) => Ok(Box::pin(Index::of(self, &found).add(summary)).await),
            failed => failed,
        };
        self.connections.close().await;
        message
    }

    /// Adds the cause to the error of a first request.
    pub(crate) async fn explained<T>(&self, result: Result<T>) -> Result<T> {
        match (result, &self.connections.login) {
            (Err(error), Some(login)) => Err(login.explain(error).await.with_address(self.address())),
            (result, _) => result,
        }
    }

    /// Returns the previous schema version, or 0 if there was no table.
    async fn migrate(&self) -> Result<i64> {
        let Self { options, sql, .. } = self;
        let before = self.find().await?;
        before.refuse_second_table()?;
        if self.joins_transaction() && DB::DDL_COMMITS {
            before.refuse_setup_in_transaction(&options.table)?;
        }
        let statement = match &before.full_name {
            _ if before.version >= VERSION => return Ok(before.version),
            Some(_) if self.name.found_schema.is_some() => sql.migrate.clone(),
            // With the short name, `CREATE TABLE` would make a second table in the user's own schema.
            Some(name) => DB::statements(&TableName::plain(name), options.pooler).migrate,
            None if options.names_schema => sql.migrate.clone(),
            None => sql.create_only_table.clone(),
        };
        if let Err(error) = self.repeat(&statement, &[], Moment::MAX).await {
            // Another client may have created or updated the tables in the meantime.
            let after = self.find().await?;
            after.refuse_second_table()?;
            if after.version < VERSION {
                return Err(self.explain(error, Caller::Init));
            }
        }
        Ok(before.version)
    }

    pub(crate) async fn find(&self) -> Result<Found> {
        let reply = self.run(&self.sql.schema_version, &[], Moment::MAX).await?;
        Ok(Found::of(reply.rows.into_iter().next(), self.options.names_schema))
    }

    pub(crate) fn explain(&self, error: sqlx::Error, caller: Caller) -> Error {
        if self.joins_transaction() && is_conflict_of_tests(&error) {
            return conflict_of_tests(error).with_address(self.address());
        }
        explain(error, caller, &self.options.table, &self.sql.create).with_address(self.address())
    }

    fn address(&self) -> String {
        DB::endpoint(&self.connections.pool.connect_options()).address()
    }

    pub(crate) async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<Version>> {
        let sent = Clock::system().now();
        let reply = self.run(&self.sql.read, &[Arg::key(key)], answer_by).await?;
        snapshot(reply.rows.first().ok_or_else(no_row)?, sent)
    }

    /// Runs a statement that may be repeated.
    pub(crate) async fn run(&self, sql: &str, args: &[Arg<'_>], answer_by: Moment) -> Result<Reply> {
        self.repeat(sql, args, answer_by).await.map_err(|error| self.explain(error, Caller::Store))
    }

    pub(crate) async fn repeat(&self, sql: &str, args: &[Arg<'_>], answer_by: Moment) -> sqlx::Result<Reply> {
        let answer_by = self.connections.limit(answer_by);
        let mut conflicts = 0..MAX_REPEATS;
        let mut may_reconnect = true;
        let last_try = answer_by - lock_wait(self.connections.op_timeout);
        loop {
            match self.connections.run(sql, args, answer_by).await {
                // In a deadlock or a Galera cluster, even a read can lose to a write.
                Err(error) if classify(&error).0 == Problem::Conflict && conflicts.next().is_some() => {}
                Err(error) if is_locked(&error) && Clock::system().now() < last_try => {}
                // The server may have closed the connection while it was idle.
                Err(error) if is_disconnected(&error) && may_reconnect => may_reconnect = false,
                reply => return reply,
            }
        }
    }

    /// Sends a statement once (rule R3). After a conflict with another transaction, the reply reports zero updated
    /// rows.
    pub(crate) async fn write(&self, sql: &str, args: &[Arg<'_>], answer_by: Moment) -> Result<Reply> {
        match self.connections.run(sql, args, answer_by).await {
            Err(error) if classify(&error).0 == Problem::Conflict => Ok(Reply::default()),
            reply => reply.map_err(|error| self.explain(error, Caller::Store)),
        }
    }
}
