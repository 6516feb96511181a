//! The index that keeps listings from reading the rows of unused locks. All statements also work without it.

use crate::database::SqlDatabase;
use crate::error::{Caller, no_row};
use crate::lock_table::LockTable;
use crate::reply::Row;
use crate::statements::NOTE_MARK;
use dlock_core::{Clock, Diagnosis, Error, Moment, Result};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// With this many rows of unused locks, a table needs the index.
const MANY_ROWS: i64 = 10_000;

/// With this many, it needs `purge_after`. The client counts no further, because that would take long.
const TOO_MANY_ROWS: i64 = 100_000;

const TIME_TO_BUILD: Duration = Duration::from_secs(3_600);

async fn find<DB: SqlDatabase>(table: &LockTable<DB>) -> Result<Option<Row>> {
    Ok(table.run(&table.sql.index, &[], Moment::MAX).await?.rows.pop())
}

async fn is_complete<DB: SqlDatabase>(table: &LockTable<DB>) -> Result<bool> {
    Ok(find(table).await?.is_some_and(|index| index.number == Some(1)))
}

async fn idle_rows<DB: SqlDatabase>(table: &LockTable<DB>) -> Result<i64> {
    let count = format!(
        "SELECT COUNT(*) AS number FROM (SELECT 1 FROM {} l WHERE expires IS NULL AND l.key NOT LIKE '%{NOTE_MARK}' \
         LIMIT {TOO_MANY_ROWS}) idle",
        table.options.table
    );
    table.run(&count, &[], Moment::MAX).await?.rows.pop().and_then(|row| row.number).ok_or_else(no_row)
}

/// Adds the index if it is missing. Returns the end of the message for `dlock init`, which succeeds without the index too.
pub(crate) async fn add<DB: SqlDatabase>(table: &LockTable<DB>) -> String {
    match try_to_add(table).await {
        Ok(false) => String::new(),
        Ok(true) => "; added its index for listings".to_owned(),
        Err(error) => {
            let cause = std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);
            let statements = table.sql.add_index.join("; ");
            format!(
                "; its index for listings is missing ({cause}); try again, or let the table's owner run: {statements}"
            )
        }
    }
}

async fn try_to_add<DB: SqlDatabase>(table: &LockTable<DB>) -> Result<bool> {
    let found = find(table).await?;
    if found.as_ref().is_some_and(|index| index.number == Some(1)) {
        return Ok(false);
    }
    let is_galera = DB::replication(table).await?.cluster.is_some_and(|cluster| cluster.name == "Galera");
    if is_galera && idle_rows(table).await? >= MANY_ROWS {
        return Err(Error::invalid_config("Galera stops all writes while it builds an index, so choose a quiet time"));
    }
    let connections = &table.connections;
    let build = async {
        // The session is closed afterwards, because the statements may change its settings.
        let slot = Arc::new(Semaphore::new(1)).try_acquire_owned().map_err(|_| sqlx::Error::PoolClosed)?;
        let mut session =
            connections.session(slot, connections.limit(Moment::MAX)).await?.ok_or(sqlx::Error::PoolTimedOut)?;
        let answer_by = Clock::system().now() + TIME_TO_BUILD;
        for statement in found.and_then(|index| index.record).iter().chain(&table.sql.add_index) {
            session.send(connections.statement(statement, &[]), answer_by).await?;
        }
        Ok::<_, sqlx::Error>(())
    };
    let built = Box::pin(build).await.map_err(|error| table.explain(error, Caller::Init));
    // Another client may have added the index at the same time.
    if is_complete(table).await? {
        return Ok(true);
    }
    built.and(Err(Error::invalid_config("another table or index has its name")))
}

/// Adds the findings `index` and `rows`.
pub(crate) async fn judge<DB: SqlDatabase>(table: &LockTable<DB>, diagnosis: &mut Diagnosis) -> Result<()> {
    let idle = idle_rows(table).await?;
    let missing =
        "the index for listings is missing, so they read every row; run `dlock init`, which adds it while locks go on";
    match is_complete(table).await? {
        true => diagnosis.ok("index", "listings read only the locks in use"),
        false if idle < MANY_ROWS => diagnosis.ok("index", missing),
        false => diagnosis.warn("index", missing),
    }
    let rows =
        format!("the table has {}{idle} rows of unused locks", if idle < TOO_MANY_ROWS { "" } else { "at least " });
    match table.options.purge_after {
        Some(_) => diagnosis.ok("rows", format!("{rows}, and purge_after deletes the old ones")),
        None if idle < TOO_MANY_ROWS => diagnosis.ok("rows", rows),
        None => diagnosis.warn("rows", format!("{rows}; to delete the old ones, add purge_after=7d to a client's URL")),
    }
    Ok(())
}
