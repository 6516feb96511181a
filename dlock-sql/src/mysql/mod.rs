//! The parts that are specific to MySQL and MariaDB.

pub(crate) mod clustered;
mod index;
mod shared_pool;
mod waits;

use crate::connections::listen::Listener;
use crate::connections::shared_pool::Precondition;
use crate::database::SqlDatabase;
use crate::diagnosis::Replication;
use crate::dialect::Dialect;
use crate::error::{Caller, Obstacle, autocommit_is_off};
use crate::lock_table::LockTable;
use crate::schema::{VERSION, fences_beside};
use crate::statements::reply::{Reply, fetch};
use crate::statements::rows::{Fields, Rows};
use crate::statements::table_name::TableName;
use crate::statements::{Arg, GateStatements, NOT_IDLE, PAGE, Query, Statements, Terms, in_text};
use crate::url::target::{Endpoint, Target};
use crate::url::tls::Mode;
use async_trait::async_trait;
use clustered::Cluster;
use dlock_core::{Clock, Moment, Result};
use dlock_sql_fence::SqlFence;
use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};
use sqlx::{AssertSqlSafe, MySql, MySqlConnection};
use std::sync::Arc;
use std::time::Duration;

/// The SQL that creates the tables in MySQL or MariaDB. `dlock init` and `create=true` also update older tables.
pub fn mysql_schema(table: &str) -> String {
    let fences = mysql_fences(&fences_beside(table));
    format!(
        "{fences}; CREATE TABLE IF NOT EXISTS {table} (`key` varbinary(255) PRIMARY KEY, version bigint NOT NULL, \
         record mediumtext CHARACTER SET utf8mb4 NOT NULL, holders text CHARACTER SET utf8mb4 NOT NULL, {ADDED}, \
         changed datetime(6) NOT NULL) ENGINE = InnoDB COMMENT = 'dlock schema {VERSION}'"
    )
}

/// The SQL that creates the table for fencing tokens in MySQL or MariaDB. If your locks are in another store, such as
/// Redis, you need only this table in the database.
pub fn mysql_fences(table: &str) -> String {
    format!(
        "CREATE TABLE IF NOT EXISTS {table} (resource varbinary(255) PRIMARY KEY, token bigint NOT NULL, changed \
         datetime(6) NOT NULL) ENGINE = InnoDB"
    )
}

/// The columns that schema version 2 added.
const ADDED: &str = "expires datetime(6) NULL, last_token bigint NOT NULL DEFAULT 0";

/// The server's time in microseconds since 1970.
const MICROS: &str = "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6))";

/// True if the server is read-only. In newer versions of MariaDB, the value of `read_only` is a word, not a number.
///
/// With `binlog_format=STATEMENT`, a read-only replica repeats each write, and must get the same result. Its thread has
/// no real user.
const READ_ONLY: &str = "((CONCAT(@@global.read_only) NOT IN ('0', 'OFF') OR @@global.innodb_read_only) AND USER() \
                         NOT IN ('', '<replication_slave>@'))";

/// Converts the JSON argument of `update_many` to rows.
const CHANGES: &str = "JSON_TABLE($1, '$[*]' COLUMNS (name varchar(255) CHARACTER SET utf8mb4 PATH '$.name', expected \
                       bigint PATH '$.expected', next bigint PATH '$.next', record mediumtext CHARACTER SET utf8mb4 \
                       PATH '$.record', holders text CHARACTER SET utf8mb4 PATH '$.holders', expires bigint PATH \
                       '$.expires', last_token bigint PATH '$.last_token')) c";

/// The key of the row `c` of such an argument.
const NAME: &str = "CAST(c.name AS BINARY)";

