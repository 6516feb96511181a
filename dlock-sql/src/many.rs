//! Reads and writes the rows of many locks with one statement.

use crate::SqlStore;
use crate::columns::Columns;
use crate::database::{Arg, SqlDatabase};
use crate::error::no_row;
use crate::store::{reading, snapshot};
use dlock_core::record::{Change, RecordStore, Snapshot, SwapOutcome};
use dlock_core::{Clock, Effect, LockKey, Moment, Result};
use futures_util::future::join_all;
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};

pub(crate) async fn read<DB: SqlDatabase>(
    store: &SqlStore<DB>,
    keys: &[LockKey],
    answer_by: Moment,
) -> Result<Vec<Result<Snapshot<i64>>>> {
    let sent = Clock::system().now();
    let names = Value::from_iter(keys.iter().map(|key| json!({ "name": key.as_str() }))).to_string();
    let reply = match store.run(&store.0.sql.read_many, &[Arg::Text(&names)], answer_by).await {
        // Older servers have no `JSON_TABLE`.
        Err(error) if !error.is_retryable() => {
            return Ok(join_all(keys.iter().map(|key| store.read(key, answer_by))).await);
        }
        reply => reply?,
    };
    let rows: HashMap<_, _> = reply.rows.iter().map(|row| (row.key.as_deref(), row)).collect();
    let find = |key: &LockKey| snapshot(rows.get(&Some(key.as_str().as_bytes())).ok_or_else(no_row)?, sent);
    Ok(keys.iter().map(find).collect())
}

pub(crate) async fn swap<DB: SqlDatabase>(
    store: &SqlStore<DB>,
    changes: &[Change<i64>],
) -> Result<Vec<SwapOutcome<i64>>> {
    let sql = &store.0.sql;
    let sent = Clock::system().now();
    let answer_by = changes.iter().map(|change| change.answer_by).max().unwrap_or(sent);
    let versions: Vec<i64> = changes.iter().map(|_| dlock_core::backend::random_id().cast_signed()).collect();
    let mut written = HashSet::new();
    let mut time = None;
    for (statement, is_new) in [(&sql.update_many, false), (&sql.insert_many, true)] {
        let some = || changes.iter().zip(&versions).filter(|(change, _)| change.expected.is_none() == is_new);
        let count = some().count() as u64;
        if count == 0 {
            continue;
        }
        let rows = Value::from_iter(some().map(|(change, next)| row(change, *next))).to_string();
        let in_doubt = |error: dlock_core::Error| error.with_effect(Effect::Unknown);
        let reply = store.write(statement, &[Arg::Text(&rows)], answer_by).await;
        let reply = if written.is_empty() { reply? } else { reply.map_err(in_doubt)? };
        time = time.or(reading(reply.number, sent));
        if reply.affected < count {
            let found = store.run(&sql.updated, &[Arg::Text(&rows)], answer_by).await.map_err(in_doubt)?;
            written.extend(found.rows.iter().filter_map(|row| row.version));
        } else {
            written.extend(some().map(|(_, next)| *next));
        }
    }
    let outcome = |version| match written.contains(&version) {
        true => SwapOutcome::Written { version: Some(version), reading: time },
        false => SwapOutcome::Conflict(None),
    };
    Ok(versions.iter().copied().map(outcome).collect())
}

fn row(change: &Change<i64>, next: i64) -> Value {
    let columns = Columns::of(&change.next);
    json!({
        "name": change.key.as_str(),
        "expected": change.expected,
        "next": next,
        "record": change.next.encode(),
        "holders": columns.holders,
        "expires": columns.expires,
        "last_token": columns.last_token,
    })
}
