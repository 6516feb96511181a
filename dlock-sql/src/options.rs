//! [`SqlOptions`]: how locks are stored in a database.

use crate::url::environment::is_postgres;
use dlock_core::__private::Risk;
use dlock_core::backend::record::Purger;
use dlock_core::{Config, Error, LocksBuilder, Result, StoreUrl, Ttl};
use dlock_sql_fence::SqlFence;
use std::time::Duration;

/// Options for [`SqlStore::from_pool`](crate::SqlStore::from_pool). In a URL, parameters with the same names set these
/// options.
#[derive(Clone, Debug)]
pub struct SqlOptions {
    pub(crate) table: String,
    /// Whether the user has chosen the table's schema on purpose, so that tables of the same name in other schemas
    /// don't matter.
    pub(crate) names_schema: bool,
    pub(crate) create: bool,
    pub(crate) pooler: bool,
    pub(crate) clock_margin: Duration,
    pub(crate) op_timeout: Duration,
    pub(crate) purge_after: Option<Duration>,
    /// Whether the next two fields are set. Otherwise, the environment decides.
    has_risks: bool,
    pub(crate) pauses_after_failover: bool,
    pub(crate) may_join_transaction: bool,
    /// The TTL for which `connect` waits out the pause after a failover.
    pub(crate) ttl_to_await: Option<Ttl>,
}

/// The default value of `clock_margin`.
pub(crate) const CLOCK_MARGIN: Duration = Duration::from_millis(200);

const HOUR: Duration = Duration::from_secs(60 * 60);

impl Default for SqlOptions {
    fn default() -> Self {
        Self {
            table: "dlock_locks".to_owned(),
            names_schema: false,
            create: false,
            pooler: false,
            clock_margin: CLOCK_MARGIN,
            op_timeout: LocksBuilder::OP_TIMEOUT,
            purge_after: None,
            has_risks: false,
            pauses_after_failover: true,
            may_join_transaction: false,
            ttl_to_await: Some(Ttl::DEFAULT),
        }
    }
}

impl SqlOptions {
    /// Creates the default options. The table is named `dlock_locks` and must already exist. The rows of unused locks
    /// are kept.
    pub fn new() -> Self {
        Self::default()
    }

    /// Uses another table. The name may contain letters, digits and underscores, and may begin with a schema, as in
    /// `app.locks`.
    ///
    /// # Errors
    /// [`InvalidConfig`](dlock_core::ErrorKind::InvalidConfig) if the name is not valid.
    pub fn table(mut self, table: &str) -> Result<Self> {
        // The same names are valid for both tables.
        SqlFence::postgres().table(table)?;
        table.clone_into(&mut self.table);
        self.names_schema = table.contains('.');
        Ok(self)
    }

    /// Creates missing tables, and updates older ones.
    #[must_use]
    pub fn create(mut self, create: bool) -> Self {
        self.create = create;
        self
    }

    /// Sets whether the connections go through a transaction pooler, so that waiters must poll. If this is `false`, the
    /// client probes for a pooler on PostgreSQL, which can take a second.
    #[must_use]
    pub fn pooler(mut self, pooler: bool) -> Self {
        self.pooler = pooler;
        self
    }

    /// The maximum clock difference between the old and the new primary in a failover. The default is 200 ms, and the
    /// limit is one hour. Clients wait this much longer before they take over an expired lock.
    #[must_use]
    pub fn clock_margin(mut self, clock_margin: Duration) -> Self {
        self.clock_margin = clock_margin.min(HOUR);
        self
    }

    /// The timeout for connecting, closing the store, purging locks and listing locks. The default is 5 s, and the
    /// limit is one hour. For other requests, see [`LocksBuilder::op_timeout`].
    #[must_use]
    pub fn op_timeout(mut self, op_timeout: Duration) -> Self {
        self.op_timeout = op_timeout.min(HOUR);
        self
    }