/// Joins the rows `c` of a JSON argument with those rows `l` of the table that meet a condition, and that no other
/// transaction has locked.
///
/// MySQL needs `OF l`, which MariaDB lacks, so it stands in a comment that only MySQL runs. Without the limit, MySQL
/// would merge the subquery into the statement, and without the hints it might scan a small table. Both would wait for
/// locked rows.
fn unlocked_rows(table: &str, argument: &str, condition: &str) -> String {
    let join = format!("STRAIGHT_JOIN {table} l FORCE INDEX (PRIMARY) ON l.`key` = {NAME}");
    format!(
        "(SELECT c.* FROM {argument} {join} AND {condition} LIMIT 1000000 FOR UPDATE /*!80001 OF l */ SKIP LOCKED) c \
         {join}"
    )
}

const EXPIRES: &str = "TIMESTAMPADD(MICROSECOND, $4, '1970-01-01')";

/// The value of the column `changed` after a write through a gate.
const SELDOM_CHANGED: &str =
    "IF(changed BETWEEN UTC_TIMESTAMP(6) - INTERVAL 1 MINUTE AND UTC_TIMESTAMP(6), changed, UTC_TIMESTAMP(6))";

/// Converts the JSON argument of `take_many` to rows.
const TAKES: &str = "JSON_TABLE(@dlock_takes, '$[*]' COLUMNS (n FOR ORDINALITY, name varchar(255) CHARACTER SET \
                     utf8mb4 PATH '$.name', next bigint PATH '$.next', first_text text CHARACTER SET utf8mb4 PATH \
                     '$.first_text', second_text text CHARACTER SET utf8mb4 PATH '$.second_text', labels text \
                     CHARACTER SET utf8mb4 PATH '$.holders', ends bigint PATH '$.expires', further bigint PATH \
                     '$.further', sent bigint PATH '$.sent')) c";

/// The record after a take. The arguments are expressions.
fn taken_record(token: &str, first_text: &str, second_text: &str, expires: &str, further: &str) -> String {
    format!(
        "CONCAT(_utf8mb4'{{\"v\":1,\"last_token\":', {token} + {further}, _utf8mb4',\"last_exclusive\":', {token} + \
         {further}, _utf8mb4',\"holders\":[', {first_text}, {token}, {second_text}, {token}, _utf8mb4',\"floor\":', \
         {token}, _utf8mb4',\"expires\":', {expires}, _utf8mb4'}}]}}')"
    )
}

/// The condition under which a take may write the row (rules G1 and G2). The arguments are expressions.
fn may_take(token: &str, sent: &str) -> String {
    format!(
        "CAST(record AS BINARY) = CAST(CONCAT(_utf8mb4'{{\"v\":1,\"last_token\":', last_token, \
         _utf8mb4',\"last_exclusive\":', last_token, _utf8mb4'}}') AS BINARY) AND last_token < {token} AND changed < \
         TIMESTAMPADD(MICROSECOND, {sent}, '1970-01-01')"
    )
}

/// The name of a named lock has at most 64 characters.
fn gate_name(full_name: &str, key: &str) -> String {
    format!("CONCAT('dlock:', SHA2(CONCAT(CAST({full_name} AS BINARY), {key}), 224))")
}

