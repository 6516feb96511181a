//! Limits how long MySQL and MariaDB let a statement wait for another transaction.

use super::literal;
use crate::statements::{Arg, Terms, split_outside_names};
use std::time::Duration;

/// The limits for a session that is dlock's own. The servers count whole seconds.
pub(super) fn of_session(lock_wait: Duration) -> String {
    let seconds = lock_wait.as_secs().max(1);
    format!("SET SESSION innodb_lock_wait_timeout = {seconds}, lock_wait_timeout = {seconds}; ")
}

/// Fails the request at once if its row is still locked. Servers that lack `NOWAIT` skip the comments.
pub(super) fn preamble(terms: &Terms<'_>) -> String {
    let Some(key) = terms.locked_row else { return String::new() };
    format!(
        "SELECT {HINT} COUNT(*) FROM {} WHERE `key` = {} HAVING COUNT(*) > 1 /*!80001 FOR UPDATE NOWAIT */ /*M!100300 \
         FOR UPDATE NOWAIT */; ",
        terms.table,
        literal(Arg::Key(key))
    )
}

/// By default, MySQL waits a year for a locked table, even if the client has gone. MariaDB notices that, and ignores
/// the hint.
const HINT: &str = "/*+ SET_VAR(lock_wait_timeout = 1) */";

/// Limits each statement's wait for a locked table, in any session. The arguments must not be in the text yet.
pub(super) fn with_hints(sql: &str) -> String {
    let with_hint = |statement: &str| match statement.split_once(' ') {
        Some((verb @ ("SELECT" | "INSERT" | "UPDATE" | "DELETE"), rest)) => format!("{verb} {HINT} {rest}"),
        _ => statement.to_owned(),
    };
    split_outside_names(sql, ';').map(str::trim_start).map(with_hint).collect::<Vec<_>>().join("; ")
}
