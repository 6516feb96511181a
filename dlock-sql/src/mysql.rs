//! The parts that are specific to MySQL and MariaDB.

use crate::MySqlStore;
use crate::bells::Bells;
use crate::clustered::Cluster;
use crate::database::{Arg, Query, Reply, SqlDatabase, Statements, fetch};
use crate::diagnosis::Replication;
use crate::error::Caller;
use crate::options::{LEAST_IDLE, invalid};
use crate::purge::BATCH;
use crate::schema::{VERSION, fences_beside};
use crate::target::Target;
use crate::tls::Mode;
use async_trait::async_trait;
use dlock_core::{Clock, Moment, Result};
use sqlx::mysql::{MySqlArguments, MySqlConnectOptions, MySqlSslMode};
use sqlx::{Arguments, AssertSqlSafe, MySql, MySqlConnection};

/// The SQL that creates the tables in MySQL or MariaDB. `dlock init` and `create=true` also update older tables.
pub fn mysql_schema(table: &str) -> String {
    let fences = mysql_fences(&fences_beside(table));
    format!(
        "{fences}; CREATE TABLE IF NOT EXISTS {table} (`key` varbinary(255) PRIMARY KEY, version bigint NOT NULL, record mediumtext \
         CHARACTER SET utf8mb4 NOT NULL, holders text CHARACTER SET utf8mb4 NOT NULL, {ADDED}, changed datetime(6) NOT NULL) \
         ENGINE = InnoDB COMMENT = 'dlock schema {VERSION}'"
    )
}

/// The SQL that creates the table for fencing tokens in MySQL or MariaDB. If your locks are in another store, such as Redis, you
/// need only this table in the database.
pub fn mysql_fences(table: &str) -> String {
    format!(
        "CREATE TABLE IF NOT EXISTS {table} (resource varbinary(255) PRIMARY KEY, token bigint NOT NULL, \
         changed datetime(6) NOT NULL) ENGINE = InnoDB"
    )
}

/// The columns that schema version 2 added.
const ADDED: &str = "expires datetime(6) NULL, last_token bigint NOT NULL DEFAULT 0";

/// The server's time in microseconds since 1970.
const MICROS: &str = "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6))";

/// True if the server is read-only. In newer versions of MariaDB, the value of `read_only` is a word, not a number.
const READ_ONLY: &str = "(CONCAT(@@global.read_only) NOT IN ('0', 'OFF') OR @@global.innodb_read_only)";

/// Converts the JSON argument of `update_many` to rows.
const CHANGES: &str = "JSON_TABLE(?, '$[*]' COLUMNS (name varchar(255) CHARACTER SET utf8mb4 PATH '$.name', \
                       expected bigint PATH '$.expected', next bigint PATH '$.next', \
                       record mediumtext CHARACTER SET utf8mb4 PATH '$.record', \
                       holders text CHARACTER SET utf8mb4 PATH '$.holders', expires bigint PATH '$.expires', \
                       last_token bigint PATH '$.last_token')) c";

async fn cluster_of(store: &MySqlStore) -> Result<Option<Cluster>> {
    let connections = &store.0.connections;
    let clock = Clock::system();
    let ask = async { Cluster::of(&mut *connections.pool.acquire().await?, "").await };
    let cluster = clock.timeout_at(clock.now() + connections.op_timeout, Box::pin(ask)).await;
    cluster.unwrap_or(Err(sqlx::Error::PoolTimedOut)).map_err(|error| store.explain(error, Caller::Store))
}

#[async_trait]
impl SqlDatabase for MySql {
    /// Some server defaults would break locks. Without `autocommit`, no write would be committed. Some SQL modes turn an empty
    /// string into NULL. With READ UNCOMMITTED, a waiter could see a grant that is then rolled back.
    const ON_CONNECT: &'static str = "SET autocommit = 1, sql_mode = 'STRICT_TRANS_TABLES,NO_ENGINE_SUBSTITUTION'; \
                                      SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ";

    async fn on_connect(connection: &mut MySqlConnection) -> sqlx::Result<()> {
        let cluster = Cluster::of(connection, &format!("{}; ", Self::ON_CONNECT)).await?;
        if let Some(statement) = cluster.and_then(|cluster| cluster.lacks) {
            Self::send(connection, (AssertSqlSafe(statement.to_owned()), None)).await?;
        }
        Ok(())
    }

    async fn replication(store: &MySqlStore) -> Result<Replication> {
        // Without the right PROCESS, the list of processes silently leaves out those of other users, but this table is refused.
        let is_hidden =
            store.run("SELECT COUNT(*) FROM information_schema.innodb_trx", &[], Moment::MAX).await.is_err();
        Ok(Replication { is_hidden, cluster: cluster_of(store).await? })
    }