/// An insertion would wait for a row that another transaction has locked. So a read first sorts the keys, with one bit
/// for each. If a write has no bit, the server skips it without reading the argument.
fn take_many(table: &str, full_name: &str) -> String {
    let gate = gate_name(full_name, NAME);
    let record = taken_record(MICROS, "first_text", "second_text", "ends", "further");
    let may_take = format!("{} AND {MICROS} < ends", may_take(MICROS, "sent"));
    let bit = "(1 << (n - 1))";
    let expires = "TIMESTAMPADD(MICROSECOND, ends, '1970-01-01')";
    let rows = format!("{TAKES} LEFT JOIN {table} l FORCE INDEX (PRIMARY) ON l.`key` = {NAME}");
    let idle = unlocked_rows(table, TAKES, &format!("@dlock_idle > 0 AND @dlock_idle & {bit} AND {may_take}"));
    format!(
        "SET @dlock_takes = $1; SELECT BIT_OR({bit}), BIT_OR(IF(version IS NULL, {bit}, 0)), BIT_OR(IF({may_take}, \
         {bit}, 0)) INTO @dlock_open, @dlock_new, @dlock_idle FROM {rows} WHERE IS_FREE_LOCK({gate}); INSERT INTO \
         {table} (version, record, holders, expires, last_token, `key`, changed) SELECT next, {record}, labels, \
         {expires}, {MICROS} + further, {NAME}, UTC_TIMESTAMP(6) FROM {TAKES} WHERE @dlock_new > 0 AND @dlock_new & \
         {bit} AND {MICROS} < ends AND NOT {READ_ONLY} ORDER BY 6 ON DUPLICATE KEY UPDATE version = version; UPDATE \
         {idle} SET version = next, record = {record}, holders = labels, expires = {expires}, last_token = {MICROS} + \
         further, changed = {SELDOM_CHANGED} WHERE NOT {READ_ONLY}; SELECT {MICROS} AS number, {NAME} AS `key`, \
         version, record, CAST(IF(@dlock_open & {bit}, 1, NULL) AS SIGNED) AS token, {READ_ONLY} AS read_only FROM \
         {rows}"
    )
}

/// `update` makes the statement of that name from a value for the column `changed`. `full_name` is an expression for
/// the table's name.
fn gate_statements(table: &str, full_name: &str, update: impl Fn(&str) -> String) -> GateStatements {
    let gate = gate_name(full_name, "$6");
    let record = taken_record("@dlock_token", "$2", "$7", "$4", "$5");
    let may_take = may_take("@dlock_token", "$8");
    // The server assigns the columns in order, so only the first has the condition.
    let take = format!(
        "INSERT INTO {table} (version, record, holders, expires, last_token, `key`, changed) SELECT $1, {record}, $3, \
         {EXPIRES}, @dlock_token + $5, $6, UTC_TIMESTAMP(6) FROM DUAL WHERE @dlock_passed AND @dlock_token < $4 AND \
         NOT {READ_ONLY} ON DUPLICATE KEY UPDATE version = IF({may_take}, $1, version), record = IF(version = $1, \
         {record}, record), holders = IF(version = $1, $3, holders), expires = IF(version = $1, {EXPIRES}, expires), \
         last_token = IF(version = $1, @dlock_token + $5, last_token), changed = IF(version = $1, {SELDOM_CHANGED}, \
         changed); SELECT {MICROS} AS number, version, record, CAST(IF(@dlock_passed, CONNECTION_ID(), NULL) AS \
         SIGNED) AS token, {READ_ONLY} AND NOT version <=> $1 AS read_only FROM (SELECT 1) one LEFT JOIN {table} ON \
         `key` = $6"
    );
    // For MySQL, `IF` with a signed and an unsigned number is a decimal, which `wait_timeout` refuses.
    let pass = format!(
        "SET @dlock_gate = {gate}; SET @dlock_passed = GET_LOCK(@dlock_gate, $9 / 1000) <=> 1; SET @dlock_token = \
         {MICROS}, SESSION wait_timeout = CAST(IF(@dlock_passed, 1, @@session.wait_timeout) AS UNSIGNED); {take}"
    );
    let update = update(SELDOM_CHANGED);
    let update_and_open = format!(
        "{update}; SET SESSION wait_timeout = CAST(IF(ROW_COUNT() > 0 AND RELEASE_LOCK(@dlock_gate), \
         @@global.wait_timeout, 1) AS UNSIGNED)"
    );
    GateStatements {
        look: pass.clone(),
        wait: pass,
        take: format!("SET @dlock_passed = IS_FREE_LOCK({gate}) <=> 1, @dlock_token = {MICROS}; {take}"),
        take_many: take_many(table, full_name),
        await_row: format!("SELECT version FROM {table} WHERE `key` = $6 FOR UPDATE"),
        update,
        update_and_open_unflushed: update_and_open.clone(),
        update_and_open,
        open: "DO RELEASE_LOCK(@dlock_gate); SET SESSION wait_timeout = DEFAULT".to_owned(),
    }
}

