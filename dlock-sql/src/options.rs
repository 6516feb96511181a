//! [`SqlOptions`]: how locks are stored in a database.

use crate::target::is_postgres;
use dlock_core::input::parse_duration;
use dlock_core::{Config, Error, ErrorKind, LocksBuilder, Result, StoreUrl};
use std::time::Duration;

/// Options for [`SqlStore::from_pool`](crate::SqlStore::from_pool). In a URL, parameters with the same names set these options.
#[derive(Clone, Debug)]
pub struct SqlOptions {
    pub(crate) table: String,
    /// Whether the user has chosen the table's schema on purpose, so that tables of the same name in other schemas don't matter.
    pub(crate) names_schema: bool,
    pub(crate) create: bool,
    pub(crate) pooler: bool,
    pub(crate) clock_margin: Duration,
    pub(crate) op_timeout: Duration,
    pub(crate) purge_after: Option<Duration>,
}

/// The default value of `clock_margin`.
pub(crate) const CLOCK_MARGIN: Duration = Duration::from_millis(200);

/// The minimum time for which an unused row is kept. A late request could recreate a deleted row, but no request arrives more
/// than an hour late (rule R3).
pub(crate) const LEAST_IDLE: Duration = HOUR;

const HOUR: Duration = Duration::from_secs(60 * 60);

pub(crate) fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidConfig, message.into())
}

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
        }
    }
}

impl SqlOptions {
    /// Creates the default options. The table is named `dlock_locks` and must already exist. The rows of unused locks are kept.
    pub fn new() -> Self {
        Self::default()
    }

    /// Uses another table. The name may contain letters, digits and underscores, and may begin with a schema, as in `app.locks`.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`] if the name is not valid.
    pub fn table(mut self, table: &str) -> Result<Self> {
        let is_name = |part: &str| !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        if table.len() > 120 || table.split('.').count() > 2 || !table.split('.').all(is_name) {
            return Err(invalid(format!(
                "{table:?} is not a valid table name; use letters, digits and underscores, as in app.locks"
            )));
        }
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

    /// Sets whether the connections go through a transaction pooler, so that waiters must poll. If this is `false`, the client probes
    /// for a pooler on PostgreSQL, which can take a second.
    #[must_use]
    pub fn pooler(mut self, pooler: bool) -> Self {
        self.pooler = pooler;
        self
    }

    /// The maximum clock difference between the old and the new primary in a failover. The default is 200 ms, and the limit is one
    /// hour. Clients wait this much longer before they take over an expired lock.
    #[must_use]
    pub fn clock_margin(mut self, clock_margin: Duration) -> Self {
        self.clock_margin = clock_margin.min(HOUR);
        self
    }

    /// The timeout for connecting, closing the store, purging locks and listing locks. The default is 5 s, and the limit is one hour.
    /// For other requests, see [`LocksBuilder::op_timeout`].
    #[must_use]
    pub fn op_timeout(mut self, op_timeout: Duration) -> Self {
        self.op_timeout = op_timeout.min(HOUR);
        self
    }

    /// Deletes the rows of locks that have not been used for `unused_for`, which must be at least an hour. By default, no rows
    /// are deleted.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`] if the duration is shorter than an hour.
    pub fn purge_after(mut self, unused_for: Duration) -> Result<Self> {
        if unused_for < LEAST_IDLE {
            return Err(invalid(
                "the parameter purge_after is too short, because a late request could bring an old token back; use 1h or more",
            ));
        }
        self.purge_after = Some(unused_for);
        Ok(self)
    }

    pub(crate) fn of(url: &StoreUrl) -> Result<Self> {
        let mut this = Self::new().create(url.flag("create")?).pooler(url.flag("pooler")?);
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
        if let Some(unused_for) = purge_after(url)? {
            this = this.purge_after(unused_for)?;
        }
        if let Some(clock_margin) = url.duration("clock_margin")? {
            if clock_margin > HOUR {
                return Err(invalid("the parameter clock_margin is too long; use a duration up to 1h"));
            }
            this.clock_margin = clock_margin;
        }
        Ok(this)
    }
}

/// Reads the parameter `purge_after`. Its unit `M` means months, because no row may be purged after minutes.
fn purge_after(url: &StoreUrl) -> Result<Option<Duration>> {
    url.duration("purge_after").or_else(|error| {
        let in_months = url.param("purge_after").unwrap_or_default().replace('M', "months");
        parse_duration(&in_months).map(Some).map_err(|_| error)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_can_be_purged_after_months() {
        let days = |text: &str| {
            let url = format!("postgres://h/d?purge_after={text}").parse().unwrap();
            purge_after(&url).map(|after| after.unwrap().as_secs() / 86_400).ok()
        };
        assert_eq!(["1M", "6M", "1M 2d", "7d", "M"].map(days), [Some(30), Some(182), Some(32), Some(7), None]);
    }
}
