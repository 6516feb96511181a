//! PostgreSQL's index for listings. It has only the locks in use and the notes.

use crate::schema::index::{IndexStatements, TOO_MANY_ROWS};
use crate::statements::table_name::TableName;
use crate::statements::{NOT_IDLE, NOTE_MARK};

/// Together with the table's id, the key of the advisory lock with which a client claims the build.
const CLAIM: i32 = 0x646c_6f63;

pub(super) fn statements(names: &TableName) -> IndexStatements {
    let TableName { identifier: table, string, .. } = names;
    let (schema, name) = table.split_at(table.rfind('.').map_or(0, |dot| dot + 1));
    // PostgreSQL cuts a name after 63 bytes.
    let name = format!("{name:.56}_in_use");
    // Every user can see the lock that a build has on the table. Autovacuum takes the same lock, but has no user.
    let builders = format!(
        "pg_locks l JOIN pg_stat_activity a USING (pid) WHERE l.relation = to_regclass({string}) AND a.datname = \
         current_database() AND l.mode = 'ShareUpdateExclusiveLock' AND a.usesysid IS NOT NULL"
    );
    IndexStatements {
        find: format!(
            "SELECT indisvalid::int::bigint AS number, (SELECT min(pid)::bigint FROM {builders} AND l.granted) AS \
             token FROM pg_index JOIN pg_class c ON c.oid = indexrelid WHERE indrelid = to_regclass({string}) AND \
             relname = lower('{name}')"
        ),
        // A row policy hides the rows of other users, but they need the index too.
        count_idle: format!(
            "SELECT greatest(count(*), (SELECT least(reltuples, {TOO_MANY_ROWS})::bigint FROM pg_class WHERE oid = \
             to_regclass({string}) AND row_security_active(oid))) AS number FROM (SELECT FROM {table} WHERE (expires \
             IS NULL OR expires < now()) AND key NOT LIKE '%{NOTE_MARK}' LIMIT {TOO_MANY_ROWS}) idle"
        ),
        // Unlike a lock of the session, a transaction also works through a pooler.
        claim: format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED; SELECT pg_try_advisory_xact_lock({CLAIM}, \
             {string}::regclass::oid::int)::int::bigint AS number"
        ),
        end_claim: "ROLLBACK".to_owned(),
        build: vec![
            format!(
                "CREATE INDEX CONCURRENTLY IF NOT EXISTS {name} ON {table} (expires) WHERE {NOT_IDLE} OR key LIKE \
                 '%note'"
            ),
            format!("ANALYZE {table}"),
        ],
        drop: format!("DROP INDEX CONCURRENTLY IF EXISTS {schema}{name}"),
        blocker: Some(format!("SELECT min((pg_blocking_pids(pid))[1])::bigint AS token FROM {builders}")),
        can_be_unfinished: true,
    }
}