/// Some server defaults would break locks. Without `autocommit`, no write would be committed. Some SQL modes turn an
/// empty string into NULL. With READ UNCOMMITTED, a waiter could see a grant that is then rolled back.
const ON_CONNECT: &str = "SET autocommit = 1, sql_mode = 'STRICT_TRANS_TABLES,NO_ENGINE_SUBSTITUTION'; SET SESSION \
                          TRANSACTION ISOLATION LEVEL REPEATABLE READ";

async fn cluster_of(table: &LockTable<MySql>) -> Result<Option<Cluster>> {
    let connections = &table.connections;
    let clock = Clock::system();
    // Otherwise, the pool may have no connection left.
    connections.idle.return_all();
    let ask = async { Cluster::of(&mut *connections.pool.acquire().await?, "").await };
    let cluster = clock.timeout_at(clock.now() + connections.op_timeout, Box::pin(ask)).await;
    cluster.unwrap_or(Err(sqlx::Error::PoolTimedOut)).map_err(|error| table.explain(error, Caller::Store))
}

#[async_trait]
impl Dialect for MySql {
    const SCHEMA_IS_DATABASE: bool = true;
    const DDL_COMMITS: bool = true;

    async fn on_connect(connection: &mut MySqlConnection, lock_wait: Option<Duration>) -> sqlx::Result<()> {
        let limits = lock_wait.map(waits::of_session).unwrap_or_default();
        let cluster = Cluster::of(connection, &format!("{ON_CONNECT}; {limits}")).await?;
        if let Some(Cluster { lacks, .. }) = cluster {
            // A named lock exists only on one node, so a cluster has no gates.
            let statements: Vec<_> = lacks.into_iter().chain(["SET @dlock_cluster = 1"]).collect();
            Self::send(connection, AssertSqlSafe(statements.join("; "))).await?;
        }
        Ok(())
    }

