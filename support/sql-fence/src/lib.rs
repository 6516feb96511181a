//! [`SqlFence`]: the statements that check a fencing token in PostgreSQL, MySQL or MariaDB.
//!
//! A resource has one row, with the smallest token that a writer needs. A reader raises that token above its floor, but
//! other readers must still compare with the last writer's. So the reader saves that one in a second row, and marks the
//! first by setting `changed` a thousand years ahead. A writer of any release removes the mark, because it sets
//! `changed` to the present.
//!
//! A purge may delete the second row alone. If the first is marked, nobody has used the resource since the second was
//! written, so readers are then admitted as if both rows were gone.

use dlock_core::fence::{FencingToken, StaleToken};
use dlock_core::{Error, LockKey, Result};
use std::time::Duration;

/// The SQL of a fence, for any driver. With `sqlx` 0.9, `dlocks::sql::fence::Fence` runs it for you.
///
/// 1. Begin a transaction, and run [`limit_pauses`](Self::limit_pauses).
/// 2. Get an [`Admission`]. Run its script and its query, and pass the number to [`Admission::check`]. If that fails,
///    roll back.
/// 3. Run your own statements, and commit, even if they only read.
/// 4. On MySQL and MariaDB, run [`restore_session`](Self::restore_session), also after an error.
///
/// The statements have no parameters. They contain the resource's name as hexadecimal digits, so any name is safe.
///
/// ```
/// # use {dlock_core::FencingToken, dlock_sql_fence::SqlFence};
/// let admission = SqlFence::postgres().admit("account/7", FencingToken(33))?;
/// assert!(admission.query.starts_with("SELECT token FROM dlock_fences"));
/// assert!(admission.check(33).is_ok() && admission.check(34).is_err());
/// # Ok::<(), dlock_core::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct SqlFence {
    dialect: Dialect,
    table: String,
    seconds: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dialect {
    Postgres,
    MySql,
}

/// The statements that admit one holder to one resource. They lock the resource's row until the transaction ends.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Admission {
    /// Several statements, so don't prepare them. Ignore their rows.
    pub script: String,
    /// Returns one row with the `bigint` column `token`.
    pub query: String,
    token: FencingToken,
}

impl Admission {
    /// Checks the token that the query has returned.
    ///
    /// # Errors
    /// [`StaleToken`] if a later holder has used the resource.
    pub fn check(&self, stored: i64) -> Result<(), StaleToken> {
        let highest = FencingToken(u64::try_from(stored).unwrap_or_default());
        if highest > self.token { Err(StaleToken { token: self.token, highest }) } else { Ok(()) }
    }
}

/// How many seconds longer than the time limit an admission waits, so that the server ends a frozen transaction first.
const GRACE: u64 = 4;
const HOUR: Duration = Duration::from_secs(3_600);
/// In hours, so that no change to summer time shifts it.
const READERS_MARK: &str = "INTERVAL '8760000' HOUR";
const IS_MARKED: &str = "changed > '2900-01-01'";
const RESTORE_WAIT: &str = "SET SESSION innodb_lock_wait_timeout = CAST(COALESCE(@dlock_wait, \
                            @@innodb_lock_wait_timeout) AS UNSIGNED), @dlock_wait = NULL";

impl SqlFence {
    /// The fence for PostgreSQL, in the table `dlock_fences`.
    pub fn postgres() -> Self {
        Self { dialect: Dialect::Postgres, table: "dlock_fences".to_owned(), seconds: 10 }
    }

    /// The fence for MySQL and MariaDB, in the table `dlock_fences`.
    pub fn mysql() -> Self {
        Self { dialect: Dialect::MySql, ..Self::postgres() }
    }

    /// Uses another table, such as `app.dlock_fences`.
    ///
    /// # Errors
    /// Fails unless the name has only letters, digits and underscores, and at most one dot.
    pub fn table(self, table: &str) -> Result<Self> {
        let is_name = |part: &str| !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        if table.len() > 120 || table.split('.').count() > 2 || !table.split('.').all(is_name) {
            return Err(Error::invalid_config(format!(
                "{table:?} is not a valid table name; use letters, digits and underscores, as in app.locks"
            )));
        }
        Ok(Self { table: table.to_owned(), ..self })
    }

