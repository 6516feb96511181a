//! Converts the driver's errors to [`Error`]s.

use dlock_core::{Effect, Error, ErrorKind};
use sqlx::mysql::MySqlDatabaseError;

/// The cause of an error, which determines the advice in the error message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Problem {
    /// The server rejected the username or password.
    Login,
    /// The database or its schema is missing.
    Database,
    /// The user lacks a permission.
    Right,
    /// The table is missing.
    Table,
    /// A column is missing.
    Column,
    /// Another transaction changed the same row. The statement changed nothing.
    Conflict,
    /// The server is a replica, or was the primary until a failover.
    ReadOnly,
    /// The server is unreachable or temporarily unable to process requests.
    Busy,
    Tls,
    /// The pool is closed.
    Closed,
    Options,
    /// The server does not support this kind of statement.
    Unsupported,
    Other,
}

impl Problem {
    pub(crate) fn kind(self) -> ErrorKind {
        match self {
            Self::Login | Self::Right => ErrorKind::Unauthorized,
            Self::Database | Self::Table | Self::Column | Self::Options => ErrorKind::InvalidConfig,
            Self::Conflict | Self::ReadOnly | Self::Busy | Self::Tls => ErrorKind::Unavailable,
            Self::Closed => ErrorKind::Closed,
            Self::Unsupported | Self::Other => ErrorKind::Unexpected,
        }
    }
}

/// Why a connection of the application's pool would not commit a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    OpenTransaction,
    AbortedTransaction,
    NoAutocommit,
}

impl Obstacle {
    /// The obstacle because of which a request has found no connection.
    pub(crate) fn of(error: &sqlx::Error) -> Option<Self> {
        let sqlx::Error::Io(error) = error else { return None };
        error.get_ref()?.downcast_ref().copied()
    }
}

impl std::fmt::Display for Obstacle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::OpenTransaction => "the application has left an open transaction",
            Self::AbortedTransaction => "the application has left an aborted transaction",
            Self::NoAutocommit => "the application has left autocommit off",
        })
    }
}

impl std::error::Error for Obstacle {}

impl From<Obstacle> for sqlx::Error {
    fn from(obstacle: Obstacle) -> Self {
        Self::Io(std::io::Error::new(std::io::ErrorKind::ResourceBusy, obstacle))
    }
}

/// Classifies a driver error, and determines whether the server may have run the statement.
pub(crate) fn classify(error: &sqlx::Error) -> (Problem, Effect) {
    use Effect::{NotApplied, Unknown};
    use std::io::ErrorKind as Io;
    match error {
        sqlx::Error::Database(error) => match error.try_downcast_ref::<MySqlDatabaseError>() {
            Some(error) => classify_mysql(error.number()),
            None => classify_postgres(error.code().as_deref().unwrap_or_default()),
        },
        sqlx::Error::PoolTimedOut => (Problem::Busy, NotApplied),
        sqlx::Error::PoolClosed => (Problem::Closed, NotApplied),
        sqlx::Error::Io(error) if [Io::ConnectionRefused, Io::ResourceBusy].contains(&error.kind()) => {
            (Problem::Busy, NotApplied)
        }
        sqlx::Error::Io(error) if error.kind() == Io::ReadOnlyFilesystem => (Problem::ReadOnly, NotApplied),
        // TLS errors occur before the client sends the first statement.
        sqlx::Error::Tls(_) => (Problem::Tls, NotApplied),
        // `InvalidData` can mean that the driver rejected the server's certificate, or that an open TLS connection
        // broke.
        sqlx::Error::Io(error) if error.kind() == Io::InvalidData => (Problem::Tls, Unknown),
        sqlx::Error::Io(_) | sqlx::Error::Protocol(_) | sqlx::Error::WorkerCrashed => (Problem::Busy, Unknown),
        sqlx::Error::Configuration(_) => (Problem::Options, NotApplied),
        _ => (Problem::Other, Unknown),
    }
}

/// Whether the server is a Galera node that does not reach most of the others. A new connection may lead to another
/// node.
pub(crate) fn is_cut_off(error: &sqlx::Error) -> bool {
    mysql_number(error) == Some(1047)
}

/// Whether the server has answered that it does not run this statement, or not for this user.
pub(crate) fn is_refused(error: &sqlx::Error) -> bool {
    error.as_database_error().is_some()
        && matches!(classify(error).0, Problem::Unsupported | Problem::Right | Problem::Other)
}

/// Whether the server has ended the statement's wait for another transaction.
pub(crate) fn is_locked(error: &sqlx::Error) -> bool {
    has_state(error, &["55P03"]) || matches!(mysql_number(error), Some(1205 | 3572))
}

pub(crate) fn mysql_number(error: &sqlx::Error) -> Option<u16> {
    Some(error.as_database_error()?.try_downcast_ref::<MySqlDatabaseError>()?.number())
}

