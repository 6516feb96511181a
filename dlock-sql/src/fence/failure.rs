//! The errors of a fenced transaction.

use crate::error::{classify, has_state, is_disconnected, mysql_number};
use dlock_core::{Effect, Error, ErrorKind};

/// The error of the application's own statement, or of the commit. It is retryable only if the same transaction may
/// succeed later.
pub(super) fn failed(error: sqlx::Error) -> Error {
    let (problem, effect) = classify(&error);
    let kind = match problem.kind() {
        ErrorKind::Unavailable if !is_temporary(&error) => ErrorKind::Unexpected,
        kind => kind,
    };
    // A deferred constraint fails at the commit.
    let is_violation =
        error.as_database_error().and_then(|error| error.code()).is_some_and(|state| state.starts_with("23"));
    let message = match is_disconnected(&error) {
        true => {
            "the database has closed the fenced transaction's connection, perhaps after a pause longer than the time \
             limit"
        }
        false => "a statement of the fenced transaction failed",
    };
    Error::new(kind, message).with_effect(if is_violation { Effect::NotApplied } else { effect }).with_source(error)
}

/// For dlock's own statements, a duplicate key is a conflict, and a NULL shows a read-only server. For others, they are
/// mistakes.
fn is_temporary(error: &sqlx::Error) -> bool {
    match (mysql_number(error), error) {
        // Only the text says which option of the server forbids the statement.
        (Some(1290), _) => error.to_string().contains("read-only"),
        (Some(number), _) => !matches!(number, 1038 | 1048 | 1062 | 1153 | 1792),
        // The driver reports a wrong number of arguments in this way, and PostgreSQL as 08P01.
        (None, sqlx::Error::Protocol(_)) => false,
        (None, _) => !has_state(error, &["08P01", "53400", "55000", "58P01", "58P02"]),
    }
}

pub(super) fn is_lock_timeout(error: &sqlx::Error) -> bool {
    has_state(error, &["55P03"]) || mysql_number(error) == Some(1205)
}

pub(super) fn occupied(resource: &str, error: sqlx::Error) -> Error {
    let message = format!(
        "another transaction has kept the fence of {resource:?} for longer than the time limit, so an earlier holder \
         may be frozen in it; try again, or end that holder's session in the database"
    );
    Error::new(ErrorKind::Unavailable, message).with_source(error)
}