    fn connect_options(target: &Target) -> MySqlConnectOptions {
        let mut options = MySqlConnectOptions::new()
            .port(target.port)
            .database(&target.database)
            .ssl_ca_from_pem(target.tls.ca.clone())
            // Logins with the tokens of AWS and Azure need this. Over TLS, MySQL's default login sends the plain
            // password too.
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

    fn endpoint(options: &MySqlConnectOptions) -> Endpoint {
        Endpoint {
            host: options.get_socket().map_or_else(|| options.get_host().to_owned(), |path| path.display().to_string()),
            port: options.get_port(),
            database: options.get_database().unwrap_or_default().to_owned(),
            user: options.get_username().to_owned(),
            options: String::new(),
        }
    }

    fn statements(names: &TableName, has_pooler: bool) -> Statements {
        let table = names.identifier.as_str();
        let create = mysql_schema(table);
        let (schema, name) = match table.rsplit_once('.') {
            Some((schema, name)) => (format!("'{schema}'"), name),
            None => ("DATABASE()".to_owned(), table),
        };
        let schema = names.found_schema.clone().unwrap_or(schema);
        let is_table = format!("table_schema = {schema} AND table_name = '{name}'");
        let full_name = format!("CONCAT({schema}, '.{name}/')");
        // The reply contains the server's time as its "last insert id", which saves a second request.
        let returns_time = format!("LAST_INSERT_ID({MICROS}) > 0");
        // A write can't return a row, so a read travels in the same request. It goes first, so that its failure hides
        // no write. A pooler might send such a request to a replica.
        let present = |condition: &str| match has_pooler {
            true => String::new(),
            false => format!(
                "SELECT {MICROS} AS number, version, record FROM {table} WHERE `key` = $6 AND NOT \
                 {READ_ONLY}{condition}; "
            ),
        };
        let if_exists = present("");
        let update = |changed: &str| {
            format!(
                "{}UPDATE {table} SET version = IF({returns_time}, $1, NULL), record = $2, holders = $3, expires = \
                 {EXPIRES}, last_token = $5, changed = {changed} WHERE `key` = $6 AND version = $7 AND NOT {READ_ONLY}",
                present(" AND version <> $7")
            )
        };
        let alter = string(&format!("ALTER TABLE {table} "));
        // MySQL has no `ADD COLUMN IF NOT EXISTS`, so this script first looks up which columns the table has.
        let migrate = format!(
            "{create}; SELECT CONCAT({alter}, IF(SUM(column_name = 'last_token') > 0, '', 'ADD \
             ({ADDED}), '), 'COMMENT = ''dlock schema {VERSION}''') INTO @dlock FROM information_schema.columns WHERE \
             {is_table}; PREPARE dlock FROM @dlock; EXECUTE dlock; DEALLOCATE PREPARE dlock; UPDATE {table} SET \
             last_token = CAST(SUBSTRING_INDEX(SUBSTRING_INDEX(record, '\"last_token\":', -1), ',', 1) AS UNSIGNED) \
             WHERE `key` > '' AND last_token = 0 AND record LIKE '{{\"v\":1,\"last_token\":%,\"last_exclusive\":%'"
        );
        // The join returns a row even if the table is empty, because the client always needs `read_only`. The range
        // lets the server use the primary key; UTF-8 has no byte FF.
        let scan_with = |record: &str| {
            format!(
                "SELECT {MICROS} AS number, `key`, version, {record}, {READ_ONLY} AS read_only FROM (SELECT 1) one \
                 LEFT JOIN {table} l ON `key` >= $1 AND `key` < CONCAT($1, X'FF')"
            )
        };
        let scan = scan_with("record");
        let (with_post, takes_post) = crate::statements::inbox::post_parts();
        Statements {
            // An unqualified name always means the URL's database, so no user gets a table of its own.
            create_only_table: migrate.clone(),
            migrate,
            settings: format!(
                "SELECT CAST(name AS BINARY) AS `key`, CONVERT(value USING utf8mb4) AS record FROM (SELECT 'version' \
                 AS name, CAST(CONCAT(IF(@@version LIKE '%MariaDB%', 'MariaDB ', 'MySQL '), \
                 SUBSTRING_INDEX(@@version, '-', 1)) AS BINARY) AS value UNION ALL SELECT \
                 'innodb_flush_log_at_trx_commit', @@global.innodb_flush_log_at_trx_commit UNION ALL SELECT 'engine', \
                 engine FROM information_schema.tables WHERE {is_table} UNION ALL SELECT 'key_type', data_type FROM \
                 information_schema.columns WHERE {is_table} AND column_name = 'key' UNION ALL SELECT 'replicas', \
                 COUNT(*) FROM information_schema.processlist WHERE command LIKE 'Binlog Dump%' UNION ALL SELECT \
                 'sources', COUNT(*) FROM information_schema.processlist WHERE user = 'system user' AND (command LIKE \
                 'Slave%' OR state LIKE '%relay log%')) settings"
            ),
            create,
            schema_version: format!(
                "SELECT IF(table_comment LIKE 'dlock schema %', CAST(SUBSTRING(table_comment, 14) AS SIGNED), 1) AS \
                 version FROM information_schema.tables WHERE {is_table}"
            ),
            session: "SELECT CAST(@@autocommit AS SIGNED) AS number, CAST(@dlock_cluster IS NULL AS SIGNED) AS \
                      version, CAST(@@log_bin AND @@binlog_format = 'STATEMENT' AS SIGNED) AS token",
            read: format!(
                "SELECT {MICROS} AS number, version, record, {READ_ONLY} AS read_only FROM (SELECT 1) one LEFT JOIN \
                 {table} ON `key` = $1"
            ),
            // Privileged users can write even to a read-only server. On such a server, the insert writes NULL as the
            // version, which causes an error.
            insert: format!(
                "{if_exists}INSERT INTO {table} (version, record, holders, expires, last_token, `key`, changed) \
                 VALUES (IF({returns_time} AND NOT {READ_ONLY}, $1, NULL), $2, $3, {EXPIRES}, $5, $6, \
                 UTC_TIMESTAMP(6))"
            ),
            update: update("UTC_TIMESTAMP(6)"),
            post: format!(
                "UPDATE {table} SET {with_post}, changed = UTC_TIMESTAMP(6) WHERE `key` = $1 AND {takes_post} AND NOT \
                 {READ_ONLY}; SELECT {MICROS} AS number, version, record FROM {table} WHERE `key` = $1 AND \
                 ROW_COUNT() > 0"
            ),
            gate: gate_statements(table, &full_name, update),
            promotion: None,
            update_many: format!(
                "UPDATE {} SET l.version = IF({returns_time}, c.next, NULL), l.record = c.record, l.holders = \
                 c.holders, l.last_token = c.last_token, l.expires = TIMESTAMPADD(MICROSECOND, c.expires, \
                 '1970-01-01'), l.changed = UTC_TIMESTAMP(6) WHERE NOT {READ_ONLY}",
                unlocked_rows(table, CHANGES, "l.version = c.expected")
            ),
            insert_many: format!(
                "INSERT INTO {table} (`key`, version, record, holders, expires, last_token, changed) SELECT \
                 CAST(c.name AS BINARY), IF({returns_time} AND NOT {READ_ONLY}, c.next, NULL), c.record, c.holders, \
                 TIMESTAMPADD(MICROSECOND, c.expires, '1970-01-01'), c.last_token, UTC_TIMESTAMP(6) FROM {CHANGES} \
                 ORDER BY 1"
            ),
            read_many: format!(
                "SELECT {MICROS} AS number, CAST(c.name AS BINARY) AS `key`, l.version, l.record, {READ_ONLY} AS \
                 read_only FROM {CHANGES} LEFT JOIN {table} l ON l.`key` = CAST(c.name AS BINARY)"
            ),
            // With `IS NULL` in an outer join, MySQL would not use the index.
            scan_used: format!(
                "{scan} AND (expires > UTC_TIMESTAMP(6) - INTERVAL $2 SECOND OR expires <=> NULL AND last_token = 0) \
                 AND {NOT_IDLE}"
            ),
            scan_notes: scan_with("IF(INSTR(`key`, $2) = 0, record, NULL) AS record")
                + " AND expires IS NULL AND last_token = 0",
            scan,
            index: index::statements(table, &is_table, &gate_name(&full_name, "X'00'")),
            unused: format!(
                "SELECT {MICROS} AS number, `key`, version, record FROM {table} WHERE `key` > $1 AND changed < \
                 UTC_TIMESTAMP(6) - INTERVAL $2 SECOND ORDER BY `key` LIMIT {PAGE}"
            ),
            purge: format!("DELETE FROM {table} WHERE `key` = $1 AND version = $2"),
            purge_many: format!("DELETE l FROM {}", unlocked_rows(table, CHANGES, "l.version = c.expected")),
        }
    }

    fn preamble(terms: &Terms<'_>) -> String {
        waits::preamble(terms)
    }

    fn preconditions(has_pooler: bool) -> &'static [Precondition] {
        shared_pool::preconditions(has_pooler)
    }