pub(crate) fn has_state(error: &sqlx::Error, states: &[&str]) -> bool {
    error.as_database_error().and_then(|error| error.code()).is_some_and(|state| states.contains(&&*state))
}

/// Whether the server or a gateway has closed the connection.
pub(crate) fn is_disconnected(error: &sqlx::Error) -> bool {
    use std::io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    matches!(error, sqlx::Error::Io(error)
        if matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof))
        || has_state(error, &["57P01", "57P02", "57P05", "25P03", "25P04"])
        || matches!(mysql_number(error), Some(1927 | 4031))
}

pub(crate) fn driver_error(error: &Error) -> Option<&sqlx::Error> {
    std::error::Error::source(error)?.downcast_ref()
}

/// Whether the client has refused the server's certificate.
pub(crate) fn is_untrusted(error: &Error) -> bool {
    certificate_error(error).is_some()
}

/// Whether the client has refused the server's certificate only because of its name.
pub(crate) fn is_for_another_name(error: &Error) -> bool {
    use rustls::CertificateError::{NotValidForName, NotValidForNameContext};
    matches!(certificate_error(error), Some(NotValidForName | NotValidForNameContext { .. }))
}

fn certificate_error(error: &Error) -> Option<&rustls::CertificateError> {
    let sqlx::Error::Io(error) = driver_error(error)? else { return None };
    if let rustls::Error::InvalidCertificate(cause) = error.get_ref()?.downcast_ref()? { Some(cause) } else { None }
}

pub(crate) fn read_only() -> sqlx::Error {
    sqlx::Error::Io(std::io::Error::new(std::io::ErrorKind::ReadOnlyFilesystem, "the server says that it is read-only"))
}

/// Whether a request in the application's transaction has met another transaction. On PostgreSQL, that aborts the
/// application's, so each later request fails too.
pub(crate) fn is_conflict_of_tests(error: &sqlx::Error) -> bool {
    is_locked(error) || classify(error).0 == Problem::Conflict || has_state(error, &["25P02"])
}

pub(crate) fn conflict_of_tests(error: sqlx::Error) -> Error {
    let message = "the locks have joined the transaction of the pool's only connection, which has failed or conflicts \
                   with another one, as when two tests share a key; give each test its own prefix, and use the \
                   isolation level READ COMMITTED";
    Error::invalid_config(message).with_effect(Effect::NotApplied).with_source(error)
}

pub(crate) fn pool_exhausted() -> sqlx::Error {
    sqlx::Error::Io(std::io::Error::new(std::io::ErrorKind::ResourceBusy, "no connection became free in time"))
}

/// `state` is the SQLSTATE of a PostgreSQL error.
fn classify_postgres(state: &str) -> (Problem, Effect) {
    use Effect::{NotApplied, Unknown};
    match state {
        "28P01" | "28000" => (Problem::Login, NotApplied),
        "3D000" | "3F000" => (Problem::Database, NotApplied),
        "42501" => (Problem::Right, NotApplied),
        "42P01" => (Problem::Table, NotApplied),
        "42703" => (Problem::Column, NotApplied),
        "42601" | "0A000" => (Problem::Unsupported, NotApplied),
        // There was a deadlock or a serialization failure.
        "40001" | "40P01" => (Problem::Conflict, NotApplied),
        "25006" => (Problem::ReadOnly, NotApplied),
        // The server is starting up, the database accepts no connections, the statement waited too long for a row, or
        // an idle session was closed.
        "55000" | "55P03" | "57P03" | "57P05" | "25P03" => (Problem::Busy, NotApplied),
        // The server has run out of disk space, memory or connections.
        state if state.starts_with("53") => (Problem::Busy, NotApplied),
        // The server is shutting down, the statement was cancelled or took too long, or a pooler has lost its
        // connection to the server.
        "57P01" | "57P02" | "57014" | "25P04" | "40003" => (Problem::Busy, Unknown),
        state if state.starts_with("08") || state.starts_with("58") => (Problem::Busy, Unknown),
        _ => (Problem::Other, Unknown),
    }
}