    /// Sets how long a transaction may pause between two statements: 10 s by default, rounded up to whole seconds, from
    /// a second to a day. An admission waits for another transaction 4 s longer than that, and then fails with the
    /// server's error for a lock timeout.
    #[must_use]
    pub fn time_limit(self, limit: Duration) -> Self {
        let limit = limit.clamp(Duration::from_secs(1), HOUR * 24);
        Self { seconds: limit.as_secs() + u64::from(limit.subsec_nanos() > 0), ..self }
    }

    /// Makes the server close the connection if the transaction pauses for longer than the time limit. Otherwise, a
    /// frozen holder would keep the row locked, and block later holders.
    pub fn limit_pauses(&self) -> String {
        let seconds = self.seconds;
        match self.dialect {
            Dialect::Postgres => format!("SET LOCAL idle_in_transaction_session_timeout = '{seconds}s'"),
            Dialect::MySql => {
                format!("SET @dlock_idle = COALESCE(@dlock_idle, @@wait_timeout), SESSION wait_timeout = {seconds}")
            }
        }
    }

    /// Restores the session's timeouts after the transaction. `None` for PostgreSQL, where they end with it.
    pub fn restore_session(&self) -> Option<String> {
        (self.dialect == Dialect::MySql).then(|| {
            format!(
                "{RESTORE_WAIT}, SESSION wait_timeout = CAST(COALESCE(@dlock_idle, @@wait_timeout) AS UNSIGNED), \
                 @dlock_idle = NULL"
            )
        })
    }

    /// Admits an exclusive holder, as [`Gate::admit`](dlock_core::fence::Gate::admit) does.
    ///
    /// # Errors
    /// Fails if `resource` would not be a valid [`LockKey`], or if the token is 2^63 or larger.
    pub fn admit(&self, resource: &str, token: FencingToken) -> Result<Admission> {
        let name = self.literal(resource)?;
        self.admission(&self.raise(&name, token, &format!(", changed = {}", self.now())), &name, token)
    }

    /// Admits the holder of a shared lock or a permit by its [`fence_floor`](dlock_core::Held::fence_floor), as
    /// [`Gate::admit_shared`](dlock_core::fence::Gate::admit_shared) does.
    ///
    /// # Errors
    /// The same errors as [`admit`](Self::admit).
    pub fn admit_shared(&self, resource: &str, floor: FencingToken) -> Result<Admission> {
        let Self { table, .. } = self;
        let name = self.literal(resource)?;
        // No resource has a control character. MySQL's column has room for 255 bytes.
        let (second, conflict) = match self.dialect {
            Dialect::Postgres => (format!("{name} || chr(31)"), "ON CONFLICT (resource) DO UPDATE SET"),
            Dialect::MySql => {
                (format!("CONCAT(LEFT({name}, 190), X'1F', SHA2({name}, 256))"), "ON DUPLICATE KEY UPDATE")
            }
        };
        let now = self.now();
        let lock = self.raise(&name, FencingToken(0), "");
        // The inner query has a limit, because MySQL must copy a row before it can use it in a change of the same
        // table.
        let of_writer = format!(
            "(SELECT found FROM (SELECT CASE WHEN {IS_MARKED} THEN NULL ELSE token END AS found FROM {table} WHERE \
             resource = {name} LIMIT 1 FOR UPDATE) f)"
        );
        let least = floor.as_i64().saturating_add(1);
        let script = format!(
            "{lock}; INSERT INTO {table} (resource, token, changed) VALUES ({second}, 0, {now}) {conflict} changed = \
             {now}; UPDATE {table} SET token = COALESCE({of_writer}, token) WHERE resource = {second}; UPDATE {table} \
             SET token = GREATEST(token, {least}), changed = {now} + {READERS_MARK} WHERE resource = {name}"
        );
        self.admission(&script, &second, floor)
    }