    /// Deletes the rows of locks that have not been used for `unused_for`, which must be at least an hour. By default,
    /// no rows are deleted.
    ///
    /// # Errors
    /// [`InvalidConfig`](dlock_core::ErrorKind::InvalidConfig) if the duration is shorter than an hour.
    pub fn purge_after(mut self, unused_for: Duration) -> Result<Self> {
        if unused_for < Purger::MIN_UNUSED {
            return Err(Error::invalid_config(
                "the parameter purge_after is too short, because a late request could bring an old token back; use 1h \
                 or more",
            ));
        }
        self.purge_after = Some(unused_for);
        Ok(self)
    }

    /// Turns off protections against a second holder. Without this option, the variable `DLOCK_ALLOW_TWO_HOLDERS` has
    /// the list. Its words are separated by commas:
    ///
    /// - `failover`: PostgreSQL grants locks right after the promotion of an asynchronous standby.
    /// - `transaction`: the locks of a test join the transaction of the pool's only connection.
    ///
    /// # Errors
    /// [`InvalidConfig`](dlock_core::ErrorKind::InvalidConfig) if the list has an unknown word.
    pub fn allow_two_holders(self, list: &str) -> Result<Self> {
        let list: String = list.bytes().map(|byte| format!("%{byte:02x}")).collect();
        self.with_risks_of(&format!("postgres://?allow_two_holders={list}").parse()?)
    }

    /// Reads the variable, unless the options have a list of their own.
    pub(crate) fn with_environment(self) -> Result<Self> {
        if self.has_risks { Ok(self) } else { self.with_risks_of(&"postgres://".parse()?) }
    }

    fn with_risks_of(mut self, url: &StoreUrl) -> Result<Self> {
        self.has_risks = true;
        // A client that only looks gets no lock.
        self.pauses_after_failover = !Risk::Failover.accepted_by(url)? && !url.is_read_only();
        self.may_join_transaction = Risk::Transaction.accepted_by(url)?;
        Ok(self)
    }

    pub(crate) fn of(url: &StoreUrl) -> Result<Self> {
        let mut this = Self::new().create(url.flag("create")?).pooler(url.flag("pooler")?).with_risks_of(url)?;
        // A lazy client connects inside a call, which has its own time limit.
        let ttl = url.duration("ttl")?.and_then(|ttl| Ttl::new(ttl).ok()).unwrap_or_default();
        let needs_no_grant = url.is_read_only() || Risk::is_waived_at_connect(url);
        this.ttl_to_await = if url.flag("lazy")? || needs_no_grant { None } else { Some(ttl) };
        this.op_timeout = Config::op_timeout_of(url)?;
        if let Some(table) = url.param("table") {
            this = this.table(table)?;
        }
        // A single schema goes into the statements, because a pooler may refuse or forget a `search_path`.
        let schema =
            url.param("schema").filter(|schema| is_postgres(url) && !schema.is_empty() && !schema.contains(','));
        if let Some(schema) = schema.filter(|_| !this.names_schema) {
            let table = format!("{schema}.{}", this.table);
            this = Self { names_schema: false, ..this.table(&table)? };
        }
        this.purge_after = Purger::after_of(url)?;
        if let Some(clock_margin) = url.duration("clock_margin")? {
            if clock_margin > HOUR {
                return Err(Error::invalid_config("the parameter clock_margin is too long; use a duration up to 1h"));
            }
            this.clock_margin = clock_margin;
        }
        Ok(this)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_can_be_purged_after_months() {
        let days = |text: &str| {
            let url = format!("postgres://h/d?purge_after={text}").parse().unwrap();
            SqlOptions::of(&url).map(|options| options.purge_after.unwrap().as_secs() / 86_400).ok()
        };
        assert_eq!(["1M", "6M", "1M 2d", "7d", "M"].map(days), [Some(30), Some(182), Some(32), Some(7), None]);
    }
}