    fn connect_options(target: &Target) -> MySqlConnectOptions {
        let mut options = MySqlConnectOptions::new()
            .port(target.port)
            .database(&target.database)
            .ssl_ca_from_pem(target.tls.ca.clone())
            // Logins with the tokens of AWS and Azure need this. Over TLS, MySQL's default login sends the plain password too.
            .enable_cleartext_plugin(target.tls.mode >= Mode::Require)
            .ssl_mode(match target.tls.mode {
                Mode::Disable => MySqlSslMode::Disabled,
                Mode::Prefer => MySqlSslMode::Preferred,
                Mode::Require => MySqlSslMode::Required,
                Mode::VerifyCa => MySqlSslMode::VerifyCa,
                Mode::VerifyFull => MySqlSslMode::VerifyIdentity,
            });
        options = if target.host.starts_with('/') { options.socket(&target.host) } else { options.host(&target.host) };
        if let Some((cert, key)) = &target.tls.identity {
            options = options.ssl_client_cert_from_pem(cert).ssl_client_key_from_pem(key);
        }
        if let Some(user) = &target.user {
            options = options.username(user);
        }
        if let Some(password) = &target.password {
            options = options.password(password);
        }
        options
    }

    fn statements(table: &str) -> Statements {
        let create = mysql_schema(table);
        let least_idle = LEAST_IDLE.as_secs();
        let (schema, name) = match table.split_once('.') {
            Some((schema, name)) => (format!("'{schema}'"), name),
            None => ("DATABASE()".to_owned(), table),
        };
        let is_table = format!("table_schema = {schema} AND table_name = '{name}'");
        let expires = "TIMESTAMPADD(MICROSECOND, ?, '1970-01-01')";
        // The reply contains the server's time as its "last insert id", which saves a second request.
        let returns_time = format!("LAST_INSERT_ID({MICROS}) > 0");
        // MySQL has no `ADD COLUMN IF NOT EXISTS`, so this script first looks up which columns the table has.
        let migrate = format!(
            "{create}; SELECT CONCAT('ALTER TABLE {table} ', IF(SUM(column_name = 'last_token') > 0, '', 'ADD ({ADDED}), '), \
             'COMMENT = ''dlock schema {VERSION}''') INTO @dlock FROM information_schema.columns WHERE {is_table}; \
             PREPARE dlock FROM @dlock; EXECUTE dlock; DEALLOCATE PREPARE dlock; \
             UPDATE {table} SET last_token = \
             CAST(SUBSTRING_INDEX(SUBSTRING_INDEX(record, '\"last_token\":', -1), ',', 1) AS UNSIGNED) \
             WHERE last_token = 0 AND record LIKE '{{\"v\":1,\"last_token\":%,\"last_exclusive\":%'"
        );
        Statements {
            // An unqualified name always means the URL's database, so no user gets a table of its own.
            create_only_table: migrate.clone(),
            migrate,
            settings: format!(
                "SELECT CAST(name AS BINARY) AS `key`, CONVERT(value USING utf8mb4) AS record FROM (SELECT 'version' AS name, \
                 CAST(CONCAT(IF(@@version LIKE '%MariaDB%', 'MariaDB ', 'MySQL '), SUBSTRING_INDEX(@@version, '-', 1)) AS BINARY) AS value \
                 UNION ALL SELECT 'innodb_flush_log_at_trx_commit', @@global.innodb_flush_log_at_trx_commit \
                 UNION ALL SELECT 'engine', engine FROM information_schema.tables WHERE {is_table} \
                 UNION ALL SELECT 'replicas', COUNT(*) FROM information_schema.processlist WHERE command LIKE 'Binlog Dump%' \
                 UNION ALL SELECT 'sources', COUNT(*) FROM information_schema.processlist \
                 WHERE user = 'system user' AND (command LIKE 'Slave%' OR state LIKE '%relay log%')) settings"
            ),
            create,
            schema_version: format!(
                "SELECT IF(table_comment LIKE 'dlock schema %', CAST(SUBSTRING(table_comment, 14) AS SIGNED), 1) AS version \
                 FROM information_schema.tables WHERE {is_table}"
            ),
            read: format!(
                "SELECT {MICROS} AS number, version, record, {READ_ONLY} AS read_only \
                 FROM (SELECT 1) one LEFT JOIN {table} ON `key` = ?"
            ),
            // Privileged users can write even to a read-only server. On such a server, the insert writes NULL as the version,
            // which causes an error.
            insert: format!(
                "INSERT INTO {table} (version, record, holders, expires, last_token, `key`, changed) \
                 VALUES (IF({returns_time} AND NOT {READ_ONLY}, ?, NULL), ?, ?, {expires}, ?, ?, UTC_TIMESTAMP(6))"
            ),
            update: format!(
                "UPDATE {table} SET version = IF({returns_time}, ?, NULL), record = ?, holders = ?, expires = {expires}, \
                 last_token = ?, changed = UTC_TIMESTAMP(6) WHERE `key` = ? AND version = ? AND NOT {READ_ONLY}"
            ),
            update_and_notify: None,
            // After a conflict, a client needs two statements to join the queue, and would keep losing against releases that never conflict.
            hand_over: None,
            // MySQL needs `OF l`, which MariaDB lacks, so it stands in a comment that only MySQL runs. Without the limit, MySQL would merge
            // the subquery into the update, and wait for locked rows.
            update_many: format!(
                "UPDATE {table} l JOIN (SELECT c.* FROM {CHANGES} STRAIGHT_JOIN {table} l \
                 ON l.`key` = CAST(c.name AS BINARY) AND l.version = c.expected \
                 LIMIT 1000000 FOR UPDATE /*!80001 OF l */ SKIP LOCKED) c \
                 ON l.`key` = CAST(c.name AS BINARY) SET l.version = IF({returns_time}, c.next, NULL), \
                 l.record = c.record, l.holders = c.holders, l.last_token = c.last_token, \
                 l.expires = TIMESTAMPADD(MICROSECOND, c.expires, '1970-01-01'), l.changed = UTC_TIMESTAMP(6) \
                 WHERE NOT {READ_ONLY}"
            ),
            insert_many: format!(
                "INSERT INTO {table} (`key`, version, record, holders, expires, last_token, changed) \
                 SELECT CAST(c.name AS BINARY), IF({returns_time} AND NOT {READ_ONLY}, c.next, NULL), c.record, c.holders, \
                 TIMESTAMPADD(MICROSECOND, c.expires, '1970-01-01'), c.last_token, UTC_TIMESTAMP(6) FROM {CHANGES} ORDER BY 1"
            ),
            read_many: format!(
                "SELECT {MICROS} AS number, CAST(c.name AS BINARY) AS `key`, l.version, l.record, {READ_ONLY} AS read_only \
                 FROM {CHANGES} LEFT JOIN {table} l ON l.`key` = CAST(c.name AS BINARY)"
            ),
            // The join returns a row even if the table is empty, because the client always needs `read_only`. The range lets the server
            // use the primary key; UTF-8 has no byte FF.
            scan: format!(
                "SELECT {MICROS} AS number, `key`, version, record, {READ_ONLY} AS read_only \
                 FROM (SELECT CAST(? AS BINARY) AS prefix) one \
                 LEFT JOIN {table} ON `key` >= prefix AND `key` < CONCAT(prefix, X'FF')"
            ),
            now: "UTC_TIMESTAMP(6)",
            unused: format!(
                "SELECT {MICROS} AS number, `key`, version, record FROM {table} \
                 WHERE `key` > ? AND changed < UTC_TIMESTAMP(6) - INTERVAL ? SECOND ORDER BY `key` LIMIT {BATCH}"
            ),
            purge: format!(
                "DELETE FROM {table} WHERE `key` = ? AND version = ? \
                 AND changed < UTC_TIMESTAMP(6) - INTERVAL {least_idle} SECOND"
            ),
        }
    }