    /// Deletes the rows of the resources that nobody has used for `unused_for`, which is raised to at least an hour.
    /// Run the statements outside a transaction, and don't prepare them. They skip a row that a transaction has locked.
    /// Before MySQL 8.0 and MariaDB 10.6, they wait for it, and other fences may wait for them.
    ///
    /// Without its row, a resource admits any token. So choose a duration above your longest TTL, and call
    /// [`Held::check`](dlock_core::Held::check) after each admission. If you have only a token, choose a duration that
    /// exceeds the lifetime of any holder.
    pub fn purge_unused(&self, unused_for: Duration) -> String {
        let seconds = unused_for.clamp(HOUR, HOUR * 24 * 365 * 50).as_secs();
        let limit = format!("{} - INTERVAL '{seconds}' SECOND", self.now());
        let Self { table, .. } = self;
        let unused = format!(
            "SELECT resource FROM {table} WHERE changed < {limit} OR {IS_MARKED} AND changed < {limit} + \
             {READERS_MARK}"
        );
        // A purge that waited for one row would keep all rows that it has locked from their holders.
        match self.dialect {
            Dialect::Postgres => format!("DELETE FROM {table} WHERE resource IN ({unused} FOR UPDATE SKIP LOCKED)"),
            // At its default level, MySQL would keep every row that it scans. The limit and the index prevent a second
            // scan, which would wait. Each server runs only the comment with its own version.
            Dialect::MySql => format!(
                "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; DELETE {table} FROM ({unused} LIMIT 1000000000 FOR \
                 UPDATE /*!80001 SKIP LOCKED */ /*M!100600 SKIP LOCKED */) dlock_unused STRAIGHT_JOIN {table} FORCE \
                 INDEX (PRIMARY) ON {table}.resource = dlock_unused.resource"
            ),
        }
    }

    fn now(&self) -> &'static str {
        match self.dialect {
            Dialect::Postgres => "statement_timestamp()",
            Dialect::MySql => "UTC_TIMESTAMP(6)",
        }
    }

    fn literal(&self, resource: &str) -> Result<String> {
        let digits: Vec<_> = LockKey::new(resource)?.as_str().bytes().map(|byte| format!("{byte:02x}")).collect();
        Ok(match self.dialect {
            Dialect::Postgres => format!("convert_from(decode('{}', 'hex'), 'UTF8')", digits.concat()),
            Dialect::MySql => format!("X'{}'", digits.concat()),
        })
    }

    /// Creates or locks the row, and raises its token.
    fn raise(&self, name: &str, token: FencingToken, also_set: &str) -> String {
        let Self { table, .. } = self;
        let row = format!("(resource, token, changed) VALUES ({name}, {token}, {})", self.now());
        match self.dialect {
            Dialect::Postgres => format!(
                "INSERT INTO {table} AS fence {row} ON CONFLICT (resource) DO UPDATE SET token = \
                 GREATEST(fence.token, {token}){also_set}"
            ),
            Dialect::MySql => {
                format!("INSERT INTO {table} {row} ON DUPLICATE KEY UPDATE token = GREATEST(token, {token}){also_set}")
            }
        }
    }

    /// Limits the wait for the row. A shorter limit of the application stays, and its own statements keep theirs.
    fn admission(&self, script: &str, row: &str, token: FencingToken) -> Result<Admission> {
        if i64::try_from(token.0).is_err() {
            return Err(Error::invalid_config(
                "the fencing token does not come from dlock, because it is 2^63 or larger",
            ));
        }
        let seconds = self.seconds + GRACE;
        let script = match self.dialect {
            Dialect::Postgres => format!(
                "SELECT set_config('dlock.lock_timeout', own, true), set_config('lock_timeout', CASE WHEN \
                 own::interval BETWEEN '1ms' AND '{seconds}s' THEN own ELSE '{seconds}s' END, true) FROM \
                 current_setting('lock_timeout') own; {script}; SELECT set_config('lock_timeout', \
                 current_setting('dlock.lock_timeout'), true)"
            ),
            Dialect::MySql => format!(
                "SET @dlock_wait = COALESCE(@dlock_wait, @@innodb_lock_wait_timeout), SESSION \
                 innodb_lock_wait_timeout = CAST(LEAST(@@innodb_lock_wait_timeout, {seconds}) AS UNSIGNED); {script}; \
                 {RESTORE_WAIT}"
            ),
        };
        Ok(Admission {
            script,
            query: format!("SELECT token FROM {} WHERE resource = {row} FOR UPDATE", self.table),
            token,
        })
    }
}
