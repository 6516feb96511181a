//! [`SqlDatabase`]: a trait for the functions that differ between PostgreSQL and MySQL.

use crate::SqlStore;
use crate::diagnosis::Replication;
use crate::error::read_only;
use crate::target::Target;
use async_trait::async_trait;
use dlock_core::{LockKey, Result};
use futures_util::TryStreamExt;
use sqlx::{AssertSqlSafe, ColumnIndex, Connection, Database, Decode, Either, Executor, Type};

/// A database that can store locks and fences: PostgreSQL, MySQL or MariaDB. Only this crate can implement this trait.
#[async_trait]
pub trait SqlDatabase: Database {
    /// The SQL that each new connection runs first.
    #[doc(hidden)]
    const ON_CONNECT: &'static str;

    /// Prepares a new connection.
    #[doc(hidden)]
    async fn on_connect(connection: &mut Self::Connection) -> sqlx::Result<()> {
        if !Self::ON_CONNECT.is_empty() {
            Self::send(connection, (AssertSqlSafe(Self::ON_CONNECT.to_owned()), None)).await?;
        }
        Ok(())
    }

    /// Finds out for `dlock doctor` what the statement `settings` can't.
    #[doc(hidden)]
    async fn replication(_store: &SqlStore<Self>) -> Result<Replication> {
        Ok(Replication::default())
    }

    #[doc(hidden)]
    fn connect_options(target: &Target) -> <Self::Connection as Connection>::Options;

    #[doc(hidden)]
    fn statements(table: &str) -> Statements;

    /// The SQL that creates the table for fencing tokens. The table stores the largest token of each resource.
    #[doc(hidden)]
    fn create_fences(table: &str) -> String;

    /// Stores a fencing token for a resource, unless a larger token is already stored. The reply contains the larger of the two
    /// tokens as `Reply::number`. Arguments: resource, token.
    #[doc(hidden)]
    fn raise_fence(table: &str) -> String;

    /// `has_session` indicates whether the connection has its own server session.
    #[doc(hidden)]
    fn query(sql: &str, args: &[Arg<'_>], has_session: bool) -> sqlx::Result<Query<Self>>;

    #[doc(hidden)]
    async fn send(connection: &mut Self::Connection, query: Query<Self>) -> sqlx::Result<Reply>;

    /// Finishes connecting: checks the connections, and starts to receive notifications.
    #[doc(hidden)]
    async fn start(store: &SqlStore<Self>) -> Result<()>;
}

/// The statements for one lock table. The arguments of `insert` are: new version, record, holders, expiry, last token, key.
/// `update` also takes the expected version.
#[derive(Debug)]
pub struct Statements {
    /// Creates the tables. Error messages show this SQL to the user.
    pub create: String,
    /// Creates the tables, or updates older ones.
    pub migrate: String,
    /// Like `migrate`, but fails if another schema has a table of the same name.
    pub create_only_table: String,
    /// Returns one row per setting that `dlock doctor` judges.
    pub settings: String,
    /// Returns the table's schema version, if the table exists. In PostgreSQL, the record is the table's full name, and the key is the full
    /// name of a table with the same name in another schema.
    pub schema_version: String,
    /// Returns one row, even if the lock does not exist. Argument: key.
    pub read: String,
    /// Inserts a row. If the key already has a row, PostgreSQL returns that row.
    pub insert: String,
    pub update: String,
    /// Like `update`, but also notifies waiters, and returns the row after a conflict. The last argument is a JSON array of channels with
    /// their texts.
    pub update_and_notify: Option<String>,
    /// Replaces the beginning of a record, and returns the row. The arguments are those of `update_and_notify`, with the new and the old
    /// beginning in place of the record and the expected version.
    pub hand_over: Option<String>,
    /// Updates many locks, but skips rows that other transactions have locked. Argument: a JSON array with one object per lock.
    pub update_many: String,
    /// Inserts many rows. If a key already has a row, the statement skips that key or inserts nothing. Takes the same argument as
    /// `update_many`.
    pub insert_many: String,
    /// Returns one row for each key in the argument, which is the same as that of `update_many`.
    pub read_many: String,
    /// Returns the locks whose keys begin with the argument. If no lock matches, returns one row in which the lock's columns are
    /// NULL.
    pub scan: String,
    /// An expression for the time at which the statement began, comparable with the column `expires`.
    pub now: &'static str,
    /// Returns the rows that have been idle for a given number of seconds, ordered by key. Arguments: the last key of the
    /// previous page, and the minimum idle time in seconds.
    pub unused: String,
    /// Deletes a row that has not been updated for at least [`LEAST_IDLE`](crate::options::LEAST_IDLE). Arguments: key, version.
    pub purge: String,
}

#[derive(Clone, Copy, Debug)]
pub enum Arg<'a> {
    Text(&'a str),
    /// MySQL stores keys as bytes, because its text columns would treat `a` and `A` as equal.
    Key(&'a [u8]),
    Int(Option<i64>),
}

impl<'a> Arg<'a> {
    pub(crate) fn key(key: &'a LockKey) -> Self {
        Self::Key(key.as_str().as_bytes())
    }
}

/// A statement and its arguments. The arguments are `None` if all values are inlined in the SQL text.
pub(crate) type Query<DB> = (AssertSqlSafe<String>, Option<<DB as Database>::Arguments>);

#[derive(Debug, Default)]
pub struct Reply {
    pub rows: Vec<Row>,
    /// The number of rows changed by a write or returned by a read.
    pub affected: u64,
    /// The server's time in microseconds since 1970. After `raise_fence`, this field contains the stored fencing token instead.
    pub number: Option<i64>,
}

/// A column that the statement does not return is `None`.
#[derive(Debug)]
pub struct Row {
    /// The same as [`Reply::number`].
    pub number: Option<i64>,
    pub key: Option<Vec<u8>>,
    pub version: Option<i64>,
    pub record: Option<String>,
}

/// Returns an error if the server is read-only, because its rows may be outdated.
pub(crate) async fn fetch<DB: Database>(
    connection: &mut DB::Connection,
    query: Query<DB>,
) -> sqlx::Result<(Vec<Row>, DB::QueryResult)>
where
    for<'c> &'c mut DB::Connection: Executor<'c, Database = DB>,
    for<'r> bool: Decode<'r, DB> + Type<DB>,
    for<'r> i64: Decode<'r, DB> + Type<DB>,
    for<'r> String: Decode<'r, DB> + Type<DB>,
    for<'r> Vec<u8>: Decode<'r, DB> + Type<DB>,
    &'static str: ColumnIndex<DB::Row>,
{
    let mut rows = Vec::new();
    let mut result = DB::QueryResult::default();
    let mut parts = connection.fetch_many(query);
    while let Some(part) = parts.try_next().await? {
        match part {
            Either::Left(part) => result.extend([part]),
            Either::Right(row) if column(&row, "read_only")? == Some(true) => return Err(read_only()),
            Either::Right(row) => rows.push(Row {
                number: column(&row, "number")?,
                key: column(&row, "key")?,
                version: column(&row, "version")?,
                record: column(&row, "record")?,
            }),
        }
    }
    drop(parts);
    Ok((rows, result))
}

fn column<'r, R: sqlx::Row, T>(row: &'r R, name: &'static str) -> sqlx::Result<Option<T>>
where
    &'static str: ColumnIndex<R>,
    T: Decode<'r, R::Database> + Type<R::Database>,
{
    match row.try_get(name) {
        Err(sqlx::Error::ColumnNotFound(_)) => Ok(None),
        found => found,
    }
}