    fn create_fences(table: &str) -> String {
        mysql_fences(table)
    }

    fn raise_fence(table: &str) -> String {
        format!(
            "INSERT INTO {table} (resource, token, changed) VALUES (?, LAST_INSERT_ID(?), UTC_TIMESTAMP(6)) \
             ON DUPLICATE KEY UPDATE token = LAST_INSERT_ID(GREATEST(token, VALUES(token))), changed = VALUES(changed)"
        )
    }

    fn query(sql: &str, args: &[Arg<'_>], _has_session: bool) -> sqlx::Result<Query<Self>> {
        let mut bound = MySqlArguments::default();
        for arg in args {
            let added = match *arg {
                Arg::Text(text) => bound.add(text),
                Arg::Key(key) => bound.add(key),
                Arg::Int(number) => bound.add(number),
            };
            added.map_err(sqlx::Error::Encode)?;
        }
        // The server can't prepare a script of several statements. Such a script has no arguments.
        Ok((AssertSqlSafe(sql.to_owned()), Some(bound).filter(|_| !args.is_empty())))
    }

    async fn send(connection: &mut MySqlConnection, query: Query<Self>) -> sqlx::Result<Reply> {
        let (rows, result) = fetch::<Self>(connection, query).await?;
        let number = i64::try_from(result.last_insert_id()).ok();
        Ok(Reply { rows, affected: result.rows_affected(), number })
    }

    async fn start(store: &MySqlStore) -> Result<()> {
        let uncommitted = store.run("SELECT 1 FROM DUAL WHERE NOT @@autocommit", &[], Moment::MAX).await?;
        if uncommitted.rows.is_empty() {
            let shared = &store.0;
            // The sessions of an application's pool are not dlock's to change.
            if shared.connections.login.is_none()
                && let Some(error) = cluster_of(store).await?.and_then(Cluster::problem)
            {
                tracing::warn!(error, "the pool's reads may be outdated");
            }
            // A pool of the application has no connections to spare, and a pooler would have to reserve its own.
            if shared.connections.login.is_some() && !shared.options.pooler {
                let bells = Bells::new(shared.connections.clone(), shared.notifier.clone(), shared.origin.clone());
                shared.bells.get_or_init(|| bells);
            }
            return Ok(());
        }
        Err(invalid(
            "the connections of this pool have autocommit off, so no lock would be committed; run SET autocommit = 1 in the pool's \
             after_connect",
        ))
    }
}
