//! PostgreSQL's statements for a pool whose sessions the application may have changed.

use crate::error::{Obstacle, has_state};
use crate::statements::table_name::TableName;

const MARK: &str = "dlock skips this connection, because it is in a transaction";

/// Revives the application's transaction after [`precondition`] has failed.
pub(super) const UNDO: &str = "ROLLBACK TO SAVEPOINT dlock_probe; RELEASE SAVEPOINT dlock_probe";

/// The two times are equal only if this request has begun the transaction. Otherwise, the cast fails, and the savepoint
/// keeps that error from aborting the application's transaction. A savepoint needs `BEGIN`, which only causes a warning
/// inside a transaction.
pub(super) fn precondition() -> String {
    format!(
        "BEGIN; SAVEPOINT dlock_probe; SELECT 1 WHERE (CASE WHEN pg_catalog.now() = pg_catalog.statement_timestamp() \
         THEN '0' ELSE '{MARK}' END)::int = 1; COMMIT; "
    )
}

pub(super) fn obstacle(error: &sqlx::Error) -> Option<Obstacle> {
    if has_state(error, &["25P02"]) {
        return Some(Obstacle::AbortedTransaction);
    }
    (has_state(error, &["22P02"]) && error.to_string().contains(MARK)).then_some(Obstacle::OpenTransaction)
}

pub(super) fn find_schema(table: &str) -> String {
    format!(
        "SELECT coalesce((SELECT nspname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE \
         c.oid = to_regclass('{table}')), current_schema())::text AS record"
    )
}

pub(super) fn in_schema(schema: &str, table: &str) -> TableName {
    let string = |text: &str| format!("E'{}'", escaped(text, "\\x"));
    let identifier = escaped(schema, "\\00");
    let unicode = if identifier == schema { "" } else { "U&" };
    TableName {
        identifier: format!("{unicode}\"{identifier}\".{table}"),
        string: string(&format!("\"{}\".{table}", schema.replace('"', "\"\""))),
        found_schema: Some(string(schema)),
    }
}

/// Writes punctuation as hexadecimal escapes, so that nothing in a name looks like a quote or an argument.
fn escaped(text: &str, escape: &str) -> String {
    let is_plain = |c: char| !c.is_ascii() || c.is_ascii_alphanumeric() || c == '_';
    text.chars().map(|c| if is_plain(c) { c.to_string() } else { format!("{escape}{:02x}", u32::from(c)) }).collect()
}
