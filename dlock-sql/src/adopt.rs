//! Prepares a client to use the application's own pool.

use crate::connections::Statement;
use crate::dialect::Dialect;
use crate::error::{Caller, Obstacle, autocommit_is_off, is_disconnected, is_refused};
use crate::lock_table::LockTable;
use crate::options::SqlOptions;
use crate::statements::reply::Reply;
use dlock_core::__private::Risk;
use dlock_core::backend::locked;
use dlock_core::{Error, Moment, Result};
use sqlx::Pool;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The thread on which dlock-core connects a client with `own_thread`.
const OWN_THREAD: &str = "dlock-client";

/// Chooses the precondition of the client's requests, and fixes the table's schema, because the application may later
/// switch its sessions to another one. `names_database` says whether the client has a URL that names a database.
pub(crate) async fn adopt<DB: Dialect>(
    pool: Pool<DB>,
    options: SqlOptions,
    names_database: bool,
) -> Result<Arc<LockTable<DB>>> {
    if std::thread::current().name() == Some(OWN_THREAD) {
        tracing::warn!(
            "own_thread does not protect locks on a shared pool, whose connections stall while the application's \
             runtime is blocked; give the locks their own connections"
        );
    }
    let mut table = LockTable::new(pool, options, None);
    let is_in_transaction = is_in_transaction(&table).await.map_err(|error| table.explain(error, Caller::Store))?;
    if is_in_transaction {
        join_transaction(&table)?;
    }
    let reply = examine(&table, is_in_transaction).await.map_err(|error| match Obstacle::of(&error) {
        Some(Obstacle::NoAutocommit) => autocommit_is_off(),
        _ => table.explain(error, Caller::Store),
    })?;
    if let Some(schema) = reply.rows.first().and_then(|row| row.record.as_deref()) {
        table.name = DB::in_schema(schema, &table.options.table);
        table.sql = DB::statements(&table.name, table.options.pooler);
        table.connections.found_table.get_or_init(|| table.name.identifier.clone());
        if DB::SCHEMA_IS_DATABASE {
            check_database(&table, schema, names_database).await?;
        }
    }
    Ok(Arc::new(table))
}

/// Keeps the client from creating a second table in `current`, the database to which a handler has switched.
/// A table that exists there stays in use, because a pool may switch all its sessions on purpose.
async fn check_database<DB: Dialect>(table: &LockTable<DB>, current: &str, names_database: bool) -> Result<()> {
    let usual = DB::endpoint(&table.connections.pool.connect_options()).database;
    // With `lower_case_table_names`, the server reports the name in lower case.
    if usual.is_empty() || usual.to_lowercase() == current.to_lowercase() || table.find().await?.version > 0 {
        return Ok(());
    }
    let name = &table.options.table;
    let error = format!(
        "the pool's connection has switched from the database {usual} to {current}, which has no table {name}, and a \
         table there would not exclude the clients of {usual}; add table={usual}.{name} to the URL, or \
         table={current}.{name} to keep the locks apart"
    );
    if names_database {
        return Err(Error::invalid_config(error));
    }
    tracing::warn!(error, "the locks may be in the wrong database");
    Ok(())
}

/// Sets the first precondition that the server supports. The reply has the table's schema, unless the user has set one.
async fn examine<DB: Dialect>(table: &LockTable<DB>, joins_transaction: bool) -> sqlx::Result<Reply> {
    let LockTable { connections, options, .. } = table;
    let answer_by = connections.limit(Moment::MAX);
    let sql = if options.table.contains('.') { "SELECT 1".to_owned() } else { DB::find_schema(&options.table) };
    if joins_transaction {
        return table.repeat(&sql, &[], answer_by).await;
    }
    let mut reply = Ok(Reply::default());
    for precondition in DB::preconditions(options.pooler) {
        *locked(&connections.precondition) = Some(*precondition);
        reply = table.repeat(&sql, &[], answer_by).await;
        if !reply.as_ref().is_err_and(is_refused) {
            break;
        }
    }
    reply
}

/// Lets the locks of a test become part of its transaction. A rollback then frees them while their holders still work.
fn join_transaction<DB: Dialect>(table: &LockTable<DB>) -> Result<()> {
    if !table.options.may_join_transaction {
        return Err(Error::invalid_config(format!(
            "the pool's only connection is in a transaction, so a rollback would free locks that are still held; end \
             the transaction, or give the locks their own connections; in a test, set {}",
            Risk::Transaction.setting()
        )));
    }
    tracing::warn!(
        "the pool's only connection is in a transaction, so the locks become part of it and don't exclude other \
         clients; outside tests, give the locks their own connections"
    );
    table.connections.joins_transaction.store(true, Ordering::Relaxed);
    Ok(())
}

/// Whether the pool has only one connection, and that is in a transaction.
async fn is_in_transaction<DB: Dialect>(table: &LockTable<DB>) -> sqlx::Result<bool> {
    if table.connections.pool.options().get_max_connections() > 1 {
        return Ok(false);
    }
    let probe = Statement::bare("SAVEPOINT dlock_probe; RELEASE SAVEPOINT dlock_probe");
    match table.connections.spawn(probe, table.connections.limit(Moment::MAX)).await {
        Ok(_) => Ok(true),
        Err(error) if is_refused(&error) || is_disconnected(&error) => Ok(false),
        Err(error) => Err(error),
    }
}