/// The error numbers of MySQL and MariaDB are more specific than their SQLSTATEs.
fn classify_mysql(number: u16) -> (Problem, Effect) {
    use Effect::{NotApplied, Unknown};
    match number {
        // Also a locked account, an expired password, a host that may not connect, and a login that needs TLS.
        1045 | 1698 | 1524 | 4151 | 3118 | 3955 | 1820 | 1862 | 1130 | 1251 | 3159 => (Problem::Login, NotApplied),
        1044 | 1142 | 1143 | 1227 | 1370 => (Problem::Right, NotApplied),
        1049 => (Problem::Database, NotApplied),
        1146 => (Problem::Table, NotApplied),
        1054 => (Problem::Column, NotApplied),
        // The server does not support the statement or part of it.
        1064 | 1093 | 1235 | 1305 | 3569 => (Problem::Unsupported, NotApplied),
        // `max_join_size` or `sql_safe_updates` forbids the statement.
        1104 | 1175 => (Problem::Unsupported, NotApplied),
        // The row has changed or already exists, or there was a deadlock. A Galera cluster reports conflicts between
        // its nodes as deadlocks, and Group Replication as a rollback during the commit.
        1020 | 1062 | 1213 | 3101 => (Problem::Conflict, NotApplied),
        // The server is read-only. Privileged users can write even to a read-only server. To prevent this, dlock's
        // insert statement tries to store NULL on such a server, which causes error 1048.
        1290 | 1792 | 1836 | 1048 => (Problem::ReadOnly, NotApplied),
        // A row lock wait timed out, a connection limit was reached, or the server ran out of disk space or memory.
        1205 | 3572 | 1040 | 1203 | 1226 | 1047 | 1021 | 1037 | 1038 | 1041 | 1114 | 1135 => {
            (Problem::Busy, NotApplied)
        }
        // The server is in offline mode, or has closed an idle session.
        3032 | 4031 => (Problem::Busy, NotApplied),
        // The node has lost its cluster during the commit, or while it waited for the other nodes' writes.
        1180 | 3100 | 3796..=3798 => (Problem::Busy, Unknown),
        // The server is shutting down, the statement was interrupted or took too long, or the connection is lost.
        1053 | 1317 | 1927 | 1969 | 2006 | 2013 | 3024 | 1152..=1161 => (Problem::Busy, Unknown),
        _ => (Problem::Other, Unknown),
    }
}

/// Follows the advice to update a table.
pub(crate) const FOREIGN: &str = "(if it is another library's table, such as ShedLock's, name another one, and hold \
                                  both locks for as long as that library runs)";

/// The source of the failed statement. It determines what advice the error message gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    /// The code that reads and writes the lock table.
    Store,
    /// The code that creates or updates the table, for `dlock init` or `create=true`.
    Init,
    /// A function that checks a fencing token in the application's transaction.
    Fence,
}

/// `create` is the SQL that creates the table.
pub(crate) fn explain(error: sqlx::Error, caller: Caller, table: &str, create: &str) -> Error {
    let (problem, effect) = classify(&error);
    // The pool keeps trying while the server is down, starting or full. Its error names only its own time limit.
    if matches!(error, sqlx::Error::PoolTimedOut) {
        let message = "the database accepted no connection in time; check that the server is running, that the URL \
                       has its host and port, and that it has not reached max_connections";
        return Error::new(problem.kind(), message).with_effect(effect);
    }
    if let Some(obstacle) = Obstacle::of(&error) {
        let message = format!(
            "{obstacle} on the pool's free connections, so no lock would be committed; reset each connection before \
             it returns to the pool, or give the locks their own connections"
        );
        return Error::new(problem.kind(), message).with_effect(effect);
    }
    let io = if let sqlx::Error::Io(error) = &error { Some(error.kind()) } else { None };
    let message = match problem {
        Problem::Login if mysql_number(&error) == Some(3159) => {
            "the database rejects connections without TLS; write tls=require or tls=verify-full".into()
        }
        Problem::Login => "the database rejected the credentials; check the user and the password in the URL".into(),
        Problem::Database => "the database or schema does not exist; create it, or name another one in the URL".into(),
        Problem::Right if caller == Caller::Init => {
            format!("this user may not create or change the table {table}; let another user run: {create}")
        }
        Problem::Right => format!(
            "this user lacks a permission on the table {table}; let an administrator run: GRANT SELECT, INSERT, \
             UPDATE ON {table} TO the_user (and DELETE for purge_after)"
        ),
        Problem::Table if caller == Caller::Fence => {
            format!("the table of fences {table} is missing; run in this database: {create}")
        }
        Problem::Table => format!(
            "the table {table} is missing; run `dlock init` with this URL, add create=true to it, or run: {create}"
        ),
        Problem::Column => {
            format!(
                "the table {table} has an older schema; run `dlock init` with this URL, or add create=true to it \
                 {FOREIGN}"
            )
        }
        Problem::Conflict => "another transaction changed the same row; try again".into(),
        Problem::ReadOnly => "the database is read-only: it is a replica or a former primary, or this user may only \
                              read; if it stays so, name the primary and a user that may write in the URL"
            .into(),
        Problem::Busy if io == Some(std::io::ErrorKind::ResourceBusy) => {
            "all connections of the pool are in use; give the locks their own pool, or make the pool larger".into()
        }
        Problem::Busy if io == Some(std::io::ErrorKind::NotFound) => {
            "the database's socket does not exist; check its path and the port, and that the server runs".into()
        }
        Problem::Busy if is_locked(&error) => {
            let backup =
                if mysql_number(&error).is_some() { ", and run mysqldump with --single-transaction" } else { "" };
            format!(
                "another transaction has locked this row or the whole table {table}; if it stays so, end that \
                 transaction{backup}"
            )
        }
        Problem::Busy if is_cut_off(&error) => "this Galera node is starting, or is cut off from most of the others; \
                                                if it stays so, use another node"
            .into(),
        Problem::Busy => "the database did not respond in time, or can't serve requests now".into(),
        Problem::Tls => "the TLS connection failed; check the server's certificate, and tls and ca in the URL".into(),
        Problem::Closed => "the connection pool is closed".into(),
        Problem::Options => "the connection options are wrong; check the URL".into(),
        Problem::Unsupported | Problem::Other => "the database returned an error".into(),
    };
    let is_missing = problem == Problem::Table && caller == Caller::Store;
    let error = Error::new(problem.kind(), message).with_effect(effect).with_source(error);
    if is_missing { error.not_set_up() } else { error }
}

