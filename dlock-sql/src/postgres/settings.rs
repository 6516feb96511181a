//! The settings that a request makes for its own transaction. None of them stays in the session.
//!
//! RDS Proxy stops sharing a connection at the sight of a setting. So behind a pooler, a request makes a setting inside
//! a `DO` block, or fails if the server's default does not suit it. After such a failure, the client uses the plain
//! form.

use super::promotion::IDENTIFY;
use crate::connections::prepared::lacks_language;
use crate::statements::Terms;

/// If `synchronous_commit` is off, turns it on for this transaction. Otherwise, a crash could undo a grant.
pub(super) const COMMIT: &str =
    "CASE current_setting('synchronous_commit') WHEN 'off' THEN set_config('synchronous_commit', 'on', true) END";

/// Stands in for [`COMMIT`], and fails the statement if `synchronous_commit` is off. The server's error quotes the
/// text.
const COMMIT_OR_FAIL: &str = "CASE current_setting('synchronous_commit') WHEN 'off' THEN ('dlock will turn on \
                              synchronous_commit, which is ' || current_setting('synchronous_commit'))::int END";

/// Begins a request, and is followed by a condition. If that holds, `ORDER BY expires` uses the index for listings, if
/// there is one. Under a row policy, the planner may not read the statistics for `LIKE`, and assumes that the index has
/// every row.
pub(super) const BY_INDEX_IF: &str =
    "SELECT set_config('enable_sort', 'off', true), set_config('jit', 'off', true) WHERE ";

/// At a stricter level than `READ COMMITTED`, the server tracks reads by index page, and the writes of different keys
/// conflict.
pub(super) fn preamble(terms: &Terms<'_>) -> String {
    // The short wait is still enough for the commit of another client's write. Zero would mean no limit.
    let wait = if terms.locked_row.is_some() { terms.lock_wait / 50 } else { terms.lock_wait };
    let wait = wait.as_millis().max(1);
    let server = if terms.asks_server { IDENTIFY } else { "" };
    if terms.joins_transaction {
        format!("SET LOCAL lock_timeout = {wait}; ")
    } else if terms.hides_settings {
        format!(
            "DO $$ BEGIN IF current_setting('transaction_isolation') <> 'read committed' THEN RAISE 'dlock will turn \
             on READ COMMITTED'; END IF; SET LOCAL lock_timeout = {wait}; END $$; {server}"
        )
    } else {
        format!("SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = {wait}; {server}")
    }
}

/// The form of a request for a pooler.
pub(super) fn hidden(sql: &str) -> String {
    match sql.strip_prefix(BY_INDEX_IF).and_then(|rest| rest.split_once("; ")) {
        Some((condition, scan)) => {
            format!(
                "DO $$ BEGIN IF {condition} THEN SET LOCAL enable_sort = off; SET LOCAL jit = off; END IF; END $$; \
                 {scan}"
            )
        }
        None => sql.replace(COMMIT, COMMIT_OR_FAIL),
    }
}

pub(super) fn are_needed(error: &sqlx::Error) -> bool {
    lacks_language(error)
        || error.as_database_error().is_some_and(|error| error.message().contains("dlock will turn on"))
}
