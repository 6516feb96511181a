//! Runs the statements of an [`Admission`].

use super::failure::{failed, is_lock_timeout, occupied};
use crate::dialect::Dialect;
use crate::error::{Caller, explain, no_row};
use crate::statements::reply::Reply;
use dlock_core::{Effect, Error, Result};
use dlock_sql_fence::Admission;
use sqlx::AssertSqlSafe;

/// The default name of the table that stores fencing tokens.
pub(super) const TABLE: &str = "dlock_fences";

pub(super) async fn send<DB: Dialect>(connection: &mut DB::Connection, sql: String) -> sqlx::Result<Reply> {
    DB::send(connection, AssertSqlSafe(sql)).await
}

/// The error of one of the fence's own statements, before the commit.
pub(super) fn refused<DB: Dialect>(error: sqlx::Error, table: &str) -> Error {
    explain(error, Caller::Fence, table, &DB::create_fences(table))
        .with_effect(Effect::NotApplied)
        .during("fence", None)
}

pub(super) async fn enter<DB: Dialect>(
    connection: &mut DB::Connection,
    table: &str,
    resource: &str,
    admission: &Admission,
) -> Result<()> {
    let error = match send::<DB>(connection, format!("{}; {}", admission.script, admission.query)).await {
        Ok(reply) => return Ok(admission.check(reply.rows.last().and_then(|row| row.token).ok_or_else(no_row)?)?),
        Err(error) => error,
    };
    // The script has ended before it could restore the session. If this fails too, the connection is broken.
    if let Some(restore) = DB::fence().restore_session() {
        let _ = send::<DB>(connection, restore).await;
    }
    if is_lock_timeout(&error) {
        return Err(occupied(resource, error).with_effect(Effect::NotApplied).during("fence", None));
    }
    Err(refused::<DB>(error, table))
}

/// After a failed statement, PostgreSQL would answer the commit with a rollback, and report no error.
pub(super) async fn check_not_aborted<DB: Dialect>(connection: &mut DB::Connection) -> Result<()> {
    let answer = send::<DB>(connection, "SELECT 1".to_owned()).await;
    answer.map(drop).map_err(|error| failed(error).with_effect(Effect::NotApplied))
}