pub(crate) fn autocommit_is_off() -> Error {
    Error::invalid_config(
        "the connections of this pool have autocommit off, so no lock would be committed; run SET autocommit = 1 in \
         the pool's after_connect",
    )
}

pub(crate) fn no_row() -> Error {
    Error::new(ErrorKind::Unavailable, "the database's reply has no row, although the statement always returns one")
        .with_effect(Effect::Unknown)
}

#[cfg(test)]
mod tests {
    use super::*;
    use Effect::{NotApplied, Unknown};

    #[test]
    fn driver_errors_are_classified() {
        let io = |kind: std::io::ErrorKind| sqlx::Error::Io(kind.into());
        for (error, problem, effect) in [
            (sqlx::Error::PoolTimedOut, Problem::Busy, NotApplied),
            (sqlx::Error::PoolClosed, Problem::Closed, NotApplied),
            (io(std::io::ErrorKind::ConnectionRefused), Problem::Busy, NotApplied),
            (io(std::io::ErrorKind::BrokenPipe), Problem::Busy, Unknown),
            (io(std::io::ErrorKind::TimedOut), Problem::Busy, Unknown),
            (io(std::io::ErrorKind::InvalidData), Problem::Tls, Unknown),
            (read_only(), Problem::ReadOnly, NotApplied),
            (sqlx::Error::Protocol("cut".into()), Problem::Busy, Unknown),
            (sqlx::Error::Tls("unknown issuer".into()), Problem::Tls, NotApplied),
        ] {
            assert_eq!(classify(&error), (problem, effect), "{error}");
        }
    }

    #[test]
    fn server_errors_are_classified() {
        for (state, problem, effect) in [
            ("28P01", Problem::Login, NotApplied),
            ("3D000", Problem::Database, NotApplied),
            ("42501", Problem::Right, NotApplied),
            ("42P01", Problem::Table, NotApplied),
            ("40001", Problem::Conflict, NotApplied),
            ("25006", Problem::ReadOnly, NotApplied),
            ("53100", Problem::Busy, NotApplied),
            ("53200", Problem::Busy, NotApplied),
            ("53300", Problem::Busy, NotApplied),
            ("57P03", Problem::Busy, NotApplied),
            ("57P01", Problem::Busy, Unknown),
            ("25P04", Problem::Busy, Unknown),
            ("08P01", Problem::Busy, Unknown),
            ("XX000", Problem::Other, Unknown),
        ] {
            assert_eq!(classify_postgres(state), (problem, effect), "{state}");
        }
        for (number, problem, effect) in [
            (1045, Problem::Login, NotApplied),
            (3118, Problem::Login, NotApplied),
            (1862, Problem::Login, NotApplied),
            (3159, Problem::Login, NotApplied),
            (3569, Problem::Unsupported, NotApplied),
            (3032, Problem::Busy, NotApplied),
            (1142, Problem::Right, NotApplied),
            (1213, Problem::Conflict, NotApplied),
            (3101, Problem::Conflict, NotApplied),
            (1180, Problem::Busy, Unknown),
            (1290, Problem::ReadOnly, NotApplied),
            (1836, Problem::ReadOnly, NotApplied),
            (1047, Problem::Busy, NotApplied),
            (1040, Problem::Busy, NotApplied),
            (1021, Problem::Busy, NotApplied),
            (1053, Problem::Busy, Unknown),
            (1969, Problem::Busy, Unknown),
        ] {
            assert_eq!(classify_mysql(number), (problem, effect), "{number}");
        }
    }

    #[test]
    fn temporary_problems_are_retryable() {
        for problem in [Problem::Conflict, Problem::ReadOnly, Problem::Busy] {
            assert!(Error::new(problem.kind(), "").is_retryable(), "{problem:?}");
        }
    }
}