    fn obstacle(error: &sqlx::Error) -> Option<Obstacle> {
        shared_pool::obstacle(error)
    }

    async fn restore_session(
        connection: &mut MySqlConnection,
        precondition: Precondition,
        error: &sqlx::Error,
    ) -> sqlx::Result<()> {
        shared_pool::restore_session(connection, precondition, error).await
    }

    fn find_schema(_table: &str) -> String {
        shared_pool::FIND_SCHEMA.to_owned()
    }

    fn in_schema(schema: &str, table: &str) -> TableName {
        shared_pool::in_schema(schema, table)
    }

    fn create_fences(table: &str) -> String {
        mysql_fences(table)
    }

    fn fence() -> SqlFence {
        SqlFence::mysql()
    }

    fn query(sql: &str, args: &[Arg<'_>]) -> Query {
        AssertSqlSafe(in_text(&waits::with_hints(sql), args, literal))
    }

    fn rows(rows: &[Fields<'_>]) -> Rows {
        Rows::json(rows)
    }

    async fn send(connection: &mut MySqlConnection, query: Query) -> sqlx::Result<Reply> {
        let (rows, results) = fetch::<Self>(connection, query).await?;
        let write = results.into_iter().find(|result| result.rows_affected() > 0).unwrap_or_default();
        let number = i64::try_from(write.last_insert_id()).ok();
        Ok(Reply { rows, affected: write.rows_affected(), number, server: None })
    }
}

#[async_trait]
impl SqlDatabase for MySql {
    async fn replication(table: &LockTable<Self>) -> Result<Replication> {
        // Without the right PROCESS, the list of processes silently leaves out those of other users, but this table is
        // refused.
        let is_hidden =
            table.run("SELECT COUNT(*) FROM information_schema.innodb_trx", &[], Moment::MAX).await.is_err();
        Ok(Replication { is_hidden, cluster: cluster_of(table).await?, ..Replication::default() })
    }

    async fn start(table: &Arc<LockTable<Self>>, has_autocommit: bool) -> Result<Option<Listener>> {
        if !has_autocommit {
            return Err(autocommit_is_off());
        }
        let has_own_pool = table.connections.login.is_some();
        // The sessions of an application's pool are not dlock's to change.
        if !has_own_pool && let Some(error) = cluster_of(table).await?.and_then(Cluster::problem) {
            tracing::warn!(error, "the pool's reads may be outdated");
        }
        Ok(None)
    }
}

/// The literal is safe for any content, any `sql_mode` and any character set of the connection, because it escapes
/// nothing.
fn literal(arg: Arg<'_>) -> String {
    let (introducer, bytes) = match arg {
        Arg::Text(text) => ("_utf8mb4", text.as_bytes()),
        Arg::Key(key) => ("_binary", key),
        Arg::Int(number) => return number.map_or_else(|| "NULL".to_owned(), |number| format!("({number})")),
    };
    if !bytes.is_empty() && bytes.iter().all(|byte| matches!(byte, b' '..=b'~') && !b"'\\".contains(byte)) {
        return format!("{introducer}'{}'", String::from_utf8_lossy(bytes));
    }
    hexadecimal(introducer, bytes)
}

/// A string literal for a statement whose arguments are not in its text yet. Nothing in it looks like an argument.
fn string(text: &str) -> String {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b" _.,()=".contains(&byte));
    if is_plain { format!("'{text}'") } else { hexadecimal("_utf8mb4", text.as_bytes()) }
}

fn hexadecimal(introducer: &str, bytes: &[u8]) -> String {
    let digits =
        bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]).filter_map(|digit| char::from_digit(digit.into(), 16));
    format!("{introducer} X'{}'", digits.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_in_the_text_cannot_end_their_quotes() {
        let args =
            [Arg::Text("a $2"), Arg::Text("'"), Arg::Key(b"\\"), Arg::Text("é"), Arg::Text(""), Arg::Int(Some(-1))];
        let expected = "_utf8mb4'a $2' _utf8mb4 X'27' _binary X'5c' _utf8mb4 X'c3a9' _utf8mb4 X'' (-1) '$.name'";
        assert_eq!(in_text("$1 $2 $3 $4 $5 $6 '$.name'", &args, literal), expected);
    }
}
