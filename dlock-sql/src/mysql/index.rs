//! The index for listings in MySQL and MariaDB.
//!
//! They can't index a part of a table, but the rows of idle locks are a range of their own: they have no expiry time,
//! and a token. Notes have neither.

use crate::schema::index::{IndexStatements, TOO_MANY_ROWS};
use crate::statements::NOTE_MARK;

/// `is_table` selects the table in `information_schema`, and `claim` is an expression for the name of a named lock.
pub(super) fn statements(table: &str, is_table: &str, claim: &str) -> IndexStatements {
    let add = format!("ALTER TABLE {table} ADD INDEX in_use (expires, last_token), ALGORITHM = INPLACE, LOCK = NONE");
    IndexStatements {
        find: format!(
            "SELECT 1 AS number, NULL AS token FROM information_schema.statistics WHERE {is_table} AND index_name = \
             'in_use' UNION ALL SELECT 0, CAST(id AS SIGNED) FROM information_schema.processlist WHERE db = \
             DATABASE() AND info = {}",
            super::string(&add)
        ),
        count_idle: format!(
            "SELECT COUNT(*) AS number FROM (SELECT 1 FROM {table} WHERE (expires IS NULL OR expires < \
             UTC_TIMESTAMP(6)) AND `key` NOT LIKE '%{NOTE_MARK}' LIMIT {TOO_MANY_ROWS}) idle"
        ),
        claim: format!("SELECT CAST(GET_LOCK({claim}, 0) AS SIGNED) AS number"),
        end_claim: format!("DO RELEASE_LOCK({claim})"),
        // At its start and its end, the statement waits for open transactions on the table, and all others wait behind
        // it.
        build: vec![format!("SET SESSION lock_wait_timeout = 1; {add}")],
        drop: format!("DROP INDEX in_use ON {table}"),
        blocker: None,
        can_be_unfinished: false,
    }
}
