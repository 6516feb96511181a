//! [`Reply`]: the rows that a statement has returned.

use super::Query;
use super::inbox::{Version, version_of};
use crate::error::{mysql_number, read_only};
use crate::promotion::marker::ServerId;
use dlock_core::backend::record::{ClockReading, Snapshot, StoreTime};
use dlock_core::{Clock, LockKey, Moment, Result};
use futures_util::TryStreamExt;
use sqlx::{ColumnIndex, Database, Decode, Either, Executor, Type};
use std::time::Duration;

#[derive(Debug, Default)]
pub struct Reply {
    pub rows: Vec<Row>,
    /// The number of rows that a write has changed. In PostgreSQL, rows that are returned with a version don't count.
    pub affected: u64,
    /// The server's time in microseconds since 1970.
    pub number: Option<i64>,
    /// Set if the request has [asked for it](super::Terms::asks_server).
    pub server: Option<ServerId>,
}

/// A column that the statement does not return is `None`.
#[derive(Debug)]
pub struct Row {
    /// The same as [`Reply::number`].
    pub number: Option<i64>,
    pub key: Option<Vec<u8>>,
    pub version: Option<i64>,
    pub record: Option<String>,
    /// The column of the table of fences, or the id of a session that has a gate.
    pub token: Option<i64>,
    /// The same as [`Reply::server`].
    pub server: Option<ServerId>,
}

/// Returns an error if the server is read-only, because its rows may be outdated.
pub(crate) async fn fetch<DB: Database>(
    connection: &mut DB::Connection,
    query: Query,
) -> sqlx::Result<(Vec<Row>, Vec<DB::QueryResult>)>
where
    for<'c> &'c mut DB::Connection: Executor<'c, Database = DB>,
    for<'r> bool: Decode<'r, DB> + Type<DB>,
    for<'r> i64: Decode<'r, DB> + Type<DB>,
    for<'r> String: Decode<'r, DB> + Type<DB>,
    for<'r> Vec<u8>: Decode<'r, DB> + Type<DB>,
    &'static str: ColumnIndex<DB::Row>,
{
    let mut rows = Vec::new();
    let mut results = Vec::new();
    let mut parts = connection.fetch_many(query);
    // A duplicate key is an insertion that has changed nothing. The rows in front of that error show what the key has.
    let end_at_duplicate = |error| if mysql_number(&error) == Some(1062) { Ok(None) } else { Err(error) };
    while let Some(part) = parts.try_next().await.or_else(end_at_duplicate)? {
        match part {
            Either::Left(part) => results.push(part),
            Either::Right(row) if column(&row, "read_only")? == Some(true) => return Err(read_only()),
            Either::Right(row) => rows.push(Row {
                number: column(&row, "number")?,
                key: column(&row, "key")?,
                version: column(&row, "version")?,
                record: column(&row, "record")?,
                token: column(&row, "token")?,
                server: column(&row, "server")?.map(ServerId),
            }),
        }
    }
    drop(parts);
    Ok((rows, results))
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

pub(crate) fn reading(micros: Option<i64>, sent: Moment) -> Option<ClockReading> {
    let micros = micros.and_then(|micros| u64::try_from(micros).ok()).filter(|micros| *micros > 0)?;
    let at = StoreTime(micros);
    let granularity = Duration::from_micros(1);
    Some(ClockReading { at, granularity, unix_micros: micros, sent, received: Clock::system().now() })
}

pub(crate) fn snapshot(row: &Row, sent: Moment) -> Result<Snapshot<Version>> {
    let found = row.version.zip(row.record.as_ref()).map(|(version, record)| (version_of(version, record), record));
    Snapshot::decode(found, reading(row.number, sent))
}

/// Returns `None` if the row has no key, or has a key that dlock would not write.
pub(crate) fn listed(row: Row, sent: Moment) -> Option<Result<(LockKey, Snapshot<Version>)>> {
    let key = LockKey::new(std::str::from_utf8(row.key.as_deref()?).ok()?).ok()?;
    Some(match snapshot(&row, sent) {
        Ok(found) => Ok((key, found)),
        Err(error) => Err(error.during("list", Some(&key))),
    })
}
