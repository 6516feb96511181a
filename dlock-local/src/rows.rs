//! Reads and writes the rows of locks.

use crate::error::{JobError, JobResult};
use dlock_core::LockKey;
use dlock_core::backend::record::{Change, Record, SwapOutcome};
use rusqlite::{Connection, OptionalExtension, TransactionBehavior, params};

pub(crate) fn read_row(connection: &Connection, key: &LockKey) -> rusqlite::Result<Option<(i64, String)>> {
    connection
        .prepare_cached("SELECT version, record FROM locks WHERE key = ?1")
        .and_then(|mut statement| statement.query_row([key.as_str()], |row| Ok((row.get(0)?, row.get(1)?))).optional())
}

/// Returns `None` if the record's version does not match `expected`.
pub(crate) fn write(
    connection: &mut Connection,
    key: &LockKey,
    expected: Option<i64>,
    next: &Record,
) -> JobResult<Option<SwapOutcome<i64>>> {
    match try_write(connection, key, expected, next) {
        Err(error) if error.is_disk_full() => {
            // After a checkpoint, SQLite reuses the space in its log file.
            let _ = connection.query_row("PRAGMA wal_checkpoint(RESTART)", [], |_| Ok(()));
            try_write(connection, key, expected, next)
        }
        written => written,
    }
}

/// Holds SQLite's write lock only for one or two statements. A process that is paused while it holds this lock blocks
/// all other processes.
pub(crate) fn try_write(
    connection: &mut Connection,
    key: &LockKey,
    expected: Option<i64>,
    next: &Record,
) -> JobResult<Option<SwapOutcome<i64>>> {
    let last_token = i64::try_from(next.last_token).unwrap_or(i64::MAX);
    if next.is_idle() {
        let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let removed = transaction
            .prepare_cached("DELETE FROM locks WHERE key = ?1 AND version = ?2")
            .and_then(|mut statement| statement.execute(params![key.as_str(), expected]))?;
        if removed == 0 && (expected.is_some() || read_row(&transaction, key)?.is_some()) {
            return Ok(None);
        }
        transaction
            .prepare_cached("UPDATE removed SET last_token = max(last_token, ?1)")
            .and_then(|mut statement| statement.execute([last_token]))?;
        transaction.commit()?;
        return Ok(Some(SwapOutcome::Written { version: None, reading: None }));
    }
    let version = dlock_core::backend::random_id().cast_signed();
    let first_token = i64::try_from(next.first_token()).unwrap_or(i64::MAX);
    let record = next.encode();
    let rows = match expected {
        Some(expected) => connection
            .prepare_cached("UPDATE locks SET version = ?3, record = ?4 WHERE key = ?1 AND version = ?2")?
            .execute(params![key.as_str(), expected, version, record])?,
        None => connection
            .prepare_cached(
                "INSERT INTO locks (key, version, record)
                 SELECT ?1, ?2, ?3 WHERE ?4 > (SELECT last_token FROM removed) ON CONFLICT DO NOTHING",
            )?
            .execute(params![key.as_str(), version, record, first_token])?,
    };
    Ok((rows > 0).then_some(SwapOutcome::Written { version: Some(version), reading: None }))
}

/// Writes a change that leaves the holders as they are, and returns the new version. Nobody loses a lock, so the caller
/// need not decode the stored record first. `None` if nothing was written.
pub(crate) fn write_queue(connection: &Connection, change: &Change<i64>) -> JobResult<Option<i64>> {
    let Some(expected) = change.expected.filter(|_| change.granted.is_empty() && !change.next.queue.is_empty()) else {
        return Ok(None);
    };
    let record = change.next.encode();
    let holders = record.split(r#","queue":["#).next();
    let version = dlock_core::backend::random_id().cast_signed();
    let sql = "UPDATE locks SET version = ?3, record = ?4 WHERE key = ?1 AND version = ?2 AND substr(record, 1, \
               length(?5)) = ?5";
    let params = params![change.key.as_str(), expected, version, record, holders];
    match connection.prepare_cached(sql)?.execute(params).map_err(JobError::from) {
        // On a full disk, the change is left to `write`.
        Err(error) if error.is_disk_full() => Ok(None),
        rows => Ok((rows? > 0).then_some(version)),
    }
}
