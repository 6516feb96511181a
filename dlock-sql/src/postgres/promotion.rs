//! The statements that show whether a standby has been promoted.

use super::READ_ONLY;
use crate::error::is_refused;
use crate::promotion::PromotionStatements;

/// Returns the [`ServerId`](crate::promotion::marker::ServerId). A standby has none, because its promotion does not
/// change its start time.
pub(super) const IDENTIFY: &str = "SELECT (date_part('epoch', pg_postmaster_start_time()) * 1000)::bigint * 2 + \
                                   (current_setting('synchronous_standby_names') <> '' AND \
                                   current_setting('synchronous_commit') <> 'local')::int AS server WHERE NOT \
                                   pg_is_in_recovery(); ";

/// Whether the server has refused [`IDENTIFY`].
pub(super) fn hides_identity(error: &sqlx::Error) -> bool {
    is_refused(error) && error.to_string().contains("pg_postmaster_start_time")
}

pub(super) fn statements(table: &str) -> PromotionStatements {
    // The name of a log file begins with its timeline. The last checkpoint may still have the one before.
    let timeline = "CASE WHEN NOT pg_is_in_recovery() THEN ('x' || left(pg_walfile_name(pg_current_wal_lsn()), \
                    8))::bit(32)::bigint END";
    // The time of a checkpoint is rounded down to seconds.
    let promoted_by =
        "least(clock_timestamp(), CASE timeline_id WHEN timeline THEN checkpoint_time + interval '1 s' END)";
    let was_standby = "pg_last_wal_replay_lsn() IS NOT NULL AND coalesce(pg_last_xact_replay_timestamp(), \
                       pg_postmaster_start_time()) > now() - interval '10 min'";
    // A standby replays a log, has no WAL writer, and neither vacuums nor analyzes. Statistics from before the server's
    // start may be those of an earlier term as a primary.
    let signs = "CASE WHEN pg_last_wal_replay_lsn() IS NULL THEN pg_postmaster_start_time() END, \
                 (SELECT min(backend_start) FROM pg_stat_activity WHERE backend_type = 'walwriter'), \
                 (SELECT min(done) FROM pg_stat_all_tables, unnest(ARRAY[last_vacuum, last_autovacuum, last_analyze, \
                 last_autoanalyze]) done WHERE done > pg_postmaster_start_time())";
    PromotionStatements {
        history: format!(
            "SELECT timeline AS version, (extract(epoch FROM {promoted_by}) * 1000000)::bigint AS number, \
             ({was_standby})::int::bigint AS token, {READ_ONLY} FROM pg_control_checkpoint(), (SELECT {timeline} AS \
             timeline) present"
        ),
        first_sign: format!("SELECT (extract(epoch FROM least({signs})) * 1000000)::bigint AS number"),
        mark: format!(
            "INSERT INTO {table} AS l (key, version, record, holders, last_token, changed) VALUES ($1, $2, $3, '', 0, \
             clock_timestamp()) ON CONFLICT (key) DO UPDATE SET version = excluded.version, record = excluded.record, \
             changed = excluded.changed WHERE l.version = $4"
        ),
    }
}
