//! [`Dialect`]: how to connect and send statements to one kind of database.

use crate::connections::prepared::Prepared;
use crate::connections::shared_pool::Precondition;
use crate::error::Obstacle;
use crate::statements::reply::Reply;
use crate::statements::rows::{Fields, Rows};
use crate::statements::table_name::TableName;
use crate::statements::{Arg, Query, Statements, Terms};
use crate::url::target::{Endpoint, Target};
use async_trait::async_trait;
use dlock_sql_fence::SqlFence;
use sqlx::{Connection, Database};
use std::time::Duration;

#[async_trait]
pub trait Dialect: Database {
    /// Whether a schema is a database, so that a session can leave the database to which it has connected.
    const SCHEMA_IS_DATABASE: bool;
    /// Whether creating or changing a table commits the session's transaction.
    const DDL_COMMITS: bool;

    /// Prepares a new connection. `lock_wait` is `None` if the session belongs to a pooler.
    async fn on_connect(_connection: &mut Self::Connection, _lock_wait: Option<Duration>) -> sqlx::Result<()> {
        Ok(())
    }

    fn connect_options(target: &Target) -> <Self::Connection as Connection>::Options;

    fn endpoint(options: &<Self::Connection as Connection>::Options) -> Endpoint;

    /// `has_pooler` is the parameter `pooler`.
    fn statements(table: &TableName, has_pooler: bool) -> Statements;

    /// The statements in front of each request. They return no row except the server's id.
    fn preamble(terms: &Terms<'_>) -> String;

    /// A form of the statement in which a pooler sees no setting. It fails where the setting is needed.
    fn without_settings(_sql: &str) -> Option<String> {
        None
    }

    /// Whether the server has undone such a statement, because it needs the setting.
    fn needs_settings(_error: &sqlx::Error) -> bool {
        false
    }

    /// Whether the server has undone a request, because this user may not [ask who it is](Terms::asks_server).
    fn hides_identity(_error: &sqlx::Error) -> bool {
        false
    }

    /// The preconditions for the application's pool, best first. There is at least one.
    fn preconditions(has_pooler: bool) -> &'static [Precondition];

    /// Recognizes the error of a precondition.
    fn obstacle(error: &sqlx::Error) -> Option<Obstacle>;

    /// Follows each request that began with `precondition`, and that the server has answered with `error`. Restores the
    /// application's transaction, or ends one that the precondition has begun. After a failure, the connection must be
    /// closed. The caller sets the time limit.
    async fn restore_session(
        connection: &mut Self::Connection,
        precondition: Precondition,
        error: &sqlx::Error,
    ) -> sqlx::Result<()>;

    /// A query whose `record` is the schema in which the session finds the table, or would create it.
    fn find_schema(table: &str) -> String;

    fn in_schema(schema: &str, table: &str) -> TableName;

    fn fence() -> SqlFence;

    /// The SQL that creates the table of fences.
    fn create_fences(table: &str) -> String;

    fn query(sql: &str, args: &[Arg<'_>]) -> Query;

    fn rows(rows: &[Fields<'_>]) -> Rows;

    /// A cheaper form of the query for a connection that keeps its session.
    fn prepared(_sql: &str, _args: &[Arg<'_>]) -> Option<Prepared> {
        None
    }

    async fn send(connection: &mut Self::Connection, query: Query) -> sqlx::Result<Reply>;
}
